"""A network of the whole swarm. Stored in the swarm's log.

A node that needs the network makes a copy with the same id in its own log (network.py). The addresses of tasks and
services are in their own streams; those of standalone containers, the network's attachments, are here. Stored events,
and the commands that managers send to each other, call an attachment a "guest".
"""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.drivers import DEFAULT_IPAM
from engine.aggregates.values.network.subnet import Pool
from engine.aggregates.values.swarm.cluster import NodeID, refused
from engine.lib.errors import Reason, Rejected


class ContainerAttachment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A standalone container on an attachable network. The leader sets either `addresses` or `error`.

    Attributes:
        wanted: The addresses that its user chose.
        names: The container's names in DNS; none while it does not run.
        mac_address: The MAC address that the user chose, or "".
    """

    node_id: NodeID
    wanted: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    error: str = ""
    mac_address: str = ""


class SwarmNetworkCommand(Command, frozen=True, kw_only=True):
    network_id: NetworkID

    @property
    @override
    def key(self) -> str:
        return self.network_id


class CreateSwarmNetwork(SwarmNetworkCommand, frozen=True, kw_only=True):
    """Create a swarm network.

    The same transaction must reserve its name and its VXLAN id, with a `ReserveName` for each of `unique_names`.

    Attributes:
        vni: The VXLAN id; 0 if each node has a separate network of a local driver. A plugin's network has an id, but no
            tunnel uses it.
    """

    BEGINS: ClassVar[bool] = True
    at: int
    settings: NetworkSettings
    vni: int = 0


class AssignSwarmPools(SwarmNetworkCommand, frozen=True, kw_only=True):
    """Record the address pools and options that a swarm network's IPAM and driver plugins have returned.

    Attributes:
        options: The options that the network's driver has added.
        secrets: The new encrypted copy of the network's secret options.
    """

    pools: tuple[Pool, ...]
    options: Mapping[str, str] = {}
    secrets: EncryptedValue | None = None


class ReportGuest(SwarmNetworkCommand, frozen=True, kw_only=True):
    """Report that a node has attached a standalone container to a swarm network.

    Does nothing if the container is already recorded as attached on another node.
    """

    container_id: str
    node_id: NodeID
    wanted: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    mac_address: str = ""


class AllocateGuest(SwarmNetworkCommand, frozen=True, kw_only=True):
    container_id: str
    addresses: tuple[str, ...] = ()
    error: str = ""


class ReleaseGuest(SwarmNetworkCommand, frozen=True, kw_only=True):
    """Detach a standalone container from a swarm network. Does nothing if it is attached on another node."""

    container_id: str
    node_id: NodeID


class RemoveSwarmNetwork(SwarmNetworkCommand, frozen=True, kw_only=True):
    """Remove a swarm network.

    The same transaction must release its name and its VXLAN id, with a `ReleaseName` for each of `unique_names`.

    Attributes:
        error: How one of its plugins has failed, if that is the reason.
    """

    error: str = ""


class SwarmNetworkCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "swarm_network.created"
    at: int
    settings: NetworkSettings
    vni: int = 0
    awaits_plugins: bool = False


class SwarmPoolsAssigned(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "swarm_network.pools_assigned"
    pools: tuple[Pool, ...]
    options: Mapping[str, str] = {}
    secrets: EncryptedValue | None = None


class AttachmentChanged(Event, frozen=True, kw_only=True):
    """A standalone container was attached to a swarm network, or its attachment has changed.

    An attachment of None means that the container was detached.
    """

    NAME: ClassVar[str] = "swarm_network.guest_changed"
    container_id: str
    attachment: ContainerAttachment | None = msgspec.field(default=None, name="guest")


class SwarmNetworkRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "swarm_network.removed"
    name: str
    error: str = ""


SwarmNetworkEvent = SwarmNetworkCreated | SwarmPoolsAssigned | AttachmentChanged | SwarmNetworkRemoved


class SwarmNetworkStatus(enum.Enum):
    ABSENT = "absent"
    PRESENT = "present"
    REMOVED = "removed"


_N = SwarmNetworkStatus
TRANSITIONS: dict[tuple[SwarmNetworkStatus, type[Event]], tuple[SwarmNetworkStatus, str]] = {
    (_N.ABSENT, SwarmNetworkCreated): (_N.PRESENT, "user"),
    (_N.PRESENT, SwarmPoolsAssigned): (_N.PRESENT, "leader"),
    (_N.PRESENT, AttachmentChanged): (_N.PRESENT, "node or leader"),
    (_N.PRESENT, SwarmNetworkRemoved): (_N.REMOVED, "user or leader"),
}


class SwarmNetworkState(msgspec.Struct, frozen=True, kw_only=True):
    """A network of the swarm.

    Attributes:
        attachments: The attachments of standalone containers, by container id.
        awaits_plugins: Its plugins have not answered yet, so its pools and options are not final.
        error: Why the leader has removed it.
    """

    id: NetworkID
    status: SwarmNetworkStatus = SwarmNetworkStatus.ABSENT
    created_at: int = 0
    settings: NetworkSettings = NetworkSettings(name="", driver="")
    vni: int = 0
    attachments: Mapping[str, ContainerAttachment] = msgspec.field(default_factory=dict, name="guests")
    awaits_plugins: bool = False
    error: str = ""

    @property
    def name(self) -> str:
        return self.settings.name

    @property
    def ingress(self) -> bool:
        return self.settings.ingress

    @property
    def needs_gateway(self) -> bool:
        """Whether containers on this network, which spans nodes, also join the gateway network.

        For a plugin's network, the plugin decides that later.
        """
        return not self.settings.internal and not self.settings.has_plugins

    @property
    def pools(self) -> tuple[Pool, ...]:
        """The address pools from which the swarm's leader allocates addresses on this network.

        There are none if the driver is local to each node, such as `bridge`, or while the network's plugins have not
        answered yet.
        """
        return self.settings.pools if self.vni and not self.awaits_plugins else ()

    @property
    def ipam_plugin(self) -> str:
        """The name of the IPAM plugin that the swarm's leader asks for addresses; "" if it asks none."""
        return self.settings.ipam_driver if self.vni and self.settings.ipam_driver != DEFAULT_IPAM else ""

    @property
    def has_global_plugins(self) -> bool:
        """Whether the leader calls a plugin for this network."""
        return bool(self.ipam_plugin) or self.settings.driver_record.is_plugin


