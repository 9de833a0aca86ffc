"""Prints tables, times and progress as the docker CLI does."""

import os
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from engine.lib.gocompat.duration import human_duration
from engine.lib.gocompat.units import human_size
from engine.lib.printable import printable

COLUMN_GAP = 3
BAR_WIDTH = 30
CLEAR_LINE = "\r\x1b[2K"


def print_table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    lines = [[printable(cell) for cell in row] for row in (titles, *rows)]
    widths = [max(map(len, column)) + COLUMN_GAP for column in zip(*lines, strict=True)]
    for line in lines:
        print("".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def print_warnings(warnings: Iterable[str]) -> None:
    sys.stdout.flush()
    for warning in warnings:
        print(f"WARNING: {printable(warning)}", file=sys.stderr)


def say(text: str) -> None:
    """Print a line at once. The command goes on if its terminal was closed."""
    with suppress(OSError):
        os.write(sys.stdout.fileno(), f"{printable(text)}\n".encode())


def print_outcome(outcome: Mapping[str, Any]) -> None:
    """Print how an upgrade or a rollback has ended."""
    for line in (*outcome["Details"], *outcome["Lines"]):
        say(line)


def ago(timestamp: str) -> str:
    """Return `3 minutes ago` for a time in RFC 3339."""
    return f"{human_duration(time.time_ns() - int(datetime.fromisoformat(timestamp).timestamp() * 1e9))} ago"


def follow_progress(messages: Iterable[Mapping[str, Any]]) -> Any:
    """Show a progress stream if standard error is a terminal, and return its result: the `aux` of its last message."""
    result = None
    is_terminal = sys.stderr.isatty()
    try:
        for message in messages:
            result = message.get("aux")
            if is_terminal and "status" in message:
                print(CLEAR_LINE + _progress_line(message), end="", file=sys.stderr, flush=True)
    finally:
        if is_terminal:
            print(CLEAR_LINE, end="", file=sys.stderr, flush=True)
    return result


def _progress_line(message: Mapping[str, Any]) -> str:
    status = printable(message["status"])
    detail = message.get("progressDetail") or {}
    if not (total := detail.get("total")):
        return status
    current = min(detail.get("current", 0), total)
    bar = "=" * (BAR_WIDTH * current // total) + ">"
    return f"{status} [{bar[:BAR_WIDTH]:{BAR_WIDTH}}] {human_size(current)}/{human_size(total)}"
