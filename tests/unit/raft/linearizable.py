"""Checks the history of one register, with the algorithm of Wing & Gong and Lowe.

A history is linearizable if each operation can be assigned a moment between its call and its reply, so that every read
returns the value that was written last.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

NEVER = 1 << 60
"""The time of the reply if the client does not know the outcome. The operation may have happened, or still happen."""

ORDERINGS_MAX = 200_000


class Operation(NamedTuple):
    """writes: whether it writes `value`; otherwise it is a read that returned it."""

    called: int
    answered: int
    writes: bool
    value: object


class TooManyOrdersError(Exception):
    """The history has too many concurrent operations to check all orders."""


def is_linearizable(history: Iterable[Operation], first: object = None) -> bool:
    """Search depth-first for the next write that took effect, and remember (completed operations, register). first: the
    register's initial value."""
    operations = sorted(history, key=lambda operation: (operation.called, operation.answered))
    must = sum(1 << at for at, operation in enumerate(operations) if operation.answered < NEVER)
    seen: set[tuple[int, object]] = set()
    stack: list[tuple[int, object]] = [(0, first)]
    while stack:
        done, value = stack.pop()
        # A read that matches now does not affect others, so it need not be tried later as well.
        while fitting := sum(1 << n for n in _next(operations, done) if _reads(operations[n], value)):
            done |= fitting
        if done & must == must:
            return True
        if (done, value) in seen:
            continue
        seen.add((done, value))
        if len(seen) > ORDERINGS_MAX:
            raise TooManyOrdersError
        stack += [(done | 1 << n, operations[n].value) for n in _next(operations, done) if operations[n].writes]
    return False


def _reads(operation: Operation, value: object) -> bool:
    return not operation.writes and operation.value == value


def _next(operations: Sequence[Operation], done: int) -> list[int]:
    """Return the operations that could take effect next: they were called before any of the others was answered."""
    at = (~done & (done + 1)).bit_length() - 1  # the first that is not done
    numbers: list[int] = []
    answered = NEVER
    for n in range(at, len(operations)):
        if operations[n].called > answered:
            break
        if not done >> n & 1:
            answered = min(answered, operations[n].answered)
            numbers.append(n)
    return numbers
