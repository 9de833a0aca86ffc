"""Loads a configuration from flags and a file."""

from engine.config import options
from engine.config.daemon import DaemonConfig
from engine.config.option_table import OPTIONS


def load(*flags: str, text: str = "") -> DaemonConfig:
    arguments = options.parser().parse_args(list(flags))
    return options.merge({k: v for k, v in vars(arguments).items() if k in {o.flag for o in OPTIONS}}, text)
