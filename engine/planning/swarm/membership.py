"""Requests of `swarm init` and `swarm join`, and the choice of a node's addresses. Pure.

Source, also of the messages: moby daemon/cluster/listen_addr.go, listen_addr_linux.go.
"""

import contextlib
import enum
import ipaddress
from collections.abc import Iterable, Sequence
from typing import override
from urllib.parse import urlsplit

import msgspec

from engine.aggregates.swarm.membership import AddressRequest as AddressRequest
from engine.aggregates.swarm.membership import NodeAddresses
from engine.aggregates.values.network.interfaces import HostInterface
from engine.aggregates.values.network.subnet import parse_prefix
from engine.aggregates.values.swarm.cluster import (
    DEFAULT_DATA_PATH_PORT,
    DEFAULT_POOLS,
    DEFAULT_SUBNET_SIZE,
    Availability,
    SwarmSpec,
)
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

JOIN_S = 20.0
PORT = 2377
ANY_ADDRESS = "0.0.0.0"  # noqa: S104 - Docker's default, and what users mean by it
SUBNET_SIZE_MAX = 29
DATA_PATH_PORTS = range(1024, 49152)

NO_MANAGER = (
    'This node is not a swarm manager. Use "docker swarm init" or "docker swarm join" to connect this node to swarm and'
    " try again."
)
PREPARING = "This node is not a swarm manager. Manager is being prepared or has trouble connecting to the cluster."
_MUST_LISTEN = (
    "must specify a listening address because the address to advertise is not recognized as a system address, and a"
    " system's IP address to use could not be uniquely identified"
)
_BAD_LISTEN = "listen address must be an IP address or network interface (with optional port number)"
_BAD_ADVERTISE = "advertise address must be a non-zero IP address or network interface (with optional port number)"
_BAD_DATA_PATH = "data path address must be a non-zero IP address or network interface (without a port number)"
_ADDRESS = regexp.compile(r"(?:\[(?P<six>[0-9a-fA-F:.]+)\]|(?P<host>[^:\[\]/]*))(?::(?P<port>[0-9]{1,5}))?")
_NO_ADDRESS = "could not find the system's IP address"
_CHOOSE = "could not choose an IP address to advertise since this system has multiple addresses on"


class SigningRoot(msgspec.Struct, frozen=True, kw_only=True):
    """A root certificate and its key from the user, PEM."""

    certificate: str = ""
    key: str = ""

    @override
    def __repr__(self) -> str:
        return "SigningRoot(***)"


class Rotations(msgspec.Struct, frozen=True, kw_only=True):
    """The join tokens and keys that an update of the swarm replaces by new ones."""

    worker_token: bool = False
    manager_token: bool = False
    unlock_key: bool = False


class LocalState(enum.Enum):
    """The state of a node's membership, as Docker names it."""

    INACTIVE = "inactive"
    PENDING = "pending"
    ACTIVE = "active"
    ERROR = "error"
    LOCKED = "locked"


class SwarmStatus(msgspec.Struct, frozen=True, kw_only=True):
    """This node's membership in a swarm, for `docker info`.

    Attributes:
        manages: Whether it can answer requests about the swarm.
        managers: The addresses of the managers that it knows.
        manager_ids: The managers' node ids by address, once a leader has sent them.
    """

    state: LocalState = LocalState.INACTIVE
    node_id: str = ""
    address: str = ""
    is_manager: bool = False
    manages: bool = False
    error: str = ""
    managers: tuple[str, ...] = ()
    manager_ids: dict[str, str] = {}


class InitSwarm(msgspec.Struct, frozen=True, kw_only=True):
    """A request of `docker swarm init`. Empty `pools`, and 0 as `subnet_size` or `data_path_port`, mean the default."""

    addresses: AddressRequest = AddressRequest()
    spec: SwarmSpec = SwarmSpec()
    signing_root: SigningRoot = SigningRoot()
    availability: Availability = Availability.ACTIVE
    pools: tuple[str, ...] = ()
    subnet_size: int = 0
    data_path_port: int = 0
    force_new_cluster: bool = False


class JoinSwarm(msgspec.Struct, frozen=True, kw_only=True):
    """A request of `docker swarm join`, with one or more managers as `host:port`."""

    addresses: AddressRequest = AddressRequest()
    managers: tuple[str, ...]
    token: str
    availability: Availability = Availability.ACTIVE

    @override
    def __repr__(self) -> str:
        return f"JoinSwarm({self.managers})"


