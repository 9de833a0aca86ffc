"""Declares the commands of `replay`, with their common options and the examples in their help."""

import argparse
from collections.abc import Callable
from typing import Any

from replay.cli.invocation import Invocation

MOMENTS = """\
A MOMENT is a time in your time zone (03:00, 'yesterday 14:30', 2026-11-23T19:00), a relative time ('10m ago'), a
position in the log (@412) or `now`. --since and --until also accept 'last night'."""


class Commands:
    """Adds subcommands to a parser."""

    def __init__(self, subparsers: Any, common_options: argparse.ArgumentParser) -> None:
        self._subparsers = subparsers
        self._common_options = common_options

    def add(
        self,
        name: str,
        summary: str,
        *positional: str,
        examples: str = "",
        moments: bool = False,
        run: Callable[[Invocation], int] | None = None,
        run_without_log: Callable[[argparse.Namespace], int] | None = None,
    ) -> argparse.ArgumentParser:
        """Add a command, and return its parser.

        Args:
            name: The command's name.
            summary: The command's line in the help.
            *positional: The names of its required arguments.
            examples: Command lines without `replay`, one per line.
            moments: Whether its help explains how to name a point in the log, such as `@412` or `10m ago`.
            run: Executes it with the logs open, and returns the exit code.
            run_without_log: Replaces `run` for a command that needs no log, or must cope with a damaged one.
        """
        example_lines = "\n".join(f"  replay {line}" for line in examples.splitlines())
        sections = (f"examples:\n{example_lines}" if examples else "", MOMENTS if moments else "")
        parser: argparse.ArgumentParser = self._subparsers.add_parser(
            name,
            parents=[self._common_options],
            help=summary,
            description=summary[0].upper() + summary[1:] + ("." if summary[-1] not in "?." else ""),
            epilog="\n\n".join(filter(None, sections)),
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        for argument in positional:
            parser.add_argument(argument, metavar=argument.upper())
        parser.set_defaults(run=run, run_without_log=run_without_log)
        return parser


def add_time_range(parser: argparse.ArgumentParser) -> None:
    """Add `--since` and `--until`."""
    parser.add_argument("--since", default="", metavar="MOMENT", help="only events from this moment on")
    parser.add_argument("--until", default="", metavar="MOMENT", help="only events up to this moment")


def count(text: str) -> int:
    """Parse the value of an option that is a count, such as `10`.

    argparse prints this function's name if the value is invalid: `invalid count value`.
    """
    if not text.isdecimal():
        raise ValueError(text)
    return int(text)
