"""The containers whose namespaces a container shares (`container:<id>`), whether they can be shared now (CTR-38), and
the containers that must start first: these donors and the targets of links.

Checked twice: by the API, which returns the error to the client, and again by the start. Messages: moby
daemon/container_operations.go, container_operations_unix.go.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.ids import ContainerID
from engine.errors import Reason, Rejected


class Kind(Enum):
    """The kind of namespace."""

    NETWORK = "network"
    PID = "PID"
    IPC = "IPC"


def namespace_owners(host: HostConfig) -> dict[Kind, str]:
    """The containers whose namespaces are shared, by id."""
    modes = {Kind.NETWORK: host.network_mode, Kind.PID: host.pid_mode, Kind.IPC: host.ipc_mode}
    return {kind: mode.partition(":")[2] for kind, mode in modes.items() if mode.startswith("container:")}


def dependencies(state: ContainerState) -> tuple[ContainerID, ...]:
    """The other containers that must run before this one starts."""
    shared = (ContainerID(reference) for reference in namespace_owners(state.host).values())
    found = dict.fromkeys((*shared, *(link.container_id for link in state.links)))
    return tuple(other for other in found if other != state.container_id)


def by_dependency(states: Iterable[ContainerState]) -> tuple[ContainerState, ...]:
    """Sort containers so that each comes after the containers that it depends on."""
    waiting = {state.container_id: state for state in states}
    ordered: dict[ContainerID, ContainerState] = {}
    seen: set[ContainerID] = set()
    for first in waiting:
        path = [first]  # An explicit stack, because a chain of links can be longer than the recursion limit.
        while path:
            container_id = path[-1]
            needed = () if container_id in seen else dependencies(waiting[container_id])
            seen.add(container_id)
            further = [other for other in reversed(needed) if other in waiting and other not in seen]
            if further:
                path += further
            else:
                ordered.setdefault(container_id, waiting[path.pop()])
    return tuple(ordered.values())


def check_namespace_owner(state: ContainerState, donor: ContainerState, kind: Kind) -> None:
    """Raises Rejected: CONFLICT unless the donor runs (SYSTEM for pids), INVALID if its IPC namespace is private."""
    if donor.container_id == state.container_id:
        raise Rejected(Reason.SYSTEM, f"cannot join own {kind.value} namespace")
    if not donor.alive and kind is Kind.NETWORK:
        status = "exited" if donor.has_been_started else "created"
        raise Rejected(
            Reason.CONFLICT,
            f"cannot join network namespace of a non running container: container {donor.name} is {status}",
        )
    if not donor.alive:
        reason = Reason.SYSTEM if kind is Kind.PID else Reason.CONFLICT
        raise Rejected(reason, f"failed to join {kind.value} namespace: container {donor.container_id} is not running")
    if (donor.host.userns_mode == "host") != (state.host.userns_mode == "host"):
        raise Rejected(
            Reason.INVALID,
            f"container {donor.container_id}: its {kind.value} namespace belongs to another user namespace "
            "(hint: give both or neither --userns=host)",
        )
    if kind is Kind.IPC and donor.host.ipc_mode not in ("shareable", "host"):
        raise Rejected(
            Reason.INVALID,
            f"container {donor.container_id}: non-shareable IPC (hint: use IpcMode:shareable for the donor container)",
        )
