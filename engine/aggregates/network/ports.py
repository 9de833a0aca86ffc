"""Records which container has reserved which published port of the host.

All reservations are in one event stream, so two containers cannot get the same port on the same address. A container
holds its ports from the request to start it until it exits. This aggregate does not know whether another process of the
host listens on a port: the network driver finds out when it binds.
"""

import ipaddress
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.endpoints import PortRequest, PublishedPort
from engine.lib.errors import Reason, ResourceUnavailableError

STREAM_KEY = "host"


class PortCommand(Command, frozen=True, kw_only=True):
    container_id: ContainerID

    @property
    @override
    def key(self) -> str:
        return STREAM_KEY


class ReservePorts(PortCommand, frozen=True, kw_only=True):
    """Reserve all requested ports, or none.

    Attributes:
        ephemeral_first: The start of the kernel's range for automatic ports.
        ephemeral_last: The last port of that range, inclusive.
        avoid: Ports that other processes are known to use.
    """

    requests: tuple[PortRequest, ...]
    ephemeral_first: int = 32768
    ephemeral_last: int = 60999
    avoid: frozenset[int] = frozenset()


class ReleasePorts(PortCommand, frozen=True, kw_only=True):
    """Release all ports of the container; does nothing if it has none."""


class PortsReserved(Event, frozen=True, kw_only=True):
    """A container has got its host ports.

    Attributes:
        last_automatic: The last of them that the engine has chosen itself; 0 if there is none.
    """

    NAME: ClassVar[str] = "ports.reserved"
    container_id: ContainerID
    ports: tuple[PublishedPort, ...]
    last_automatic: int = 0


class PortsReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "ports.released"
    container_id: ContainerID


class PortState(msgspec.Struct, frozen=True, kw_only=True):
    """The published ports of the host.

    Attributes:
        held: The reserved ports, by container.
        cursor: The last automatic port. The next search starts after it, so that a released port is not reused at once.
    """

    held: Mapping[ContainerID, tuple[PublishedPort, ...]] = {}
    cursor: int = 0


def evolve(state: PortState, event: PortsReserved | PortsReleased) -> PortState:
    match event:
        case PortsReserved():
            reservations = {**state.held, event.container_id: event.ports}
            return PortState(held=reservations, cursor=event.last_automatic or state.cursor)
        case PortsReleased():
            reservations = {owner: ports for owner, ports in state.held.items() if owner != event.container_id}
            return PortState(held=reservations, cursor=state.cursor)
        case _:
            assert_never(event)


def decide(state: PortState, command: ReservePorts | ReleasePorts) -> tuple[Event, ...]:
    match command:
        case ReservePorts():
            if not command.requests or command.container_id in state.held:
                return ()
            return (_reserve(state, command),)
        case ReleasePorts():
            has_ports = command.container_id in state.held
            return (PortsReleased(container_id=command.container_id),) if has_ports else ()
        case _:
            assert_never(command)


def _reserve(state: PortState, command: ReservePorts) -> PortsReserved:
    addresses_by_port: dict[tuple[str, int], frozenset[str]] = {}
    for ports in state.held.values():
        for port in (port for port in ports if port.host_port):
            slot = (port.protocol, port.host_port)
            addresses_by_port[slot] = addresses_by_port.get(slot, frozenset()) | {port.host_ip}
    groups = _groups(command.requests)
    numbers = [0] * len(groups)
    last_automatic = 0
    for index, group in sorted(enumerate(groups), key=lambda entry: _freedom_of_choice(entry[1][0])):
        first = group[0]
        if first.routed:
            continue
        for number in _candidates(first, command, last_automatic or state.cursor):
            holders = addresses_by_port.get((first.protocol, number), frozenset())
            if all(is_free(holders, request.host_ip) for request in group):
                break
        else:
            raise ResourceUnavailableError(Reason.SYSTEM, _conflict_message(first))
        addresses_by_port[(first.protocol, number)] = holders | {request.host_ip for request in group}
        if first.first_port == 0:
            last_automatic = number
        numbers[index] = number
    published = tuple(
        _published(request, number) for group, number in zip(groups, numbers, strict=True) for request in group
    )
    return PortsReserved(container_id=command.container_id, ports=published, last_automatic=last_automatic)


def _freedom_of_choice(request: PortRequest) -> tuple[bool, int]:
    """Sort key: requests with the least choice come first, so that the others cannot take their ports."""
    return not request.first_port, request.last_port - request.first_port


def _published(request: PortRequest, number: int) -> PublishedPort:
    return PublishedPort(
        host_ip=request.host_ip, host_port=number, container_port=request.container_port, protocol=request.protocol
    )


def _groups(requests: tuple[PortRequest, ...]) -> list[tuple[PortRequest, ...]]:
    """Return requests that must get the same number: 0.0.0.0 and :: of one dual-stack publication, as in moby."""
    groups: list[tuple[PortRequest, ...]] = []
    for request in requests:
        if groups and groups[-1] == (replace(request, host_ip="0.0.0.0"),) and request.host_ip == "::":  # noqa: S104 - compared
            groups[-1] = (*groups[-1], request)
        else:
            groups.append((request,))
    return groups


def _candidates(request: PortRequest, command: ReservePorts, cursor: int) -> Iterator[int]:
    if request.first_port:
        requested = range(request.first_port, request.last_port + 1)
        return chain(
            (port for port in requested if port not in command.avoid),
            (port for port in requested if port in command.avoid),
        )
    first = command.ephemeral_first
    last = command.ephemeral_last
    start = cursor + 1 if first <= cursor < last else first
    return (number for number in chain(range(start, last + 1), range(first, start)) if number not in command.avoid)


def is_free(holders: frozenset[str], host_ip: str) -> bool:
    """Return whether a port can be bound on `host_ip`, given the addresses (`holders`) on which it is already bound.

    A wildcard address, `0.0.0.0` or `::`, conflicts with every address of the same IP version.
    """
    family = ipaddress.ip_address(host_ip).version
    for holder in holders:
        if ipaddress.ip_address(holder).version != family:
            continue
        if holder == host_ip or _is_any(holder) or _is_any(host_ip):
            return False
    return True


def _is_any(address: str) -> bool:
    return address in ("0.0.0.0", "::")  # noqa: S104 - compared, not bound


def _conflict_message(request: PortRequest) -> str:
    if request.first_port == 0:
        return "all ports are allocated"
    host = f"[{request.host_ip}]" if ":" in request.host_ip else request.host_ip
    message = f"Bind for {host}:{request.first_port} failed: port is already allocated"
    return f"failed to set up container networking: {message}"


DECIDER: Decider[PortState] = Decider(
    name="ports",
    initial=lambda key: PortState(),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: False,
    commands=(ReservePorts, ReleasePorts),
    events=(PortsReserved, PortsReleased),
)
