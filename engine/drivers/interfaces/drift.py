"""The interface of inspectors, which compare one subsystem with the log and repair it.

The driver that created the objects inspects them, because only it knows what it requested from the kernel.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from engine.aggregates.values.drift import Difference
from engine.aggregates.values.ids import ContainerID, KeptID, NetworkID, VolumeName
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.interfaces.network import Join, NetworkSpec


class LiveEndpoint(msgspec.Struct, frozen=True, kw_only=True):
    """An endpoint of a running container with the process `pid`."""

    container_id: ContainerID
    pid: int
    join: Join


class ExpectedContainer(msgspec.Struct, frozen=True, kw_only=True):
    """A container as the kernel should have it.

    Attributes:
        alive: Its process runs, or is about to.
        settled: No operation is in progress, so everything that it should have must exist.
        has_layer: It was started at least once, and its removal has not begun, so it has a read-write layer.
    """

    container_id: ContainerID
    run: int
    alive: bool
    settled: bool
    has_layer: bool


class KeptFolder(msgspec.Struct, frozen=True, kw_only=True):
    """The files of a removed container or volume.

    Attributes:
        container_id: "" for a volume.
        must_exist: They are complete, and nothing moves or deletes them now.
    """

    kept_id: KeptID
    container_id: ContainerID
    description: str
    must_exist: bool


class Ledger(msgspec.Struct, frozen=True, kw_only=True):
    """What must exist according to the log, and what may exist because an operation is in progress.

    Attributes:
        networks: Networks that must exist.
        changing: Networks that may exist.
        endpoints: Endpoints that must exist: those of running containers without an operation in progress.
        leased: The ids of endpoints that may exist.
        ports: Ports that may be published.
        volumes: The options of each volume.
        mounted: Volumes that a running container uses.
        in_use: Volumes that may be mounted.
        moving: Volumes whose folder may exist, because it is being removed or restored.
        kept: The records of removed objects, whose files may exist.
        is_in_swarm: The firewall tables of a swarm may exist.
        recovering: No operation is in progress, except those that an earlier engine left unfinished.
    """

    networks: tuple[NetworkSpec, ...] = ()
    changing: tuple[NetworkSpec, ...] = ()
    endpoints: tuple[LiveEndpoint, ...] = ()
    leased: frozenset[str] = frozenset()
    ports: frozenset[PublishedPort] = frozenset()
    leases: tuple[tuple[NetworkID, ContainerID], ...] = ()
    port_leases: tuple[ContainerID, ...] = ()
    containers: Mapping[ContainerID, ExpectedContainer] = {}
    volumes: Mapping[VolumeName, Mapping[str, str]] = {}
    mounted: frozenset[VolumeName] = frozenset()
    in_use: frozenset[VolumeName] = frozenset()
    layers: frozenset[str] = frozenset()
    leased_layers: frozenset[str] = frozenset()
    moving: frozenset[VolumeName] = frozenset()
    kept: tuple[KeptFolder, ...] = ()
    is_in_swarm: bool = True
    recovering: bool = False


class Inspector(Protocol):
    """Compares one part of the system with the log."""

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        """Return all differences, each before those that depend on it. Changes nothing.

        The result may include changes in progress, so the caller checks twice.
        """
        ...

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        """Repair the difference according to the log. Idempotent. Raises DriverError if that is impossible."""
        ...


class WatchingInspector(Inspector, Protocol):
    """An inspector that notices when another program changes its part of the system."""

    async def wait_for_change(self) -> None:
        """Return when `inspect` may find a new difference. A change since the last call is not missed."""
        ...
