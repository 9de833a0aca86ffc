"""The command `ishmaeld`: makes a DaemonConfig from flags and file, then runs the engine under trio.

bootstrap.py runs the engine. This module prints the reason if the start fails.
"""

from __future__ import annotations

import argparse
import gc
import logging
import sys
from collections.abc import Callable, Sequence

from engine.cli import subcommands
from engine.cli.reexec import reexec_if_rootless
from engine.config import options
from engine.config.daemon import ConfigError, DaemonConfig
from engine.config.reload import log_level
from engine.daemon.pidfile import pidfile
from engine.printable import JsonFormatter, LineFormatter, printable
from engine.version import ENGINE_VERSION

logger = logging.getLogger("ishmael")


def main(arguments: Sequence[str] | None = None) -> int:
    """Return the exit status: 0, or 1 with the reason on standard error."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if arguments and not arguments[0].startswith("-"):
        return _run_subcommand(subcommands.parser().parse_args(arguments))
    return _run_engine(options.parser().parse_args(arguments))


def _run_engine(given: argparse.Namespace) -> int:
    if given.version:
        print(f"Ishmael version {ENGINE_VERSION}")
        return 0
    try:
        config = options.load(given)
        if given.validate:
            _check_rules(config)
        else:
            reexec_if_rootless(config)
    except ConfigError as error:
        print(printable(str(error)), file=sys.stderr)
        return 1
    if given.validate:
        print("configuration OK")
        return 0
    configure_logging(config)
    for note in options.notes(given):
        logger.info(note)
    try:
        with pidfile(config.pidfile):
            return start(config, options.rereader(given))
    except ConfigError as error:
        print(printable(str(error)), file=sys.stderr)
        return 1


def _run_subcommand(given: argparse.Namespace) -> int:
    """Import the module of a subcommand, and run it. The engine's start needs none of these modules."""
    if given.command == "doctor":
        from engine.cli import doctor

        return doctor.run(given)
    if given.command == "erase":
        from engine.cli import erase_keys

        return erase_keys.run(given)
    try:
        config = options.load(given)
        reexec_if_rootless(config)
        from engine.cli import maintenance

        if given.command == "dry-run":
            _check_rules(config)
        maintenance.run(given, config)
    except (ConfigError, OSError) as error:
        print(printable(str(error)), file=sys.stderr)
        return 1
    return 0


def _check_rules(config: DaemonConfig) -> None:
    """A start checks them when it has made its routes. Raises ConfigError."""
    if config.authorization_rules:
        from engine.api.authorization.gate import check_rules

        check_rules(config.authorization_rules)


def configure_logging(config: DaemonConfig) -> None:
    """Log one line per record to standard error, where a service manager expects it."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if config.log_format == "json" else LineFormatter())
    logging.basicConfig(level=log_level(config), handlers=[handler])
    # At level INFO these libraries log URLs and headers, which may contain tokens.
    for library in ("httpx", "httpcore"):
        logging.getLogger(library).setLevel(logging.WARNING)


def start(config: DaemonConfig, reread: Callable[[], DaemonConfig]) -> int:
    """Run the engine until it is stopped. reread: reads the configuration again with the same flags."""
    # Imported modules stay in memory, so collecting garbage now would waste time. bootstrap enables it again.
    gc.disable()
    import trio  # imported late: --version and --validate need neither trio nor the engine

    from engine import bootstrap

    trio.run(bootstrap.run, config, reread)
    return 0
