"""`docker stats`: measures each watched container once a second, however many clients watch it.

The first client starts the interval at once; without clients nothing is measured. A slow client skips measurements and
does not delay others. Source: moby daemon/stats/collector.go, daemon/stats.go.
"""

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager

import msgspec
import trio

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.host import Host
from engine.drivers.interfaces.runtime import Meter, Sample
from engine.lib.concurrency.waiting import Notifier
from engine.projections.containers import Containers

INTERVAL_S = 1.0


class Reading(msgspec.Struct, frozen=True, kw_only=True):
    """A container's measurement, and the host's CPU usage at the same time.

    Attributes:
        system_ns: The CPU time of all of the host's CPUs.
    """

    sample: Sample
    system_ns: int
    cpus: int


RenderStats = Callable[[ContainerState, Reading | None, Reading | None], bytes]
"""Makes a document of a container, its reading (None if it is not running) and the previous one."""


class StatsSampler:
    """Measures the resource usage of containers for `docker stats`, while `run` is running.

    Each measurement is rendered as a JSON document once, and all clients that watch the container get that document.
    """

    def __init__(self, meter: Meter, host: Host, containers: Containers, render: RenderStats) -> None:
        self._meter = meter
        self._host = host
        self._containers = containers
        self._render = render
        self._watchers: Counter[ContainerID] = Counter()
        self._readings: Mapping[str, Reading | None] = {}
        self._documents: dict[tuple[ContainerID, int], bytes] = {}
        self._measured = Notifier()
        self._has_watchers = trio.Event()

    async def run(self) -> None:
        """Measure until cancelled."""
        while True:
            await self._has_watchers.wait()
            started = trio.current_time()
            self._readings = await self._read(self._watchers, again=True)
            self._documents = {}
            self._measured.notify()
            if not self._watchers:
                self._has_watchers = trio.Event()
            await trio.sleep(max(0.0, INTERVAL_S - (trio.current_time() - started)))

    async def once(self, state: ContainerState, *, one_shot: bool) -> bytes:
        """Return one JSON document with a container's resource usage, without measurements if it is not running.

        The document normally has two successive measurements, from which clients compute the CPU usage. With `one_shot`
        it has a single measurement, which is taken at once.
        """
        if not _is_running(state):
            return self._document(state, None, None)
        if one_shot:
            readings = await self._read([state.container_id])
            return self._document(state, readings.get(state.container_id), None)
        previous: Reading | None = None
        with self._watching(state.container_id):
            while True:
                current, reading = await self._next_reading(state.container_id)
                if current is None or previous is not None or reading is None:
                    return self._document(current or state, reading, previous)
                previous = reading

    async def stream(self, state: ContainerState) -> AsyncIterator[bytes]:
        """Yield a container's resource usage as JSON after each measurement, until the container is removed.

        While the container is stopped, the documents have no measurements. If it is not running when the stream begins,
        the stream ends after one such document.
        """
        if not _is_running(state):
            yield self._document(state, None, None)
            return
        previous: Reading | None = None
        with self._watching(state.container_id):
            while True:
                current, reading = await self._next_reading(state.container_id)
                if current is None:
                    return
                yield self._document(current, reading, previous)
                previous = reading

    async def _read(self, container_ids: Iterable[ContainerID], *, again: bool = False) -> Mapping[str, Reading | None]:
        """Return a reading for each of the containers that runs, or None if it has ended meanwhile."""
        states = map(self._containers.get, container_ids)
        running = [state for state in states if state is not None and _is_running(state)]
        pids: dict[str, int] = {state.container_id: _network_pid(state) for state in running}
        system_ns, cpus = self._host.cpu_usage()
        samples = await self._meter.samples(pids, again=again)
        return dict.fromkeys(pids) | {
            container_id: Reading(sample=sample, system_ns=system_ns, cpus=cpus)
            for container_id, sample in samples.items()
        }

    @contextmanager
    def _watching(self, container_id: ContainerID) -> Iterator[None]:
        self._watchers[container_id] += 1
        self._has_watchers.set()
        try:
            yield
        finally:
            self._watchers[container_id] -= 1
            if not self._watchers[container_id]:
                del self._watchers[container_id]

    async def _next_reading(self, container_id: ContainerID) -> tuple[ContainerState | None, Reading | None]:
        """Return the container (None if it was removed) and its next reading (None if it is not running)."""
        while True:
            await self._measured.next.wait()
            state = self._containers.get(container_id)
            if state is None or state.status is Status.REMOVED:
                return None, None
            # A measurement that began before the container was watched, or had started, does not include it.
            if container_id in self._readings or not _is_running(state):
                return state, self._readings.get(container_id)

    def _document(self, state: ContainerState, reading: Reading | None, previous: Reading | None) -> bytes:
        if reading is None:
            return self._render(state, None, None)
        if reading is not self._readings.get(state.container_id):
            return self._render(state, reading, previous)
        key = (state.container_id, previous.sample.read_at_ns if previous is not None else 0)
        if key not in self._documents:
            self._documents[key] = self._render(state, reading, previous)
        return self._documents[key]


def _is_running(state: ContainerState) -> bool:
    return state.alive and state.status is not Status.RESTARTING


def _network_pid(state: ContainerState) -> int:
    """Return the process whose network is measured; 0 for a container with the host's network."""
    return 0 if state.host.network_mode == "host" else state.pid
