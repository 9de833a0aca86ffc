"""Tells `replay why` what the engine has deleted automatically because the disk was running out of space."""

from collections import Counter
from collections.abc import Iterator, Sequence

from engine.aggregates.decider import Recorded
from engine.aggregates.system import disk
from engine.lib.gocompat.units import human_size
from replay.explain.explanation import Failure
from replay.log.reader import Log
from replay.output.event_sentences import FREED
from replay.output.local_time import LocalTime


def shortage(events: Sequence[Recorded]) -> Iterator[Failure]:
    """Yield one `Failure` that sums up what the engine deleted to free disk space; nothing if it deleted nothing.

    The `SpaceFreed` events are merged, because a host with a full disk records some every few minutes.
    """
    steps = [(recorded, recorded.event) for recorded in events if isinstance(recorded.event, disk.SpaceFreed)]
    if not steps:
        return
    freed_bytes: Counter[disk.FreeingStep] = Counter()
    for _, event in steps:
        freed_bytes[event.step] += event.freed_bytes
    first = steps[0][0]
    last = steps[-1][0]
    when = LocalTime(last.time_ns, yesterday=False).at(first.time_ns)
    deleted = ", ".join(f"{human_size(size)} of {FREED[step]}" for step, size in freed_bytes.items())
    text = f"The disk had less free space than keep-free {when}. Since then, the engine has deleted {deleted}."
    yield Failure(position=last.position, time_ms=last.time_ns / 1e6, since_ms=first.time_ns / 1e6, text=text)


def deleted_output(log: Log, container_id: str, times: LocalTime) -> Iterator[tuple[str, str]]:
    """Yield a line that says when the engine last deleted a container's rotated logs to free space, if it ever did."""
    deleted_at = [
        recorded.time_ns
        for recorded in log.history(f"{disk.DECIDER.name}:{disk.HOST}")
        if isinstance(recorded.event, disk.OutputDiscardRequested) and container_id in recorded.event.containers
    ]
    if deleted_at:
        yield "older output", f"deleted {times.at(deleted_at[-1])}, because the disk had less free space than keep-free"
