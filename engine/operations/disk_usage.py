"""Measures the disk usage of containers and volumes, one measurement at a time.

Requests that come during a measurement share its result, as in moby. A stopped container is measured again only after
something may have written to it: a start, or `docker cp`. Volumes are measured each time, because programs of the host
may write to them. Layers of images are not measured, because the log has their sizes. See
docs/internals/decisions/0013-sizes-on-disk.md.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import trio

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import ChainID, ContainerID, VolumeName
from engine.aggregates.volume import VolumeState, VolumeStatus
from engine.drivers.interfaces.storage import FolderReader, LayerReader, RootfsReader
from engine.drivers.interfaces.volume import VolumeReader
from engine.lib.errors import DriverError
from engine.projections.views import Views
from engine.reactors.container.output.log_spec import log_paths

log = logging.getLogger(__name__)
STOPPED = frozenset({Status.CREATED, Status.EXITED})

ContainerSizes = Sequence[tuple[ContainerState, int]]
VolumeSizes = Sequence[tuple[VolumeState, int]]


class Sizes:
    """Measures containers and volumes, and caches what cannot have changed.

    Args:
        nursery: The engine's nursery. A measurement continues if the client that started it disconnects.
    """

    def __init__(
        self,
        rootfs: RootfsReader,
        volumes: VolumeReader,
        layers: LayerReader,
        folders: FolderReader,
        views: Views,
        nursery: trio.Nursery,
    ) -> None:
        self._rootfs = rootfs
        self._volumes = volumes
        self._layers = layers
        self._folders = folders
        self._views = views
        self._cache: dict[ContainerID, tuple[int, int]] = {}
        """Bytes by container, with the run after which they were measured."""
        self._invalidations = 0
        self._container_sizes = SingleFlight(self._measure_containers, nursery)
        self._volume_sizes = SingleFlight(self._measure_volumes, nursery)

    async def containers(self) -> ContainerSizes:
        """Return all containers, newest first, with the bytes in their read-write layers."""
        return await self._container_sizes.get()

    async def volumes(self) -> VolumeSizes:
        """Return all ready volumes with their bytes; -1 if a volume cannot be measured."""
        return await self._volume_sizes.get()

    async def named_volumes(self, names: Sequence[VolumeName]) -> Mapping[VolumeName, int]:
        """Return the bytes in volumes. Those that cannot be measured are omitted."""
        return await self._volumes.usages(names)

    async def allocated(self, names: Sequence[VolumeName]) -> Mapping[VolumeName, int]:
        """Return the bytes that volumes occupy on the disk, not counting the holes of sparse files.

        Volumes that cannot be measured are omitted.
        """
        return await self._volumes.usages(names, allocated=True)

    async def outputs(self, states: Iterable[ContainerState]) -> Mapping[ContainerID, int]:
        """Return the bytes in all log files of each container that has a log on this host. Raises DriverError."""
        outputs = await self._folders.output_files(log_paths(self._folders, states))
        return {container_id: output.size for container_id, output in outputs.items()}

    async def lower_layers(self, state: ContainerState) -> int:
        """Return the size in bytes of a container's read-only image layers, even if the image was removed."""
        image = self._views.images.get(state.image_id)
        if image is not None and image.chain == state.layers:
            return image.size
        return sum((await self.layers(state.layers)).values())

    async def layers(self, chain: Sequence[ChainID]) -> Mapping[ChainID, int]:
        """Return the sizes of layers, which were recorded when they were unpacked. Missing layers are omitted."""
        layers = [await self._layers.lookup(chain_id) for chain_id in chain]
        return {layer.chain_id: layer.size for layer in layers if layer is not None}

    def invalidate(self, container_id: ContainerID) -> None:
        """Drop the cached size of a container because its files have changed, for example by `docker cp`."""
        self._invalidations += 1
        self._cache.pop(container_id, None)

    async def _measure_containers(self) -> ContainerSizes:
        states = list(self._views.containers.newest_first())
        sizes = await self.writable_layers(states)
        for container_id in self._cache.keys() - sizes.keys():
            del self._cache[container_id]
        return [(state, sizes.get(state.container_id, 0)) for state in states]

    async def _measure_volumes(self) -> VolumeSizes:
        states = [state for state in self._views.volumes if state.status is VolumeStatus.READY]
        sizes = await self._volumes.usages([VolumeName(state.name) for state in states])
        return [(state, sizes.get(VolumeName(state.name), -1)) for state in states]

    async def writable_layers(self, states: Sequence[ContainerState]) -> Mapping[ContainerID, int]:
        """Return the bytes in the read-write layers of containers. Those that cannot be measured are omitted."""
        cached: dict[ContainerID, int] = {}
        for state in states:
            measured = self._cache.get(state.container_id)
            if measured is not None and state.status in STOPPED and measured[1] == state.run:
                cached[state.container_id] = measured[0]
        invalidations = self._invalidations
        sizes = await self._rootfs.usages([state.container_id for state in states if state.container_id not in cached])
        if invalidations == self._invalidations:
            for state in states:
                if state.status in STOPPED and state.container_id in sizes:
                    self._cache[state.container_id] = (sizes[state.container_id], state.run)
        return {**cached, **sizes}


class SingleFlight[T]:
    """Lets concurrent callers share one run of a slow function.

    A caller that arrives while the function is running gets the result of that run, and does not start another.
    """

    def __init__(self, work: Callable[[], Awaitable[T]], nursery: trio.Nursery) -> None:
        self._work = work
        self._nursery = nursery
        self._in_flight: _Outcome[T] | None = None

    async def get(self) -> T:
        """Return the result of the current run, or of a new one. Raises the work's DriverError."""
        if self._in_flight is None:
            self._in_flight = _Outcome()
            self._nursery.start_soon(self._run, self._in_flight, name="measuring")
        outcome = self._in_flight
        # Without a deadline, because the duration depends on the disk, and the client can disconnect
        await outcome.ended.wait()
        if outcome.error is not None:
            raise outcome.error.again()
        return outcome.values[0]

    async def _run(self, outcome: _Outcome[T]) -> None:
        try:
            outcome.values.append(await self._work())
        except DriverError as error:
            outcome.error = error
        except Exception as error:
            log.exception("measuring failed unexpectedly")
            outcome.error = DriverError("measure", str(error) or type(error).__name__)
        finally:
            self._in_flight = None
            outcome.ended.set()


class _Outcome[T]:
    """The end of one run. `values` has one value if the work succeeded."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.values: list[T] = []
        self.error: DriverError | None = None
