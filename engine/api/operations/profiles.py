"""Profiles of the running engine for `go tool pprof` (SYS-25). Source: google/pprof proto/profile.proto."""

from __future__ import annotations

import gzip
import signal
import time
import traceback
import tracemalloc
from collections import Counter
from collections.abc import Mapping
from types import FrameType
from typing import ClassVar

import trio

from engine.build.wire import Message, encode

INTERVAL_S = 0.01
Place = tuple[str, str, int]
"""Function, file and line."""


class _Pair(Message, frozen=True, kw_only=True):
    """A `ValueType` (type and unit), or a `Line` (function and line)."""

    FIELDS: ClassVar[str] = "first=1:u second=2:u"
    first: int = 0
    second: int = 0


class _Sample(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "locations=1:*u value=2:?u"
    locations: tuple[int, ...] = ()
    value: int = 0


class _Location(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "id=1:u line=4:_Pair"
    id: int = 0
    line: _Pair | None = None


class _Function(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "id=1:u name=2:u file=4:u"
    id: int = 0
    name: int = 0
    file: int = 0


class Profile(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "kind=1:_Pair samples=2:*_Sample locations=4:*_Location functions=5:*_Function texts=6:*s"
    kind: _Pair | None = None
    samples: tuple[_Sample, ...] = ()
    locations: tuple[_Location, ...] = ()
    functions: tuple[_Function, ...] = ()
    texts: tuple[str, ...] = ()


async def processor(seconds: int) -> bytes:
    """Return where the event loop spends its processor time. A signal samples it: a thread would see only the places
    at which the loop releases the interpreter's lock."""
    spent: Counter[tuple[Place, ...]] = Counter()
    last_ns = time.thread_time_ns()

    def sample(number: int, frame: FrameType | None) -> None:
        nonlocal last_ns
        stack = (
            (one.f_code.co_qualname, one.f_code.co_filename, line or 0) for one, line in traceback.walk_stack(frame)
        )
        spent[tuple(stack)] += time.thread_time_ns() - last_ns
        last_ns = time.thread_time_ns()

    signal.signal(signal.SIGPROF, sample)
    signal.siginterrupt(signal.SIGPROF, False)
    signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)
    try:
        await trio.sleep(seconds)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, lambda *_: None)  # by default, a late one would end the process
    return await trio.to_thread.run_sync(_encoded, spent, "cpu", "nanoseconds")


async def heap(seconds: int) -> bytes:
    """Return the lines whose allocations of that time are still in use at its end."""
    tracemalloc.start()
    try:
        await trio.sleep(seconds)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    lines = await trio.to_thread.run_sync(snapshot.statistics, "lineno")
    sizes = {tuple((str(at), at.filename, at.lineno) for at in line.traceback): line.size for line in lines}
    return await trio.to_thread.run_sync(_encoded, sizes, "inuse_space", "bytes")


def _encoded(stacks: Mapping[tuple[Place, ...], int], kind: str, unit: str) -> bytes:
    ids = {place: number for number, place in enumerate({place for stack in stacks for place in stack}, 1)}
    texts = ("", kind, unit, *{text for place in ids for text in place[:2]})
    at = {text: number for number, text in enumerate(texts)}
    profile = Profile(
        kind=_Pair(first=at[kind], second=at[unit]),
        samples=tuple(_Sample(locations=tuple(ids[one] for one in stack), value=n) for stack, n in stacks.items()),
        locations=tuple(_Location(id=n, line=_Pair(first=n, second=line)) for (_, _, line), n in ids.items()),
        functions=tuple(_Function(id=n, name=at[name], file=at[file]) for (name, file, _), n in ids.items()),
        texts=texts,
    )
    return gzip.compress(encode(profile))
