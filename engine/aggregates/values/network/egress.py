"""Allow-lists for outgoing traffic (`--security-opt egress=...`), and the counts of what was tried. Pure.

docs/guides/egress.md describes the syntax.
"""

import enum
import ipaddress
from collections.abc import Iterable, Sequence

import msgspec

from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.security import security_options
from engine.lib.concurrency.caches import cached
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

RECORD, NONE, PUBLIC = "record", "none", "public"
ENTRIES_MAX = 128
TARGETS_MAX = 100
"""The most targets that a run records for each action."""
GRANT_S = 3600
"""How long an address of a name stays allowed after its last look-up or use."""
REFUSED_NAME_LENGTH_MAX = 48
"""Only the end of a refused name is recorded, because a name can carry stolen data."""
METADATA_SERVICES = {
    "ip": ("169.254.0.0/16", "100.100.100.200", "168.63.129.16"),
    "ip6": ("fe80::/10", "fd00:ec2::/32", "fd20:ce::254"),
}
METADATA_SUBNETS = tuple(ipaddress.ip_network(service) for family in METADATA_SERVICES.values() for service in family)
_SUMMARY_MAX = 5
_PORT_MAX = 65535
_NAME_LENGTH_MAX = 253
_ENTRY = regexp.compile(r"(?:\[([0-9a-f.]*:[0-9a-f:./]*)\]|([^:\[\]]+)):(?:\*|([0-9]{1,5})(?:-([0-9]{1,5}))?)")
_NAME = regexp.compile(r"(\*\.)?([a-z0-9_-]{1,63}\.)*[a-z][a-z0-9_-]{0,62}")

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