def leaving_manager(reachable: int, unreachable: int) -> str:
    """Return the warning for a manager that is about to leave.

    Args:
        reachable: The number of reachable managers, including this one; 0 if unknown.
        unreachable: The number of the others.
    """
    message = "You are attempting to leave the swarm on a node that is participating as a manager. "
    if (reachable, unreachable) == (1, 0):
        return message + (
            "Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. "
        )
    if not reachable:
        message += "Doing so may lose the consensus of your cluster. "
    elif reachable - 2 <= unreachable:
        message += (
            f"Removing this node leaves {reachable - 1} managers out of {reachable + unreachable}."
            " Without a Raft quorum your swarm will be inaccessible. "
        )
    return message + (
        "The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`."
        " Use `--force` to suppress this message."
    )


def address_pools(request: InitSwarm) -> tuple[tuple[str, ...], int]:
    """Return the pools and the subnet size for the swarm's networks. Raises Rejected."""
    size = request.subnet_size or DEFAULT_SUBNET_SIZE
    if not 0 < size <= (SUBNET_SIZE_MAX if request.pools else ipaddress.IPV4LENGTH):
        raise Rejected(Reason.SYSTEM, f"subnet size is out of range: {size}")
    for pool in request.pools:
        try:
            length = parse_prefix(pool).network.prefixlen
        except ValueError as error:
            raise Rejected(Reason.INVALID, f'invalid JSON: netip.ParsePrefix("{pool}"): {error}') from error
        if size < length:
            message = f'invalid CIDR: "{pool}". Subnet size is too small for pool: {size}'
            raise Rejected(Reason.SYSTEM, message)
    return request.pools or DEFAULT_POOLS, size


def data_path_port(port: int) -> int:
    """Return the port, or the default for 0. Raises Rejected."""
    if port and port not in DATA_PATH_PORTS:
        raise Rejected(Reason.SYSTEM, f"Datapath port number is not in valid range (1024-49151) : {port}")
    return port or DEFAULT_DATA_PATH_PORT


def node_addresses(
    requested: AddressRequest, interfaces: Sequence[HostInterface], *, reached_by: str = ""
) -> NodeAddresses:
    """Return the addresses on which a node listens, and those that other nodes use.

    Args:
        requested: The user's flags.
        interfaces: The host's network interfaces.
        reached_by: A joining node's own address on its connection to the manager; used if the user gave none.

    Raises:
        Rejected: An address is invalid, or the host has several and the user must choose.
    """
    listen_host, listen_port = split_address(requested.listen or ANY_ADDRESS, PORT)
    listen_ip = _resolve(listen_host, interfaces, _BAD_LISTEN, any_address=True)
    advertise_ip, advertise_port = _advertised(requested.advertise, listen_port, interfaces, reached_by)
    data_path = _resolve(requested.data_path, interfaces, _BAD_DATA_PATH) if requested.data_path else ""
    if listen_ip == ANY_ADDRESS and ":" in advertise_ip:
        listen_ip = "::"  # To Go, and so to Docker's users, 0.0.0.0 means both families.
    local = listen_ip
    if ipaddress.ip_address(listen_ip).is_unspecified:
        local = advertise_ip if advertise_ip in _all_addresses(interfaces) else reached_by or _local_address(interfaces)
    return NodeAddresses(
        listen=join_address(listen_ip, listen_port),
        advertise=join_address(advertise_ip, advertise_port),
        local=local,
        data_path=data_path,
        requested=requested,
        has_data_path=data_path in _all_addresses(interfaces),
    )


def has_address(interfaces: Sequence[HostInterface], address: str) -> bool:
    """Return whether a host has an IP address."""
    return address in _all_addresses(interfaces) or ipaddress.ip_address(address).is_loopback


def own_data_address(addresses: NodeAddresses) -> str:
    return addresses.data_path or split_address(addresses.advertise, PORT)[0]


def split_address(text: str, default_port: int) -> tuple[str, int]:
    """Parse `host`, `host:port`, `tcp://host:port` or `[::1]:port`. Raises Rejected INVALID."""
    text = text.removeprefix("tcp://")
    match = _ADDRESS.fullmatch(text)
    if match is None:
        try:
            return str(ipaddress.IPv6Address(text)), default_port
        except ValueError as error:
            raise Rejected(Reason.INVALID, f"could not parse listen address {text}") from error
    number = int(match["port"]) if match["port"] else default_port
    if number > 65535:
        raise Rejected(Reason.INVALID, f"invalid port in address {text}")
    return match["six"] or match["host"] or ANY_ADDRESS, number


