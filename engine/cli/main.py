"""The command `ishmaeld`: makes a DaemonConfig from flags and file, then runs the engine under trio.

bootstrap.py runs the engine. This module prints the reason if the start fails. Its imports are lazy where only some
commands need them: `--version` and `--validate` load neither trio nor the engine.
"""

import argparse
import faulthandler
import gc
import logging
import sys
from collections.abc import Callable, Sequence

lazy import trio

from engine.cli import subcommands
from engine.cli.reexec import reexec_if_rootless
from engine.config import options
from engine.config.daemon import ConfigError, DaemonConfig
from engine.config.reload import log_level
from engine.daemon import libraries
from engine.daemon.listeners import check_hosts
from engine.daemon.pidfile import pidfile
from engine.lib.printable import JsonFormatter, LineFormatter, printable
from engine.version import ENGINE_VERSION
lazy from engine.api.authorization.gate import check_rules
lazy from engine.api.http.tls import TlsTerminator
lazy from engine.api.restricted.grants import check_sockets
lazy from engine.cli import doctor, erase_keys, finish_upgrade, maintenance, reload, webhook_check
lazy from engine.daemon import bootstrap
lazy from engine.daemon.systemd import service_flags

logger = logging.getLogger("ishmael")
_ABOUT_SERVICE = ("dry-run", "migrate", "migrate-back")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the engine or a subcommand, and return the exit status. The reason for a failure goes to standard error."""
    argv = sys.argv[1:] if argv is None else argv
    if argv and not argv[0].startswith("-"):
        return _run_subcommand(_parse(subcommands.parser(), argv))
    return _run_engine(_parse(options.parser(), argv))


def _parse(parser: argparse.ArgumentParser, argv: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. A command that is about the service, and names no other engine, gets the unit's flags."""
    arguments = parser.parse_args(argv)
    is_about_service = getattr(arguments, "validate", False) or getattr(arguments, "command", "") in _ABOUT_SERVICE
    if is_about_service and not options.names_an_engine(arguments):
        return parser.parse_args([*argv, *service_flags()])
    return arguments


def _run_engine(arguments: argparse.Namespace) -> int:
    if arguments.version:
        print(f"Ishmael version {ENGINE_VERSION}")
        return 0
    try:
        config = options.load(arguments)
        if arguments.validate:
            _check_access(config)
        else:
            reexec_if_rootless(config)
    except ConfigError as error:
        print(printable(str(error)), file=sys.stderr)
        return 1
    if arguments.validate:
        print("configuration OK")
        return 0
    configure_logging(config)
    for note in options.notes(arguments):
        logger.info(note)
    try:
        with pidfile(config.pidfile):
            return start(config, options.rereader(arguments))
    except ConfigError as error:
        print(printable(str(error)), file=sys.stderr)
        return 1


def _run_subcommand(arguments: argparse.Namespace) -> int:
    """Run a subcommand, and return the exit status."""
    if arguments.command == "doctor":
        return doctor.run(arguments)
    if arguments.command == "erase":
        return erase_keys.run(arguments)
    try:
        if arguments.command == "reload":
            reload.run(arguments.pid)
            return 0
        config = options.load(arguments)
        if arguments.command == "finish-upgrade":
            finish_upgrade.run(arguments, config)
            return 0
        if arguments.command == "test-webhook":
            webhook_check.run(arguments.name, config)
            return 0
        reexec_if_rootless(config, read_only=arguments.command == "dry-run")
        if arguments.command == "dry-run":
            _check_access(config)
        maintenance.run(arguments, config)
    except (ConfigError, OSError) as error:
        print(printable(str(error)), file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("Interrupted", file=sys.stderr)
        return 1
    return 0


def _check_access(config: DaemonConfig) -> None:
    """Raise ConfigError for invalid addresses, certificates, rules or sockets. An engine's start checks them itself."""
    check_hosts(config)
    if config.tls:
        TlsTerminator(config).load()
    if config.authorization_rules:
        check_rules(config.authorization_rules)
    if config.sockets:
        check_sockets(config.sockets)


def configure_logging(config: DaemonConfig) -> None:
    """Log one line per record to standard error, where a service manager expects it."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if config.log_format == "json" else LineFormatter())
    logging.basicConfig(level=log_level(config), handlers=[handler])
    # These libraries log URLs and headers, which may contain tokens.
    for library in ("httpx", "httpcore", "hpack", "botocore"):
        logging.getLogger(library).setLevel(logging.WARNING)


def start(config: DaemonConfig, reread: Callable[[], DaemonConfig]) -> int:
    """Run the engine until it is stopped; see `bootstrap.run`."""
    faulthandler.enable()
    # Imported modules stay in memory, so collecting garbage now would waste time. bootstrap enables it again.
    gc.disable()
    libraries.load()
    trio.run(bootstrap.run, config, reread)
    return 0
