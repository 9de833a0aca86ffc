"""Sizes of terminals."""

from engine.lib.errors import Reason, Rejected

CELLS_MAX = 0xFFFF
"""The largest value of the kernel's `winsize`."""


def check_size(size: tuple[int, int]) -> None:
    """Raise Rejected(INVALID) unless a terminal's height and width are both from 0 to 65535 characters."""
    if not all(0 <= cells <= CELLS_MAX for cells in size):
        raise Rejected(Reason.INVALID, f"invalid ConsoleSize {list(size)}: value out of range")
