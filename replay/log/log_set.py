"""Opens the logs for one run of `replay`: those that the user named, and the swarm's log if a host is a manager.

Events of several logs are ordered by time. Positions of different logs are never compared.
"""

import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from engine.aggregates.swarm.membership import MembershipJoined
from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.aggregates.system.daemon import DaemonStarted
from engine.aggregates.values.ids import short
from engine.eventlog.codec import EventCodec, LogError
from replay.log.find_log import LOG
from replay.log.reader import LogReader

SWARM = "swarm"
CLUSTER_FOLDER = "cluster"


class Source(NamedTuple):
    """An open log.

    Attributes:
        name: `swarm` or the name of its host; "" if there is no other log.
        node_id: The node that wrote it, or "".
    """

    reader: LogReader
    name: str = ""
    node_id: str = ""


def file_of(path: Path) -> Path:
    """Return the path of the log file, given either that path or the directory that contains the file."""
    with contextlib.suppress(PermissionError):  # reported when the log is opened
        if path.is_dir():
            return path / LOG
    return path


def swarm_log_of(path: Path) -> Path | None:
    """Return the path of the swarm's log that a manager keeps beside its own log at `path`; None if there is none."""
    swarm_log = path.parent / CLUSTER_FOLDER / LOG
    with contextlib.suppress(PermissionError):
        return swarm_log if path.name == LOG and swarm_log.exists() else None
    return None


def with_swarm_logs(paths: Sequence[Path]) -> list[Path]:
    """Return the given log files, followed by the swarm's log of each host that has one, without duplicates."""
    unique: dict[Path, Path] = {}
    for path in (*paths, *filter(None, map(swarm_log_of, paths))):
        unique.setdefault(path.resolve(), path)
    return list(unique.values())


def full_codec() -> EventCodec:
    return EventCodec(event for decider in EVERY_DECIDER for event in decider.events)


@contextlib.contextmanager
def opened(paths: Sequence[Path]) -> Iterator[list[Source]]:
    """Open the logs at these paths and the swarm's logs beside them, for the duration of a `with` block.

    The order of the paths is kept. If several managers have a copy of the swarm's log, only the longest copy is used.

    Raises:
        LogError: A log cannot be read, or two copies of the swarm's log contradict each other.
    """
    codec = full_codec()
    with contextlib.ExitStack() as stack:
        readers = [stack.enter_context(LogReader(path, codec)) for path in with_swarm_logs(paths)]
        copies = [reader for reader in readers if reader.is_of_cluster]
        if copies:
            longest = max(copies, key=lambda reader: reader.head)
            for copy in copies:
                if copy.event(copy.head) != longest.event(copy.head):
                    raise LogError(f"{copy.path} and {longest.path} have different histories (see `replay verify`)")
            readers = list(dict.fromkeys(longest if reader in copies else reader for reader in readers))
        yield _named(readers) if readers[1:] else [Source(readers[0])]


def _named(readers: Sequence[LogReader]) -> list[Source]:
    sources = [Source(reader, SWARM) if reader.is_of_cluster else _of_node(reader) for reader in readers]
    name_counts = Counter(source.name for source in sources)
    return [
        source._replace(name=f"{source.name}/{short(source.node_id) or number}")
        if name_counts[source.name] > 1
        else source
        for number, source in enumerate(sources, 1)
    ]


def _of_node(reader: LogReader) -> Source:
    started = reader.latest(DaemonStarted)
    joined = reader.latest(MembershipJoined)
    return Source(reader, (started.host_name if started else "") or "host", joined.node_id if joined else "")
