"""Profiles of the running engine for `go tool pprof`. Source: google/pprof proto/profile.proto."""

import gzip
import signal
import time
import traceback
import tracemalloc
from collections import Counter
from collections.abc import Mapping
from types import FrameType

import trio

from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import pprof_pb2 as pb

INTERVAL_S = 0.01
Location = tuple[str, str, int]
"""Function, file and line."""


async def processor(seconds: int) -> bytes:
    """Return where the event loop spends its processor time.

    A signal samples it: a thread would see only the places at which the loop releases the interpreter's lock.
    """
    cpu_ns: Counter[tuple[Location, ...]] = Counter()
    last_ns = time.thread_time_ns()

    def sample(number: int, frame: FrameType | None) -> None:
        nonlocal last_ns
        stack = (
            (caller.f_code.co_qualname, caller.f_code.co_filename, line or 0)
            for caller, line in traceback.walk_stack(frame)
        )
        cpu_ns[tuple(stack)] += time.thread_time_ns() - last_ns
        last_ns = time.thread_time_ns()

    signal.signal(signal.SIGPROF, sample)
    signal.siginterrupt(signal.SIGPROF, False)
    signal.setitimer(signal.ITIMER_PROF, INTERVAL_S, INTERVAL_S)
    try:
        await trio.sleep(seconds)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, lambda *_: None)  # by default, a late one would end the process
    return await trio.to_thread.run_sync(_encode, cpu_ns, "cpu", "nanoseconds")


async def heap(seconds: int) -> bytes:
    """Return the lines whose allocations of that time are still in use at its end."""
    tracemalloc.start()
    try:
        await trio.sleep(seconds)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    lines = await trio.to_thread.run_sync(snapshot.statistics, "lineno")
    sizes = {tuple((str(frame), frame.filename, frame.lineno) for frame in line.traceback): line.size for line in lines}
    return await trio.to_thread.run_sync(_encode, sizes, "inuse_space", "bytes")


def _encode(stacks: Mapping[tuple[Location, ...], int], kind: str, unit: str) -> bytes:
    ids = {place: number for number, place in enumerate({place for stack in stacks for place in stack}, 1)}
    texts = ("", kind, unit, *{text for place in ids for text in place[:2]})
    text_ids = {text: number for number, text in enumerate(texts)}
    profile = pb.Profile(
        kind=pb.ValueType(type=text_ids[kind], unit=text_ids[unit]),
        samples=[pb.Sample(locations=[ids[place] for place in stack], value=n) for stack, n in stacks.items()],
        locations=[pb.Location(id=n, line=pb.Line(function_id=n, line=line)) for (_, _, line), n in ids.items()],
        functions=[pb.Function(id=n, name=text_ids[name], file=text_ids[file]) for (name, file, _), n in ids.items()],
        texts=texts,
    )
    return gzip.compress(encode(profile))
