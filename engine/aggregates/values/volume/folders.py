"""Bind folders as sources of snapshots. A folder is distinguished from a volume by the slash that begins its name."""

from __future__ import annotations

from typing import NamedTuple


class Folder(NamedTuple):
    """A directory of the host that containers bind.

    Attributes:
        name: Its normalized path, which stands wherever a snapshot has the name of a volume.
        identity: Distinguishes it from another directory at the same path; "" until the driver has read it.
    """

    name: str
    identity: str = ""


def is_folder(name: str) -> bool:
    return name.startswith("/")


def is_within(name: str, outer: str) -> bool:
    """Return whether a volume or folder is the outer one, or lies in it."""
    return name == outer or (is_folder(outer) and name.startswith(f"{outer.rstrip('/')}/"))


def overlap(first: str, second: str) -> bool:
    return is_within(first, second) or is_within(second, first)
