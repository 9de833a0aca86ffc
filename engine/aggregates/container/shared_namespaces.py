"""The containers whose namespaces a container shares (`container:<id>`).

Sharing is checked twice: by the API, which returns the error to the client, and again by the start. The messages are
those of moby's daemon/container_operations.go.
"""

from enum import Enum

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.security import OWN_RANGE, has_own_range
from engine.aggregates.values.ids import ContainerID
from engine.lib.errors import Reason, Rejected, ResourceUnavailableError


class Kind(Enum):
    """A kind of Linux namespace that one container can share with another."""

    NETWORK = "network"
    PID = "PID"
    IPC = "IPC"


def namespace_owners(host: HostConfig) -> dict[Kind, str]:
    """Return the id of the container whose network, PID or IPC namespace this container joins, for each kind.

    For example, `--pid container:ID` gives `{Kind.PID: ID}`.
    """
    modes = {Kind.NETWORK: host.network_mode, Kind.PID: host.pid_mode, Kind.IPC: host.ipc_mode}
    return {kind: mode.partition(":")[2] for kind, mode in modes.items() if mode.startswith("container:")}


def dependencies(state: ContainerState) -> tuple[ContainerID, ...]:
    """Return the other containers that must run before this one starts."""
    shared = (ContainerID(reference) for reference in namespace_owners(state.host).values())
    container_ids = dict.fromkeys((*shared, *(link.container_id for link in state.links)))
    return tuple(other for other in container_ids if other != state.container_id)


def not_running_error(dependency: ContainerState) -> type[Rejected]:
    """Return the exception class to raise when a start needs a dependency that is not running.

    If the dependency is starting or restarting, this is `ResourceUnavailableError`, after which a restart policy
    retries the start. Otherwise it is plain `Rejected`.
    """
    return ResourceUnavailableError if dependency.starting or dependency.status is Status.RESTARTING else Rejected


def check_namespace_owner(state: ContainerState, owner: ContainerState, kind: Kind) -> None:
    """Check that a container can join a namespace of `owner` now.

    Raises:
        Rejected: CONFLICT if the owner is not running (SYSTEM for the PID namespace, as in moby). INVALID if the
            owner's IPC namespace is not shareable, or if the two containers have incompatible user namespaces. SYSTEM
            if the owner is the container itself.
    """
    if owner.container_id == state.container_id:
        raise Rejected(Reason.SYSTEM, f"cannot join own {kind.value} namespace")
    not_running = not_running_error(owner)
    if not owner.alive and kind is Kind.NETWORK:
        status = "exited" if owner.has_been_started else "created"
        raise not_running(
            Reason.CONFLICT,
            f"cannot join network namespace of a non running container: container {owner.name} is {status}",
        )
    if not owner.alive:
        reason = Reason.SYSTEM if kind is Kind.PID else Reason.CONFLICT
        raise not_running(
            reason, f"failed to join {kind.value} namespace: container {owner.container_id} is not running"
        )
    if has_own_range(owner.host):
        if kind is not Kind.NETWORK:
            message = f"container {owner.container_id} has {OWN_RANGE}, so its {kind.value} namespace cannot be shared"
            raise Rejected(Reason.INVALID, message)
    elif (owner.host.userns_mode == "host") != (state.host.userns_mode == "host"):
        raise Rejected(
            Reason.INVALID,
            f"container {owner.container_id}: its {kind.value} namespace belongs to another user namespace "
            "(hint: give both or neither --userns=host)",
        )
    if kind is Kind.IPC and owner.host.ipc_mode not in ("shareable", "host"):
        raise Rejected(
            Reason.INVALID,
            f"container {owner.container_id}: non-shareable IPC (hint: use IpcMode:shareable for the donor container)",
        )
