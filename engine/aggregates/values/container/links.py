"""Legacy links between containers: their syntax, and the environment variables that they set.

Does not know which container a name refers to, or whether it runs.
Source: moby opts.ParseLink, daemon/links/links.go.
"""

import posixpath
from collections.abc import Iterable, Sequence

import msgspec

from engine.aggregates.values.ids import ContainerID
from engine.lib.errors import Reason, Rejected

_LEFT_OUT = ("HOME", "PATH")
"""Variables of the linked container that are not passed on, because every image has them."""


class Link(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A legacy link (`--link`) to another container. It is stored with the container that has the option.

    `container_id` identifies the other container, and `name` is the name that it had when the link was created.
    """

    container_id: ContainerID
    name: str
    alias: str


def parse_link(text: str) -> tuple[str, str]:
    """Parse a value of `--link` into the other container's name and its alias.

    The value is `container:alias`, or `container` alone, which is then also the alias. The form that `docker inspect`
    shows, `/container:/web/alias`, is accepted too.

    Raises:
        Rejected: INVALID for any other text.
    """
    parts = text.split(":")
    if not text:
        raise Rejected(Reason.INVALID, "empty string specified for links")
    if len(parts) > 2 or not all(parts):
        raise Rejected(Reason.INVALID, f"bad format for links: {text}")
    if len(parts) == 1:
        return text, text
    name, alias = parts
    if name.startswith("/"):
        return name[1:], posixpath.basename(alias)
    return name, alias.strip("/") or alias


def variables(link_name: str, address: str, env: Iterable[str], exposed: Iterable[str]) -> tuple[str, ...]:
    """Return the environment variables that a container gets from one `--link`, such as `DB_PORT_5432_TCP`.

    They include values from the linked container's environment, so they may be secret.

    Args:
        link_name: The link's name, such as `/web/db`.
        address: The IP address of the linked container.
        env: The linked container's environment.
        exposed: The linked container's ports, such as `80/tcp`.
    """
    prefix = posixpath.basename(link_name).upper().replace("-", "_")
    ports = sorted((_port(spec) for spec in exposed), key=lambda port: (port[1] != "tcp", port[1], port[0]))
    result = [f"{prefix}_PORT={ports[0][1]}://{address}:{ports[0][0]}"] if ports else []
    for number, protocol in ports:
        name = f"{prefix}_PORT_{number}_{protocol.upper()}"
        result.append(f"{name}={protocol}://{address}:{number}")
        result += [f"{name}_ADDR={address}", f"{name}_PORT={number}", f"{name}_PROTO={protocol}"]
    for first, last, protocol in _ranges(ports):
        name = f"{prefix}_PORT_{first}_{protocol.upper()}"
        result += [f"{name}_START={protocol}://{address}:{first}", f"{name}_PORT_START={first}"]
        result += [f"{name}_END={protocol}://{address}:{last}", f"{name}_PORT_END={last}"]
    result.append(f"{prefix}_NAME={link_name}")
    for variable in env:
        name, separator, value = variable.partition("=")
        if separator and name not in _LEFT_OUT:
            result.append(f"{prefix}_ENV_{name}={value}")
    return tuple(result)


def _port(spec: str) -> tuple[int, str]:
    number, _, protocol = spec.partition("/")
    return int(number), protocol or "tcp"


def _ranges(ports: Sequence[tuple[int, str]]) -> list[tuple[int, int, str]]:
    """Return (first, last, protocol) of each run of at least two consecutive ports."""
    ranges: list[tuple[int, int, str]] = []
    for number, protocol in ports:
        if ranges and ranges[-1][1:] == (number - 1, protocol):
            ranges[-1] = (ranges[-1][0], number, protocol)
        else:
            ranges.append((number, number, protocol))
    return [span for span in ranges if span[1] > span[0]]
