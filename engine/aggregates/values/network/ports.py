"""Parsers for port specifications: `80/tcp`, `8000-8010`, ExposedPorts, PortBindings.

Owns: the grammar with its errors in moby's words, and the port requests that follow from `-p` and `-P`.
Does not know: which ports are free (aggregates/network/ports.py) and how a port is published (the network driver).
Source: moby api/types/network/port.go, daemon/container.go (validation), daemon/container_operations.go (requests).
"""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import override

import msgspec

from engine.aggregates.values.container.config import PortBinding
from engine.aggregates.values.network.endpoints import PortRequest
from engine.lib.errors import Reason, Rejected

PROTOCOLS = ("tcp", "udp", "sctp")
ANY_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - what an empty HostIp means
_PORT_MAX = 65535
IMAGE_RANGE_PORTS_MAX = 65_536
"""The most ports that an image may expose by ranges.

Builders and clients expand ranges into single ports, so only handwritten configurations contain ranges.
"""


class PortRange(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """A range of ports with its protocol, such as `8000-8010/tcp`.

    `first` is at most `last`, and they are equal for a single port. As a host port, 0 means any free port.
    """

    first: int
    last: int
    protocol: str = "tcp"

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.first, self.last + 1))

    @override
    def __str__(self) -> str:
        numbers = str(self.first) if self.first == self.last else f"{self.first}-{self.last}"
        return f"{numbers}/{self.protocol}"


def parse_port(text: str) -> PortRange:
    """Parse one port: `80`, `80/udp`. The protocol is not case-sensitive; tcp by default. Raises Rejected(INVALID)."""
    number, _, protocol = text.partition("/")
    port = _number(number, f"invalid port '{number}'")
    return PortRange(first=port, last=port, protocol=_protocol(protocol, text))


def parse_port_range(text: str) -> PortRange:
    """Parse one port or a range: `8000-8010/tcp`. Raises Rejected(INVALID)."""
    if not text:
        raise Rejected(Reason.INVALID, "invalid port range: value is empty")
    numbers, _, protocol = text.partition("/")
    start, dash, end = numbers.partition("-")
    first = _number(start, f"invalid start port '{start}'")
    last = _number(end, f"invalid end port '{end}'") if dash else first
    if last < first:
        raise Rejected(Reason.INVALID, f"invalid port range: {text}")
    return PortRange(first=first, last=last, protocol=_protocol(protocol, text))


def _number(text: str, prefix: str) -> int:
    if not text:
        raise Rejected(Reason.INVALID, f"{prefix}: value is empty")
    if not (text.isascii() and text.isdecimal()):
        raise Rejected(Reason.INVALID, f"{prefix}: invalid syntax")
    if len(text.lstrip("0")) > 5 or int(text) > _PORT_MAX:
        raise Rejected(Reason.INVALID, f"{prefix}: value out of range")
    return int(text)


def _protocol(text: str, spec: str) -> str:
    protocol = text.lower() or "tcp"
    if protocol not in PROTOCOLS:
        raise Rejected(Reason.INVALID, f'invalid port specification: "{spec}"')
    return protocol


def exposed_ports(exposed: Iterable[str]) -> tuple[str, ...]:
    """Normalise ExposedPorts: ranges expanded, sorted by number: `("80/tcp", "8000/udp", ...)`."""
    ports: list[tuple[int, str]] = []
    next_new = dict.fromkeys(PROTOCOLS, 0)  # Ranges may overlap, so each is counted out only beyond the earlier ones.
    for first, last, protocol in sorted(map(msgspec.structs.astuple, map(parse_port_range, exposed))):
        ports += ((number, protocol) for number in range(max(first, next_new[protocol]), last + 1))
        next_new[protocol] = max(next_new[protocol], last + 1)
    return tuple(f"{number}/{protocol}" for number, protocol in sorted(ports))


