"""`replay verify --against`: whether two managers of a cluster have the same log, and the first entry that differs.

Both logs are compared up to the last entry that both managers know to be committed. Later entries may be replaced.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import msgspec

from engine.eventlog import chain
from engine.eventlog.codec import EventCodec, LogError
from replay.log.reader import LogReader


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """compared: the last position that both logs have. position: the first event that differs, 0 for equal logs. here,
    there: the event in each log (`secret:4f... secret.created@1`), "" if it is missing."""

    compared: int
    position: int = 0
    here: str = ""
    there: str = ""


class _Commit(NamedTuple):
    first: int
    last: int
    leaves: bytes


def compare(path: Path, other: Path) -> Comparison:
    """Raises LogError for a file that cannot be read."""
    with LogReader(path, EventCodec(())) as here, LogReader(other, EventCodec(())) as there:
        compared = min(here.head, there.head)
        try:
            for one, another in zip(here.commits(compared), there.commits(compared), strict=False):
                if one != another:
                    at = _first_difference(_Commit(*one), _Commit(*another))
                    return Comparison(compared=compared, position=at, here=_event(here, at), there=_event(there, at))
        except (TypeError, ValueError) as error:
            raise LogError(f"the logs can not be compared: {error} (see `replay verify`)") from error
    return Comparison(compared=compared)


def _first_difference(one: _Commit, another: _Commit) -> int:
    """If all events of the commits are equal, they have other bounds."""
    leaves = zip(chain.split_leaves(one.leaves), chain.split_leaves(another.leaves), strict=False)
    for position, (here, there) in enumerate(leaves, one.first):
        if here != there:
            return position
    return min(one.last, another.last) + 1 if one.last != another.last else one.first


def _event(reader: LogReader, position: int) -> str:
    row = next(reader.rows(after=position - 1, upto=position), None)
    return f"{row[1]} {row[3]}" if row is not None else ""
