"""The entry point of `replay`: parses the command line, runs a command, and turns errors into exit codes.

Exit codes: 0 success (for `verify`: the log is intact), 1 negative result (no such object, a damaged log), 2 invalid
arguments or an unreadable log.
"""

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from engine.eventlog.codec import LogError
from engine.lib.clock import SystemClock
from engine.lib.printable import printable
from engine.lib.times import MomentError
from engine.version import ENGINE_VERSION
from replay.cli import at, blame, completion, diff, export, integrity, log, report, show, sql, why
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation, UsageError
from replay.log import log_set
from replay.log.find_log import find_log
from replay.log.state import NotFoundError
from replay.sql.database import SqlError
from replay.verify.signed_heads import HeadError

EXAMPLES = """\
examples:
  replay why                      what went wrong?
  replay why web                  why did it stop, and who stopped it?
  replay log --since 03:00        what happened since 3 o'clock
  replay at 'yesterday 14:30' ps  what was running then?
  replay report                   a page for the browser

`replay VERB --help` has more."""
SINGLE_LOG_COMMANDS = frozenset({"backup", "export", "head", "sql"})

NOT_FOUND = 1
INVALID = 2
INTERRUPTED = 130


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command, and return its exit code."""
    arguments = parser().parse_args(argv)
    arguments.json = getattr(arguments, "json", False)
    try:
        _resolve_logs(arguments)
        return _run(arguments)
    except BrokenPipeError:
        # `replay log | head` is not an error, and the interpreter's own flush at exit must not report one.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except KeyboardInterrupt:
        return INTERRUPTED
    except NotFoundError as error:
        _warn(str(error))
        return NOT_FOUND
    except (UsageError, MomentError, HeadError, SqlError, LogError, OSError) as error:
        _warn(str(error))
        return INVALID


def _resolve_logs(arguments: argparse.Namespace) -> None:
    """Set `log_options` to the values of `--log`, `paths` to the files to read, and `path` to the first of those."""
    arguments.log_options = [*getattr(arguments, "early_log", ()), *getattr(arguments, "log", ())]
    arguments.paths = [log_set.file_of(Path(text)) for text in arguments.log_options] or [
        _default_log(arguments.command)
    ]
    arguments.path = arguments.paths[0]
    if arguments.command in SINGLE_LOG_COMMANDS and arguments.paths[1:]:
        raise UsageError(f"{arguments.command} takes one --log")


def _default_log(command: str) -> Path:
    path, is_guess = find_log()
    if is_guess and command != "completion":
        host = os.environ.get("DOCKER_HOST")
        if host and command == "backup":
            raise UsageError(f"no engine answers at {host}: specify the log to copy with --log")
        hint = f"no engine answers at {host}, and --log" if host else "DOCKER_HOST or --log"
        _warn(f"reading {path}; {hint} chooses another engine's log")
    return path


def _run(arguments: argparse.Namespace) -> int:
    if arguments.run_without_log is not None:
        return int(arguments.run_without_log(arguments))
    with log_set.opened(arguments.paths) as sources:
        exit_code: int = arguments.run(Invocation(arguments, sources, SystemClock()))
        sys.stdout.flush()
        return exit_code


def _warn(message: str) -> None:
    sys.stderr.write(f"replay: {printable(message)}\n")


def parser() -> argparse.ArgumentParser:
    """Build the parser, from which the man page and the completions are generated too."""
    root = argparse.ArgumentParser(
        prog="replay",
        description="Show what happened and why, from the engine's log. It is only read; the engine need not run.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[_common_options("early_log")],
    )
    root.add_argument("--version", action="version", version=f"Ishmael version {ENGINE_VERSION}")
    commands = Commands(root.add_subparsers(required=True, metavar="VERB", dest="command"), _common_options("log"))
    for module in (why, log, at, diff, report, export, sql, completion, show, blame, integrity):
        module.add(commands)
    return root


def _common_options(log_dest: str) -> argparse.ArgumentParser:
    """Return the options that may stand before or after the command.

    With SUPPRESS the command's parser does not reset an earlier value. It would still replace a list, so each of the
    two parsers collects `--log` under its own name.
    """
    common = argparse.ArgumentParser(add_help=False)
    help_ = "the log, or its directory (default: the running engine's log); repeat it for several nodes"
    common.add_argument("--log", metavar="PATH", dest=log_dest, action="append", default=argparse.SUPPRESS, help=help_)
    common.add_argument("--json", action="store_true", default=argparse.SUPPRESS, help="print JSON")
    return common