def normalized_bindings(
    bindings: Mapping[str, Sequence[PortBinding] | None],
) -> dict[str, tuple[PortBinding, ...] | None]:
    """Return PortBindings with keys in their full form: `80` becomes `80/tcp`. Raises Rejected(INVALID)."""
    normalized: dict[str, tuple[PortBinding, ...] | None] = {}
    for text, hosts in bindings.items():
        key = str(parse_port_range(text))
        earlier = normalized.get(key)
        normalized[key] = earlier if hosts is None else (*(earlier or ()), *hosts)
    return normalized


def check_image_ranges(exposed: Iterable[str]) -> None:
    """Check that the port ranges which an image exposes, such as `8000-8010/tcp`, are not too large in total.

    The limit exists because a container gets a separate entry for every port of a range.

    Raises:
        Rejected: A range is invalid, or there are too many ports in them.
    """
    ranges = (parse_port_range(text) for text in exposed if "-" in text)
    if sum(ports.last - ports.first + 1 for ports in ranges) > IMAGE_RANGE_PORTS_MAX:
        raise Rejected(Reason.INVALID, f"the image exposes ranges of more than {IMAGE_RANGE_PORTS_MAX} ports")


def validate_port_bindings(bindings: Mapping[str, Sequence[PortBinding] | None]) -> None:
    """Check PortBindings as `create` does. Raises Rejected(INVALID)."""
    for text, hosts in bindings.items():
        try:
            port = parse_port(text)
        except Rejected as error:  # moby parses the keys while it decodes the body
            raise Rejected(Reason.INVALID, f"invalid JSON: {error.message}") from None
        if port.first == 0:
            raise Rejected(Reason.INVALID, f'invalid port specification: "{text}"')
        for host in hosts or ():
            _validate_binding(host)


def _validate_binding(host: PortBinding) -> None:
    if host.host_port:
        try:
            parse_port_range(host.host_port)
        except Rejected:
            raise Rejected(Reason.INVALID, f'invalid port specification: "{host.host_port}"') from None
    if host.host_ip:
        try:
            ipaddress.ip_address(host.host_ip.strip("[]"))
        except ValueError:
            raise Rejected(Reason.INVALID, f'invalid IP address in port mapping: "{host.host_ip}"') from None


def port_requests(
    exposed: Iterable[str],
    bindings: Mapping[str, Sequence[PortBinding] | None],
    publish_all: bool = False,
    *,
    default_addresses: Sequence[str] = ANY_ADDRESSES,
) -> tuple[PortRequest, ...]:
    """Turn a container's `-p` and `-P` options into requests for host ports, sorted by container port.

    Args:
        exposed: `ExposedPorts`.
        bindings: `HostConfig.PortBindings`.
        publish_all: Each exposed port without a binding gets an ephemeral port (`-P`).
        default_addresses: The addresses for an empty `HostIp`. Two of them make two requests for the same host port.

    Raises:
        Rejected: INVALID for a malformed binding.
    """
    validate_port_bindings(bindings)
    bindings_by_port: dict[PortRange, list[PortBinding]] = {}
    for text, hosts in bindings.items():
        bindings_by_port.setdefault(parse_port(text), []).extend(hosts or ())
    if publish_all:
        for text in (*exposed_ports(exposed), *bindings):
            port_bindings = bindings_by_port.setdefault(parse_port(text), [])
            if not port_bindings:
                port_bindings.append(PortBinding())
    return tuple(
        request
        for port in sorted(bindings_by_port)
        for host in bindings_by_port[port]
        for request in _requests(port, host, default_addresses)
    )


def _requests(port: PortRange, host: PortBinding, default_addresses: Sequence[str]) -> list[PortRequest]:
    numbers = parse_port_range(host.host_port) if host.host_port else PortRange(first=0, last=0)
    if host.host_ip:
        addresses: Sequence[str] = (str(ipaddress.ip_address(host.host_ip.strip("[]"))),)
    else:
        addresses = default_addresses
    return [
        PortRequest(
            host_ip=address,
            first_port=numbers.first,
            last_port=numbers.last,
            container_port=port.first,
            protocol=port.protocol,
        )
        for address in addresses
    ]
