"""`replay verify --against`: whether two managers of a cluster have the same log, and the first entry that differs.

Both logs are compared up to the last entry that both managers know to be committed. Later entries may be replaced.
"""

from pathlib import Path
from typing import NamedTuple

import msgspec

from engine.eventlog import chain
from engine.eventlog.codec import EventCodec, LogError
from replay.log.reader import LogReader


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The result of comparing two logs.

    Attributes:
        compared: The last position that both logs have.
        position: The position of the first event that differs; 0 for equal logs.
        here: That event in the first log, such as `secret:4f... secret.created@1`; "" if it is missing.
        there: That event in the second log.
    """

    compared: int
    position: int = 0
    here: str = ""
    there: str = ""


class _Commit(NamedTuple):
    first: int
    last: int
    leaves: bytes


def compare(path: Path, other: Path) -> Comparison:
    """Compare the hash chains of two logs.

    Raises:
        LogError: One of them cannot be read.
    """
    with LogReader(path, EventCodec(())) as reader, LogReader(other, EventCodec(())) as other_reader:
        compared = min(reader.head, other_reader.head)
        try:
            for commit, other_commit in zip(reader.commits(compared), other_reader.commits(compared), strict=False):
                if commit != other_commit:
                    position = _first_difference(_Commit(*commit), _Commit(*other_commit))
                    return Comparison(
                        compared=compared,
                        position=position,
                        here=_event(reader, position),
                        there=_event(other_reader, position),
                    )
        except (TypeError, ValueError) as error:
            raise LogError(f"the logs cannot be compared: {error} (see `replay verify`)") from error
    return Comparison(compared=compared)


def _first_difference(commit: _Commit, other_commit: _Commit) -> int:
    """If all events of the commits are equal, they have other bounds."""
    leaves = zip(chain.split_leaves(commit.leaves), chain.split_leaves(other_commit.leaves), strict=False)
    for position, (leaf, other_leaf) in enumerate(leaves, commit.first):
        if leaf != other_leaf:
            return position
    return min(commit.last, other_commit.last) + 1 if commit.last != other_commit.last else commit.first


def _event(reader: LogReader, position: int) -> str:
    row = next(reader.rows(after=position - 1, upto=position), None)
    return f"{row[1]} {row[3]}" if row is not None else ""
