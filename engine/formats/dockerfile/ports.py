"""The ports of EXPOSE. An address or a host port has no effect there, but is accepted."""

import ipaddress
from collections.abc import Iterable

from engine.formats.dockerfile.syntax import lint
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.formats.dockerfile.syntax.lint import Linter
from engine.lib.gocompat import regexp
from engine.lib.gocompat.text import quoted

PORT_MAX = 65_535


def exposed_ports(specs: Iterable[str], linter: Linter, ranges: Ranges) -> tuple[str, ...]:
    """Return each port with its protocol; `8000-8002/udp` means three ports.

    Args:
        specs: The arguments of EXPOSE, with variables replaced.
        linter: Gets the warnings.
        ranges: The instruction's lines.

    Raises:
        DockerfileSyntaxError: A port is malformed.
    """
    ports: list[str] = []
    for spec in specs:
        address, host_port, port = _split_spec(spec)
        number, _, protocol = port.partition("/")
        if not number:
            raise DockerfileSyntaxError(f"invalid port: {quoted(spec)}: no port specified")
        if protocol.lower() not in ("", "tcp", "udp", "sctp"):
            raise DockerfileSyntaxError(f"invalid port: {quoted(spec)}: invalid proto: {protocol}")
        if protocol != protocol.lower():
            linter.report(lint.EXPOSE_PROTO_CASING, ranges, spec)
        if address or host_port:
            linter.report(lint.EXPOSE_INVALID_FORMAT, ranges, spec)
        _check_address(address)
        first, last = _range(number, "containerPort")
        if host_port:
            host = _range(host_port, "hostPort")
            if last != first and last - first != host[1] - host[0]:
                raise DockerfileSyntaxError(
                    f"invalid ranges specified for container and host Ports: {number} and {host_port}"
                )
        ports += [f"{port_number}/{protocol.lower() or 'tcp'}" for port_number in range(first, last + 1)]
    return tuple(ports)


def _split_spec(spec: str) -> tuple[str, str, str]:
    """Return (address, host's port, container's port)."""
    *rest, port = spec.split(":")
    host_port = rest.pop() if rest else ""
    return ":".join(rest), host_port, port


def _check_address(address: str) -> None:
    bare = address[1:-1] if address.startswith("[") and address.endswith("]") else address
    try:
        if address:
            ipaddress.ip_address(bare)
    except ValueError:
        raise DockerfileSyntaxError(f"invalid IP address: {address}") from None


def _range(text: str, field: str) -> tuple[int, int]:
    first, dash, last = text.partition("-")
    numbers = [
        int(bound) if regexp.fullmatch("[0-9]{1,9}", bound) else -1 for bound in (first, last if dash else first)
    ]
    if not 0 <= numbers[0] <= numbers[1] <= PORT_MAX:
        raise DockerfileSyntaxError(f"invalid {field}: {text}")
    return numbers[0], numbers[1]
