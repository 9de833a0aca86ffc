"""The ports of EXPOSE. An address or a host port has no effect there, but is accepted."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable

from engine.dockerfile import lint
from engine.dockerfile.lint import Linter
from engine.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.gocompat import regexp
from engine.gocompat.text import quoted

PORT_MAX = 65_535
_LENGTH = len("65535/tcp")


def exposed_ports(
    words: Iterable[str], linter: Linter, ranges: Ranges, spend: Callable[[int, Ranges], None]
) -> tuple[str, ...]:
    """`8000-8002/udp` means three ports. spend: gets their length before they are listed. Raises
    DockerfileSyntaxError."""
    listed: list[str] = []
    for word in words:
        address, host_port, port = _parts(word)
        number, _, protocol = port.partition("/")
        if not number:
            raise DockerfileSyntaxError(f"invalid port: {quoted(word)}: no port specified")
        if protocol.lower() not in ("", "tcp", "udp", "sctp"):
            raise DockerfileSyntaxError(f"invalid port: {quoted(word)}: invalid proto: {protocol}")
        if protocol != protocol.lower():
            linter.report(lint.EXPOSE_PROTO_CASING, ranges, word)
        if address or host_port:
            linter.report(lint.EXPOSE_INVALID_FORMAT, ranges, word)
        _check_address(address)
        first, last = _range(number, "containerPort")
        if host_port:
            host = _range(host_port, "hostPort")
            if last != first and last - first != host[1] - host[0]:
                raise DockerfileSyntaxError(
                    f"invalid ranges specified for container and host Ports: {number} and {host_port}"
                )
        spend((last + 1 - first) * _LENGTH, ranges)
        listed += [f"{one}/{protocol.lower() or 'tcp'}" for one in range(first, last + 1)]
    return tuple(listed)


def _parts(word: str) -> tuple[str, str, str]:
    """Return (address, host's port, container's port)."""
    *rest, port = word.split(":")
    host_port = rest.pop() if rest else ""
    return ":".join(rest), host_port, port


def _check_address(address: str) -> None:
    bare = address[1:-1] if address.startswith("[") and address.endswith("]") else address
    try:
        if address:
            ipaddress.ip_address(bare)
    except ValueError:
        raise DockerfileSyntaxError(f"invalid IP address: {address}") from None


def _range(text: str, what: str) -> tuple[int, int]:
    first, dash, last = text.partition("-")
    numbers = [int(one) if regexp.fullmatch("[0-9]{1,9}", one) else -1 for one in (first, last if dash else first)]
    if not 0 <= numbers[0] <= numbers[1] <= PORT_MAX:
        raise DockerfileSyntaxError(f"invalid {what}: {text}")
    return numbers[0], numbers[1]