def ca_address(url: str) -> tuple[str, int, str]:
    """Return the host, the port and the request target of an external CA. Raises Rejected INVALID."""
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme == "https" and parts.hostname and regexp.fullmatch(r"[!-~]+", url):
            return parts.hostname, parts.port or 443, (parts.path or "/") + (parts.query and f"?{parts.query}")
    raise Rejected(Reason.INVALID, f"the URL of an external CA must be https://host[:port]/path, and not {url!r}")


def is_address(text: str) -> bool:
    """Whether a text that another node has sent has the form `address:port`."""
    try:
        host, _ = split_address(text, PORT)
        ipaddress.ip_address(host)
    except Rejected, ValueError:
        return False
    return regexp.fullmatch(r"[!-~]{1,80}", text) is not None  # the zone of an IPv6 address may be any text


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _advertised(
    requested: str, listen_port: int, interfaces: Sequence[HostInterface], reached_by: str
) -> tuple[str, int]:
    if requested:
        host, port = split_address(requested, listen_port)
        return _resolve(host, interfaces, _BAD_ADVERTISE), port
    return reached_by or _system_address(interfaces), listen_port


def _resolve(text: str, interfaces: Sequence[HostInterface], message: str, *, any_address: bool = False) -> str:
    """Return the only address of an interface (IPv4 before IPv6), or the given address. Raises Rejected."""
    interface = next((candidate for candidate in interfaces if candidate.name == text), None)
    if interface is not None:
        return _only_address(interface, f"interface {text} has")
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        address = None
    if address is None or (address.is_unspecified and not any_address):
        raise Rejected(Reason.INVALID, message)
    return str(address)


def _only_address(interface: HostInterface, subject: str) -> str:
    for version in (4, 6):
        addresses = [address for address in interface.addresses if ipaddress.ip_address(address).version == version]
        if len(addresses) > 1:
            raise Rejected(
                Reason.INVALID, f"{subject} more than one IPv{version} address ({addresses[0]} and {addresses[1]})"
            )
        if addresses:
            return addresses[0]
    raise Rejected(Reason.INVALID, f"{subject} no usable IPv4 or IPv6 address")


def _system_address(interfaces: Sequence[HostInterface]) -> str:
    """Return the host's only address. Raises Rejected.

    Hardware interfaces are preferred. If there are none, as in a container, all interfaces count except those of
    container networks.
    """
    addressed = [interface for interface in interfaces if _usable_addresses(interface)]
    hardware = [interface for interface in addressed if not interface.kind]
    candidates: list[tuple[str, str]] = []
    for interface in hardware or [interface for interface in addressed if not interface.engine_made]:
        usable = _usable_addresses(interface)
        for version in (4, 6):
            addresses = [address for address in usable if ipaddress.ip_address(address).version == version]
            if len(addresses) > 1:
                raise Rejected(
                    Reason.INVALID, f"{_CHOOSE} interface {interface.name} ({addresses[0]} and {addresses[1]})"
                )
            if addresses:
                candidates.append((addresses[0], interface.name))
                break
    if not candidates:
        raise Rejected(Reason.INVALID, _NO_ADDRESS)
    if len(candidates) > 1:
        (first, first_name), (second, second_name) = candidates[:2]
        raise Rejected(
            Reason.INVALID, f"{_CHOOSE} different interfaces ({first} on {first_name} and {second} on {second_name})"
        )
    return candidates[0][0]


def _usable_addresses(interface: HostInterface) -> list[str]:
    addresses = [(entry, ipaddress.ip_address(entry)) for entry in interface.addresses]
    return [text for text, address in addresses if not (address.is_loopback or address.is_link_local)]


def _local_address(interfaces: Sequence[HostInterface]) -> str:
    try:
        return _system_address(interfaces)
    except Rejected as error:
        raise Rejected(Reason.INVALID, _MUST_LISTEN) from error


def _all_addresses(interfaces: Iterable[HostInterface]) -> set[str]:
    return {address for interface in interfaces for address in interface.addresses}
