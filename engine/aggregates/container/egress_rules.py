"""Refuses containers whose allow-list for outgoing traffic could not be enforced (docs/guides/egress.md)."""

from collections.abc import Callable, Iterator

from engine.aggregates.container.state import ContainerState
from engine.aggregates.container.stop_advice import how_to_stop
from engine.aggregates.values.container import capabilities
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.security import has_own_range, is_privileged_inside
from engine.aggregates.values.network.drivers import BRIDGE, NULL
from engine.aggregates.values.network.egress import egress_policy, with_egress
from engine.lib import shell
from engine.lib.errors import Reason, Rejected

_ESCAPING_CAPABILITIES = ("ALL", "CAP_SYS_ADMIN", "CAP_SYS_MODULE", "CAP_SYS_RAWIO")

HostOf = Callable[[str], HostConfig]
"""Returns the host configuration of the container with an id; the default one if it does not exist."""


def check_egress(host: HostConfig, host_of: HostOf, *, obstacle: str, remapped: bool) -> None:
    """Check that the engine can enforce a container's allow-list for outgoing traffic (its egress list).

    The check also applies if the container shares a namespace with another container that has such a list.

    Args:
        host: The container's configuration, in which other containers are named by their ids.
        host_of: Looks up the host configuration of another container by its id.
        obstacle: The reason why this engine cannot enforce egress lists at all; "" if it can.
        remapped: Whether the engine gives containers a user namespace by default.

    Raises:
        Rejected: INVALID, with the reason.
    """
    if egress_policy(host) is not None:
        if obstacle:
            raise _unenforceable(obstacle)
        if _is_shared(host.network_mode):
            raise _unenforceable(
                f"with network mode {_kind(host.network_mode)} the container has no interface of its own"
            )
        if _is_shared(host.pid_mode):
            raise _unenforceable(f"with PID mode {_kind(host.pid_mode)} the container can act through other processes")
        _check_privileges(host, remapped=remapped)
        return
    network_owner = _restricted_owner(host, lambda other: other.network_mode, host_of)
    pid_owner = _restricted_owner(host, lambda other: other.pid_mode, host_of)
    if pid_owner and pid_owner != network_owner:
        raise _unenforceable(f"a container that shares the processes of {pid_owner[:12]} must share its network too")
    if network_owner:
        if _is_shared(host.pid_mode) and not pid_owner:
            raise _unenforceable(f"a container in the network of {network_owner[:12]} can share only its processes")
        _check_privileges(host, remapped=remapped)


def check_egress_network(host: HostConfig, name: str, driver: str) -> None:
    """Check that a container with an allow-list for outgoing traffic may join the network `name`.

    Raises Rejected(INVALID) if the network's driver would let traffic bypass the firewall that enforces the list.
    """
    if driver not in (BRIDGE.name, NULL.name) and egress_policy(host) is not None:
        raise _unenforceable(f"network {name} has the driver {driver}, and only bridge networks are filtered")


def check_new_list(state: ContainerState, entries: str) -> None:
    """Check that a container's allow-list for outgoing traffic can be replaced by `entries`.

    Raises Rejected(INVALID) if it cannot.
    """
    policy = egress_policy(with_egress(state.host, entries))
    if egress_policy(state.host) is None:
        option = shell.command(t"--security-opt egress={entries}")
        remedy = f"create it again with the same volumes and {option}"
        raise Rejected(Reason.INVALID, f"a container that was created without a list cannot get one: {remedy}")
    if state.alive and policy is not None and policy.records:
        raise Rejected(Reason.INVALID, f"a running container cannot begin to record: {how_to_stop(state)}")


def is_egress_restricted(host: HostConfig, host_of: HostOf) -> bool:
    """Return whether an allow-list limits a container's outgoing traffic.

    The list may be the container's own, or belong to a container whose network namespace it shares.
    """
    return egress_policy(host) is not None or bool(_restricted_owner(host, lambda other: other.network_mode, host_of))


def check_privileged_exec(host: HostConfig, host_of: HostOf) -> None:
    """Check that a privileged exec may run in a container.

    Raises Rejected(INVALID) if an allow-list limits the container's outgoing traffic, and the exec would have more
    privileges than the container itself.
    """
    if is_egress_restricted(host, host_of) and not is_privileged_inside(host):
        raise _unenforceable("a privileged exec can leave its network namespace")


def _check_privileges(host: HostConfig, *, remapped: bool) -> None:
    if is_privileged_inside(host):  # Its capabilities count only in namespaces that it owns.
        return
    if host.privileged:
        raise _unenforceable(
            "a privileged container can leave its network namespace, unless it has --security-opt userns=auto"
        )
    added = capabilities.normalize(host.cap_add or (), "CapAdd")
    for capability in _ESCAPING_CAPABILITIES:
        if capability in added:
            raise _unenforceable(f"with the capability {capability} a container can leave its network namespace")
    # Netlink lets it name the namespace of its veth's other end (IFLA_LINK_NETNSID), and create a macvlan link there.
    has_user_namespace = host.userns_mode != "host" and (remapped or has_own_range(host))
    if "CAP_NET_ADMIN" in added and not has_user_namespace:
        raise _unenforceable("with CAP_NET_ADMIN and no user namespace a container can change the host's interfaces")


def _restricted_owner(host: HostConfig, mode_of: Callable[[HostConfig], str], host_of: HostOf) -> str:
    """Return the container with an egress list whose namespace is shared, directly or not; "" if there is none."""
    return next((owner for owner in _owners(host, mode_of, host_of) if egress_policy(host_of(owner))), "")


def _owners(host: HostConfig, mode_of: Callable[[HostConfig], str], host_of: HostOf) -> Iterator[str]:
    # There is no cycle, because a container can only name older ones.
    while (mode := mode_of(host)).startswith("container:"):
        owner = mode.removeprefix("container:")
        yield owner
        host = host_of(owner)


def _is_shared(mode: str) -> bool:
    return _kind(mode) == "host" or mode.startswith("container:")


def _kind(mode: str) -> str:
    return mode.partition(":")[0]


def _unenforceable(reason: str) -> Rejected:
    return Rejected(Reason.INVALID, f"the egress list cannot be enforced: {reason}")
