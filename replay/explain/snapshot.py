"""Answers `replay why VOLUME@NAME`: who took the snapshot, which containers were paused, and what happened later."""

from collections.abc import Iterator, Sequence

from engine.aggregates import snapshot
from engine.aggregates.decider import Recorded
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.lib import shell
from engine.lib.gocompat.units import human_size
from replay.explain.explanation import Change, Explanation
from replay.log.names import container_name
from replay.log.reader import Log, LogReader
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, person


def why_snapshot(log: Log, stream: str, times: LocalTime) -> Explanation:
    events = _lives(log, stream)[-1]
    reference = events[0].key
    failure = any(isinstance(recorded.event, snapshot.SnapshotFailed) for recorded in events)
    return Explanation(
        stream=stream,
        label=reference,
        verdict=as_sentences(" ".join(_sentences(log, events, times))),
        failure=failure,
        facts=(("more", shell.command(t"replay why --all {reference}")),),
    )


def snapshot_changes(log: LogReader, volume: str) -> Iterator[Change]:
    """Yield a line for `replay why VOLUME` for each snapshot taken of the volume, and each restore or clone into it."""
    for stream in log.streams(f"snapshot:{volume}@"):
        for first, *others in _lives(log, stream):
            assert isinstance(first.event, snapshot.SnapshotRequested)
            who = person(first.cause.actor)
            source = first.event.spec.source
            for recorded in others:
                if isinstance(recorded.event, snapshot.SnapshotCreated) and source:
                    yield Change(recorded.time_ns, f"{who} took the snapshot {first.key}")
                elif isinstance(recorded.event, snapshot.SnapshotSwapped):
                    yield Change(recorded.time_ns, f"{who} gave it the files of {source}")


def _lives(log: Log, stream: str) -> list[list[Recorded]]:
    """Split a stream at each new snapshot of this name."""
    lives: list[list[Recorded]] = []
    for recorded in log.history(stream):
        if isinstance(recorded.event, snapshot.SnapshotRequested):
            lives.append([])
        lives[-1].append(recorded)
    return lives


def _sentences(log: Log, events: Sequence[Recorded], times: LocalTime) -> Iterator[str]:
    volume = snapshot.volume_of(events[0].key)
    data = parse_data(volume)
    held: Recorded | None = None
    for recorded in events:
        who = person(recorded.cause.actor)
        when = times.at(recorded.time_ns)
        match recorded.event:
            case snapshot.SnapshotRequested(spec=spec) if spec.source in ("", volume):
                yield f"{who} asked for the snapshot {recorded.key}{'' if spec.source else ' from an archive'} {when}."
            case snapshot.SnapshotRequested(spec=spec):
                yield f"{who} asked to give {data.kind} {volume} the files of {spec.source} {when}."
            case snapshot.SnapshotSourceHeld():
                held = recorded
            case snapshot.SnapshotSourceReleased() if held is not None:
                assert isinstance(held.event, snapshot.SnapshotSourceHeld)
                if names := [container_name(log, paused, held.position) for paused in held.event.paused]:
                    yield f"That paused {', '.join(names)} for {(recorded.time_ns - held.time_ns) / 1e9:.2f} seconds."
            case snapshot.SnapshotCreated(size_bytes=size_bytes):
                yield f"It was completed with {human_size(size_bytes)}."
            case snapshot.SnapshotFailed(error=error):
                yield f"It failed: {error}."
            case snapshot.SnapshotSwapRequested(keep=True):
                yield f"The {data.kind}'s former data became the snapshot {recorded.key}."
            case snapshot.SnapshotSwapFailed(error=error):
                yield f"The restore got stuck {when}: {error}."
            case snapshot.SnapshotSwapped() if isinstance(data, Folder):
                yield f"The restore was completed {when}."
            case snapshot.SnapshotSwapAbandoned():
                yield f"The restore was given up {when}."
            case snapshot.SnapshotRemoveRequested():
                yield f"{who} removed the snapshot {when}."