def unique_names(network: SwarmNetworkState | CreateSwarmNetwork) -> tuple[str, ...]:
    """Return the names that a network reserves: its own name, and `vni/4097` if it has that VXLAN id.

    Reserving the VXLAN id (VNI) detects races. Two requests that were planned on the same state choose the same VNI,
    unless a user has specified one. One of them is then refused and planned again, which also prevents them from
    getting the same subnet.
    """
    return (network.settings.name, *([f"vni/{network.vni}"] if network.vni else []))


def evolve(state: SwarmNetworkState, event: SwarmNetworkEvent) -> SwarmNetworkState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0])
    match event:
        case SwarmNetworkCreated():
            state = replace(state, created_at=event.at, settings=event.settings, vni=event.vni)
            return replace(state, awaits_plugins=event.awaits_plugins)
        case SwarmPoolsAssigned():
            settings = replace(
                state.settings,
                pools=event.pools,
                options={**state.settings.options, **event.options},
                secrets=event.secrets or state.settings.secrets,
            )
            return replace(state, settings=settings, awaits_plugins=False)
        case AttachmentChanged():
            merged = {**state.attachments, event.container_id: event.attachment}
            return replace(state, attachments={key: value for key, value in merged.items() if value is not None})
        case SwarmNetworkRemoved():
            return replace(state, awaits_plugins=False, error=event.error)
        case _:
            assert_never(event)


SwarmNetworkCommands = (
    CreateSwarmNetwork | AssignSwarmPools | ReportGuest | AllocateGuest | ReleaseGuest | RemoveSwarmNetwork
)


def decide(state: SwarmNetworkState, command: SwarmNetworkCommands) -> tuple[Event, ...]:
    if isinstance(command, CreateSwarmNetwork):
        awaits = replace(state, settings=command.settings, vni=command.vni).has_global_plugins
        return (SwarmNetworkCreated(at=command.at, settings=command.settings, vni=command.vni, awaits_plugins=awaits),)
    if state.status is not SwarmNetworkStatus.PRESENT:
        raise Rejected(Reason.NOT_FOUND, f"network {state.id} not found")
    if isinstance(command, RemoveSwarmNetwork):
        for container_id, attachment in state.attachments.items():
            if attachment.names and not state.awaits_plugins:
                raise refused("FailedPrecondition", f"network {state.id} is in use by container {container_id}")
        return (SwarmNetworkRemoved(name=state.name, error=command.error),)
    if isinstance(command, AssignSwarmPools):
        return (
            (SwarmPoolsAssigned(pools=command.pools, options=command.options, secrets=command.secrets),)
            if state.awaits_plugins
            else ()
        )
    if not state.settings.attachable:
        message = f"rpc error: code = PermissionDenied desc = network {state.name} not manually attachable"
        raise Rejected(Reason.FORBIDDEN, f"Could not attach to network {state.name}: {message}")
    before = state.attachments.get(command.container_id)
    after = _attachment_after(before, command)
    return () if after == before else (AttachmentChanged(container_id=command.container_id, attachment=after),)


def _attachment_after(
    current: ContainerAttachment | None, command: ReportGuest | AllocateGuest | ReleaseGuest
) -> ContainerAttachment | None:
    if isinstance(command, AllocateGuest):
        return current and replace(current, addresses=command.addresses, error=command.error)
    if current is not None and current.node_id != command.node_id:
        return current
    if isinstance(command, ReleaseGuest):
        return None
    attachment = current or ContainerAttachment(
        node_id=command.node_id, wanted=command.wanted, mac_address=command.mac_address
    )
    return replace(attachment, names=command.names)


DECIDER: Decider[SwarmNetworkState] = Decider(
    name="swarm_network",
    initial=lambda key: SwarmNetworkState(id=NetworkID(key)),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is SwarmNetworkStatus.REMOVED,
    commands=SwarmNetworkCommands.__args__,
    events=SwarmNetworkEvent.__args__,
    endings=(SwarmNetworkRemoved,),
)