class Destination(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of a container's allow-list for outgoing traffic, such as `example.com:443` or `10.0.0.0/8:5432`.

    Attributes:
        host: A name in lower case, which may begin with `*.`; or addresses in CIDR notation.
        ports: The first and the last port of the allowed range.
    """

    host: str
    ports: tuple[int, int]

    @property
    def is_name(self) -> bool:
        return "/" not in self.host

    def matches(self, name: str) -> bool:
        """Whether this allow-list entry covers a host name. The name must be in lower case, without a final dot."""
        return self.is_name and (name.endswith(self.host[1:]) if self.host.startswith("*.") else name == self.host)


class EgressPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Where a container may connect to.

    Attributes:
        records: The container may connect to any destination, and its connections are recorded.
        allows_public: The container may also look up any name, and connect to any address of the internet.
        is_revised: The policy has replaced another one, so an open connection may now be forbidden.
    """

    allowed: tuple[Destination, ...] = ()
    records: bool = False
    is_revised: bool = False
    allows_public: bool = False

    @property
    def ports_of_names(self) -> list[tuple[int, int]]:
        """The distinct port ranges of those allow-list entries that have a host name and not an address, sorted."""
        return sorted({destination.ports for destination in self.allowed if destination.is_name})

    def range_numbers(self, name: str) -> set[int]:
        """Return the port ranges that are allowed for a host name, each as its position in `ports_of_names`, from 1.

        For the allow-list `a.org:80,b.org:443`, the name `b.org` gives {2}.
        """
        allowed = {entry.ports for entry in self.allowed if entry.matches(name)}
        return {number for number, ports in enumerate(self.ports_of_names, 1) if ports in allowed}

    def allows_name(self, name: str, port: int) -> bool:
        """Whether an allow-list entry covers this host name and port. With `egress=record`, the answer is always yes.

        The name must be in lower case, without a final dot.
        """
        return self.records or (is_host_name(name) and any(entry.matches(name) for entry in self._entries_for(port)))

    def allows_address(self, address: Address, port: int, *, is_remote: bool, is_named: bool, is_public: bool) -> bool:
        """Whether a connection is allowed, by the same rules as in a container's firewall.

        Args:
            address: Where the connection goes.
            port: The destination port.
            is_remote: Whether the address is a unicast address of another machine.
            is_named: Whether a host name that the list allows has resolved to this address.
            is_public: Whether it belongs to the internet, as seen from this host (public_addresses.py).
        """
        ranges = [ipaddress.ip_network(entry.host) for entry in self._entries_for(port) if not entry.is_name]
        if self.records or ipaddress.ip_network(address) in ranges:
            return True
        if not is_remote or any(address in service for service in METADATA_SUBNETS):
            return False
        return is_named or (is_public and self.allows_public) or any(address in subnet for subnet in ranges)

    def _entries_for(self, port: int) -> list[Destination]:
        return [entry for entry in self.allowed if entry.ports[0] <= port <= entry.ports[1]]


class Action(enum.Enum):
    """The kind of outgoing traffic that an `Attempt` counts.

    Attributes:
        REFUSED: The container tried to reach a destination that its policy does not allow.
        LOOKUP: The container tried to look up a name that is not in its list. Allowed look-ups are not counted.
        REACHED: The container sent to a destination while its traffic was recorded.
    """

    REFUSED = "refused"
    LOOKUP = "lookup"
    REACHED = "reached"


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """Counts one kind of outgoing traffic to one target, between a container's start and its exit.

    An example is 14 refused attempts to reach `example.org:443`.

    Attributes:
        target: `HOST:PORT`, followed by `/udp` for UDP; or the host name of a DNS look-up. Once `TARGETS_MAX` targets
            are recorded for an action, all further ones are counted together under "".
    """

    action: Action
    target: str
    count: int

    @property
    def sentence(self) -> str:
        """This counter in words, such as `tried to reach example.org:443 14 times`."""
        verb = {Action.REFUSED: "tried to reach", Action.LOOKUP: "tried to look up", Action.REACHED: "reached"}
        others = "other names" if self.action is Action.LOOKUP else "other destinations"
        return f"{verb[self.action]} {self.target or others} {'once' if self.count == 1 else f'{self.count} times'}"


def egress_policy(host: HostConfig) -> EgressPolicy | None:
    """Parse a container's `--security-opt egress=...`, which limits or records its outgoing traffic.

    Returns None if the container has no such option. Raises Rejected(INVALID) if the option is malformed.
    """
    lists = tuple(security_options(host, "egress"))
    try:
        return parse_policy(lists) if lists else None
    except ValueError as error:
        raise Rejected(Reason.INVALID, f"invalid --security-opt egress: {error}") from error


def egress_entries(host: HostConfig) -> list[str]:
    """Return the comma-separated entries of a container's `egress` security options, without parsing them.

    The result is empty if the container has no such option.
    """
    return [entry.strip() for text in security_options(host, "egress") for entry in text.split(",")]


def with_egress(host: HostConfig, entries: str) -> HostConfig:
    """Return a copy of a `HostConfig` in which `egress=<entries>` replaces all existing `egress` security options."""
    others = (option for option in host.security_opt or () if not option.startswith(("egress=", "egress:")))
    return msgspec.structs.replace(host, security_opt=(*others, f"egress={entries}"))


@cached(bytes_max=1 << 20)
def parse_policy(lists: tuple[str, ...]) -> EgressPolicy:
    """Parse the values of `egress` options, such as `example.com:443,10.0.0.0/8:*`, into one policy.

    Raises ValueError if they are invalid.
    """
    entries = list(dict.fromkeys(entry.strip().lower() for text in lists for entry in text.split(",")))
    if entries in ([RECORD], [NONE]):
        return EgressPolicy(records=entries == [RECORD])
    if RECORD in entries or NONE in entries:
        raise ValueError(f"{RECORD} and {NONE} cannot be combined with other entries")
    if len(entries) > ENTRIES_MAX:
        raise ValueError(f"a list can have at most {ENTRIES_MAX} entries")
    allowed = tuple(_parse_destination(entry) for entry in entries if entry != PUBLIC)
    return EgressPolicy(allowed=allowed, allows_public=PUBLIC in entries)


def is_host_name(name: str) -> bool:
    """Whether a text is a valid host name in lower case, without a wildcard or a final dot."""
    return len(name) <= _NAME_LENGTH_MAX and "*" not in name and _NAME.fullmatch(name) is not None


def _parse_destination(entry: str) -> Destination:
    match = _ENTRY.fullmatch(entry)
    if match is None:
        raise ValueError(f'"{entry}" is not HOST:PORT, as in example.com:443, 10.0.0.0/8:5432 or [2001:db8::1]:*')
    ipv6, host, first, last = match.groups()
    ports = (int(first), int(last or first)) if first else (1, _PORT_MAX)
    if not 1 <= ports[0] <= ports[1] <= _PORT_MAX:
        raise ValueError(f'"{entry}" has an invalid port')
    name = (host or "").removesuffix(".")
    if len(name) <= _NAME_LENGTH_MAX and _NAME.fullmatch(name):
        return Destination(host=name, ports=ports)
    try:
        address = ipaddress.ip_interface(ipv6 or host)
    except ValueError:
        raise ValueError(f'"{entry}" does not begin with a host name, an IP address or a subnet') from None
    if address.ip != address.network.network_address:
        raise ValueError(f'"{entry}" is ambiguous: write the subnet as {address.network}, or the address without a "/"')
    return Destination(host=str(address.network), ports=ports)


def increases(known: Sequence[Attempt], counted: Iterable[Attempt]) -> tuple[Attempt, ...]:
    """Return those traffic counters of `counted` that are new, or higher than in `known`.

    At most `TARGETS_MAX` targets are tracked for each action. Further targets are added up under the target "".
    """
    before = {(attempt.action, attempt.target): attempt.count for attempt in known}
    room = {action: TARGETS_MAX - sum(key[0] is action and bool(key[1]) for key in before) for action in Action}
    counts: dict[tuple[Action, str], int] = {}
    for attempt in sorted(counted, key=lambda attempt: -attempt.count):
        key = (attempt.action, attempt.target)
        if attempt.target and key not in before and key not in counts:
            room[attempt.action] -= 1
            if room[attempt.action] < 0:
                key = (attempt.action, "")
        counts[key] = counts.get(key, 0) + attempt.count
    return tuple(
        Attempt(action=action, target=target, count=count)
        for (action, target), count in counts.items()
        if count > before.get((action, target), 0)
    )


def merged(known: Sequence[Attempt], increased: Sequence[Attempt]) -> tuple[Attempt, ...]:
    """Return the traffic counters of `known`, updated and extended by those of `increased`.

    A counter replaces the one with the same action and target. The counts are not added.
    """
    return tuple({(attempt.action, attempt.target): attempt for attempt in (*known, *increased)}.values())


def is_news(known: Sequence[Attempt], increased: Sequence[Attempt]) -> bool:
    """Return whether a container's traffic counters have changed enough to be recorded in a new event.

    That is the case if there is a new target, or if the total has at least doubled. Either can happen only a limited
    number of times until the container exits, so it cannot flood the event log.
    """
    after = merged(known, increased)
    total_before, total_after = (sum(attempt.count for attempt in attempts) for attempts in (known, after))
    return len(after) > len(known) or total_after >= 2 * total_before > 0


def learned_list(attempts: Iterable[Attempt]) -> str:
    """Turn a container's recorded traffic into a value for `egress=` that allows the destinations that it reached.

    Targets beyond `TARGETS_MAX` are missing, because they were only counted. The result is "" if it reached none.
    """
    reached = (attempt.target for attempt in attempts if attempt.action is Action.REACHED and attempt.target)
    return ",".join(sorted({target.removesuffix("/udp") for target in reached}))


def summary(attempts: Sequence[Attempt]) -> str:
    """Describe a container's highest counters of outgoing traffic in one line, for a person."""
    rest = len(attempts) - _SUMMARY_MAX
    ordered = sorted(attempts, key=lambda attempt: (not attempt.target, -attempt.count, attempt.target))
    sentences = [attempt.sentence for attempt in ordered[:_SUMMARY_MAX]]
    return ", ".join(sentences) + (f", and {rest} more" if rest > 0 else "")
