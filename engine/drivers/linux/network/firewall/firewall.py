"""The firewall's interface for the rest of the driver: adding and removing networks and published ports.

Owns: the nft context and the nfnetlink socket. Everything here runs on the link thread.

`DisabledFirewall` replaces it with `--iptables=false`: then nothing is masqueraded or isolated, and the engine relays
all published ports, like docker-proxy in moby.
"""

import contextlib
import ipaddress
import socket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.linux.network.firewall import drift, held_ports, link_rules, published_ports, ruleset
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.drivers.linux.network.firewall.published_ports import Publication
from engine.drivers.linux.network.firewall.ruleset import BridgeRules
from engine.drivers.linux.network.netlink import conntrack, transport
from engine.lib.errors import DriverError, ErrorKind


class Firewall(Protocol):
    """The engine's packet filter. Each method is idempotent, and one transaction."""

    def close(self) -> None: ...

    def prepare(self) -> None:
        """Write the static rules."""
        ...

    def add_network(self, rules: BridgeRules) -> None: ...

    def remove_network(self, rules: BridgeRules) -> None: ...

    def remove_bridge(self, bridge: str) -> None:
        """Remove all elements of a bridge whose network is unknown."""
        ...

    def set_forward_policy_drop(self, family: str) -> None:
        """Forward only packets of the engine's networks."""
        ...

    def clear_forward_policy_drop(self) -> None:
        """Undo `set_forward_policy_drop` for all families, also that of an earlier start."""
        ...

    def dropping_families(self) -> list[str]:
        """Return the families for which `set_forward_policy_drop` is in force."""
        ...

    def has_networks(self) -> bool:
        """Whether any engine on this host has a network in the tables."""
        ...

    def delete_tables(self) -> None: ...

    def open_between(self, veth: str, openings: Mapping[str, Iterable[str]]) -> None:
        """Let a bridge port that is not isolated reach exactly `openings`: exposed ports (`80/tcp`) by veth."""
        ...

    def close_between(self, veth: str) -> None: ...

    def linkers(self) -> list[str]:
        """Return the veths for which this engine called `open_between`."""
        ...

    def publish(self, publications: Sequence[Publication]) -> None: ...

    def withdraw(self, publications: Sequence[Publication]) -> None: ...

    def hold(self, ports: Sequence[PublishedPort], duration_s: float) -> None:
        """Drop the refusals of connections to these TCP ports of the host, for a time."""
        ...

    def published(self) -> list[Publication]:
        """Return the published ports, by DNAT or at the containers' own addresses, without those of other engines."""
        ...

    def is_as_written(self, table: tuple[str, str], commands: str) -> bool:
        """Return whether a table has all that some commands write, unchanged.

        Args:
            table: Its family and name. If it is missing or cannot be compared, the result is False.
            commands: The nft commands that create the whole table.
        """
        ...

    def inspect(self, networks: Sequence[BridgeRules], changing: Collection[str]) -> list[Difference]:
        """Return the differences from the state that `networks` require, except for published ports.

        Args:
            networks: The networks that are ready.
            changing: The bridges of networks that are being created or removed. Their elements may exist, but need
                not. Only their names are given, because the settings of a new network may still be refused.
        """
        ...

    def repair(self, difference: Difference, networks: Sequence[BridgeRules], changing: Collection[str]) -> None:
        """Repair a difference. Each of the `changing` bridges keeps the elements that `add_network` has given it."""
        ...


class NftablesFirewall:
    """The tables `ip ishmael` and `ip6 ishmael` of the calling thread's namespace.

    The table `bridge ishmael` is created for the first legacy link, so that other hosts have no hook on their bridges.
    `port_changed` is called after ports were published (True) or withdrawn (False), and `rules_restored` with
    networks that have been without their rules.
    """

    def __init__(
        self,
        policy: ruleset.Policy,
        engine_id: str = "",
        port_changed: Callable[[Sequence[Publication], bool], None] = lambda *_: None,
        rules_restored: Callable[[Sequence[BridgeRules]], None] = lambda _: None,
    ) -> None:
        self._rules_restored = rules_restored
        self._were_tables_missing = False
        self._port_changed = port_changed
        self._engine_id = engine_id
        self._refused: set[str] = set()
        """Ports that a container of another engine uses. The failed request also withdraws them, which must be
        ignored."""
        self._policy = policy
        self._families = policy.families
        self._nft = Nftables()
        self._netfilter: socket.socket = transport.open_socket(transport.NETFILTER)
        self._scratch: drift.Scratch | None = None
        self._expected: tuple[Sequence[BridgeRules], drift.Tables] | None = None
        self._added: dict[str, BridgeRules] = {}
        """The rules that `add_network` has written and `remove_network` has not removed, by bridge."""
        self._policies: dict[str, str] = {}
        """The last known policy of each family's forward chain, for a table that is deleted."""

    def close(self) -> None:
        self._nft.close()
        self._netfilter.close()
        if self._scratch is not None:
            self._scratch.close()
            self._scratch = None

    def _open_scratch(self) -> drift.Scratch:
        if self._scratch is None:
            self._scratch = drift.Scratch()
        return self._scratch

    def is_as_written(self, table: tuple[str, str], commands: str) -> bool:
        try:
            return self._open_scratch().definitions(table, commands) <= self._nft.definitions(*table)
        except DriverError, OSError:
            return False

    def prepare(self) -> None:
        with contextlib.suppress(DriverError, OSError):  # It is opened early; see `Nftables`. Its users report errors.
            self._open_scratch()
        self._were_tables_missing |= not self._has_tables()
        self._nft.apply(self._base())

    def _has_tables(self) -> bool:
        tables = self._nft.tables()
        return all((family, ruleset.TABLE) in tables for family in self._families)

    def _base(self) -> str:
        """Return the static rules, with the policies that the forward chains have, or had before they were deleted."""
        self._read_policies()
        policies = (ruleset.forward_policy(family, policy) for family, policy in self._policies.items())
        return ruleset.base(self._policy) + "".join(policies)

    def _read_policies(self) -> None:
        for chain in (item["chain"] for item in self._nft.listing("list chains") if "chain" in item):
            if (chain["table"], chain["name"]) == (ruleset.TABLE, "forward") and chain["family"] in self._families:
                self._policies[chain["family"]] = chain.get("policy", "accept")

    def _restore_and_retry(self, change: Callable[[], None]) -> None:
        """Make a change even if another program has just deleted the tables. Their repair restores the elements."""
        try:
            change()
        except transport.NetlinkError, DriverError:
            if self._has_tables():
                raise
            self.prepare()
            change()

    def add_network(self, rules: BridgeRules) -> None:
        elements = ruleset.network_elements("add", self._marked([rules])[0], self._families)
        self._restore_and_retry(partial(self._nft.apply, elements))
        self._added[rules.bridge] = rules
        if self._were_tables_missing:
            self._rules_restored([rules])

    def _marked(self, networks: Sequence[BridgeRules]) -> list[BridgeRules]:
        return [replace(rules, engine_id=self._engine_id) for rules in networks]

    def remove_network(self, rules: BridgeRules) -> None:
        # Adding an element first avoids an error for a missing one; both are one transaction.
        add = ruleset.network_elements("add", rules, self._families)
        delete = ruleset.network_elements("delete", rules, self._families)
        self._restore_and_retry(partial(self._nft.apply, add + delete))
        self._added.pop(rules.bridge, None)

    def remove_bridge(self, bridge: str) -> None:
        subnets = [_cidr(element["concat"][0]) for element in self._elements("home") if element["concat"][1] == bridge]
        both = frozenset({4, 6})
        sources = [(_cidr(key), str(value)) for key, value in self._elements("sources") if _cidr(key) in subnets]
        for subnet, source in sources:
            version = 6 if ":" in subnet else 4
            self.remove_network(BridgeRules(bridge=bridge, subnets=(subnet,), sources={version: source}))
        trusted = {element["concat"][0] for element in self._elements("trusted") if element["concat"][1] == bridge}
        self.remove_network(
            BridgeRules(bridge=bridge, subnets=tuple(subnets), unprotected=both, trusted=tuple(trusted))
        )
        self.remove_network(BridgeRules(bridge=bridge, subnets=(), routed=both))
        self.remove_network(BridgeRules(bridge=bridge, subnets=(), internal=True))

    def _elements(self, name: str) -> list[Any]:
        """Return the elements of one of the engine's sets or maps, in both families."""
        kind = "map" if name == "sources" else "set"
        return [
            element
            for family in self._families
            for item in self._nft.listing(f"list {kind} {family} {ruleset.TABLE} {name}")
            for element in item.get(kind, {}).get("elem", ())
        ]

    def set_forward_policy_drop(self, family: str) -> None:
        if family in self._families:
            self._nft.apply(ruleset.forward_policy(family, "drop"))
            self._policies[family] = "drop"

    def clear_forward_policy_drop(self) -> None:
        for family in self.dropping_families():
            self._nft.apply(ruleset.forward_policy(family, "accept"))
            self._policies[family] = "accept"

    def dropping_families(self) -> list[str]:
        self._read_policies()
        return [family for family, policy in self._policies.items() if policy == "drop"]

    def has_networks(self) -> bool:
        return bool(self._elements("bridges"))

    def delete_tables(self) -> None:
        for family, name in self._nft.tables():
            if name in (ruleset.TABLE, held_ports.TABLE):
                self._nft.apply(f"delete table {family} {name}")

    def open_between(self, veth: str, openings: Mapping[str, Iterable[str]]) -> None:
        self._nft.apply(link_rules.opened(veth, openings, self._engine_id))

    def close_between(self, veth: str) -> None:
        if self._has_linkers():
            self._nft.apply(link_rules.closed(veth))

    def linkers(self) -> list[str]:
        if not self._has_linkers():
            return []
        listed = self._nft.listing(f"list table bridge {ruleset.TABLE}")
        if not any(item.get("rule", {}).get("chain") == "forward" for item in listed):
            return []  # A flush of the table leaves its sets, which then have no effect.
        owners = [drift.commented(element) for item in listed for element in item.get("set", {}).get("elem", ())]
        return [veth for veth, engine_id in owners if engine_id == self._engine_id]

    def _has_linkers(self) -> bool:
        return ("bridge", ruleset.TABLE) in self._nft.tables()

    def publish(self, publications: Sequence[Publication]) -> None:
        assert_free = partial(self._assert_free, publications)
        self._restore_and_retry(
            partial(published_ports.publish, self._netfilter, publications, before_replacing=assert_free)
        )
        conntrack.forget_udp(self._netfilter, [publication.port for publication in publications])
        self._port_changed(publications, True)

    def withdraw(self, publications: Sequence[Publication]) -> None:
        refused = {publication.key for publication in publications} & self._refused
        self._refused -= refused
        published_ports.withdraw(
            self._netfilter, [publication for publication in publications if publication.key not in refused]
        )
        conntrack.forget_udp(self._netfilter, [publication.port for publication in publications])
        self._port_changed(publications, False)

    def hold(self, ports: Sequence[PublishedPort], duration_s: float) -> None:
        if commands := held_ports.held(ports, duration_s, self._families):
            self._nft.apply(commands)

    def _assert_free(self, publications: Sequence[Publication]) -> None:
        """Raise DriverError for a port that a container of another engine uses, even if that engine does not run."""
        keys = {publication.key for publication in publications}
        own_publications = frozenset(self.published())
        for publication in self._all_published():
            if publication.key in keys and publication not in own_publications:
                self._refused.add(publication.key)
                message = f"Bind for {publication.key.rpartition('/')[0]} failed: port is already allocated"
                raise DriverError("publish", message, kind=ErrorKind.CONFLICT)

    def published(self) -> list[Publication]:
        publications = self._all_published()
        foreign_subnets = self._subnets_of_others() if publications else []
        return [publication for publication in publications if not _is_within(publication.address, foreign_subnets)]

    def _all_published(self) -> list[Publication]:
        versions = (4, 6) if "ip6" in self._families else (4,)
        return [
            publication for version in versions for publication in published_ports.published(self._netfilter, version)
        ]

    def _subnets_of_others(self) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
        """Return the subnets of bridges with another engine's mark."""
        subnets = []
        for family in self._families:
            try:
                marked, homes = (self._elements_of(family, name) for name in ("owners", "home"))
            except DriverError:
                continue  # Another program has deleted the table.
            owners = dict(map(drift.commented, marked))
            for element in homes:
                subnet, bridge = element["concat"]
                if drift.is_foreign(bridge, owners.get(bridge, self._engine_id), self._engine_id):
                    subnets.append(ipaddress.ip_network(_cidr(subnet)))
        return subnets

    def _elements_of(self, family: str, name: str) -> list[Any]:
        listed = self._nft.listing(f"list set {family} {ruleset.TABLE} {name}")
        return [element for item in listed for element in item.get("set", {}).get("elem", ())]

    def inspect(self, networks: Sequence[BridgeRules], changing: Collection[str]) -> list[Difference]:
        self._read_policies()
        required = self._expected_tables(networks)
        bridges = frozenset(rules.bridge for rules in networks).union(changing)
        actual = drift.without_others(drift.read(self._nft, self._families), self._engine_id, bridges)
        return drift.compare(actual, required, changing)

    def _expected_tables(self, networks: Sequence[BridgeRules]) -> drift.Tables:
        # Cached until the networks change, because checks are repeated.
        if self._expected is None or self._expected[0] != networks:
            self._expected = (networks, self._open_scratch().expected(self._policy, self._marked(networks)))
        return self._expected[1]

    def repair(self, difference: Difference, networks: Sequence[BridgeRules], changing: Collection[str]) -> None:
        networks = [*networks, *(self._added[bridge] for bridge in changing if bridge in self._added)]
        drift.repair(self._nft, self._base(), self._policy, self._marked(networks), difference)
        if difference.deviation is Deviation.MISSING:
            self._rules_restored(networks)


class DisabledFirewall:
    """No rules at all."""

    def close(self) -> None: ...

    def prepare(self) -> None: ...

    def add_network(self, rules: BridgeRules) -> None: ...

    def remove_network(self, rules: BridgeRules) -> None: ...

    def remove_bridge(self, bridge: str) -> None: ...

    def set_forward_policy_drop(self, family: str) -> None: ...

    def clear_forward_policy_drop(self) -> None: ...

    def dropping_families(self) -> list[str]:
        return []

    def has_networks(self) -> bool:
        return False

    def delete_tables(self) -> None: ...

    def open_between(self, veth: str, openings: Mapping[str, Iterable[str]]) -> None: ...

    def close_between(self, veth: str) -> None: ...

    def linkers(self) -> list[str]:
        return []

    def publish(self, publications: Sequence[Publication]) -> None: ...

    def withdraw(self, publications: Sequence[Publication]) -> None: ...

    def hold(self, ports: Sequence[PublishedPort], duration_s: float) -> None:
        raise DriverError("hold", "ports cannot be held without firewall rules", kind=ErrorKind.UNAVAILABLE)

    def published(self) -> list[Publication]:
        return []

    def is_as_written(self, table: tuple[str, str], commands: str) -> bool:
        return False

    def inspect(self, networks: Sequence[BridgeRules], changing: Collection[str]) -> list[Difference]:
        return []

    def repair(self, difference: Difference, networks: Sequence[BridgeRules], changing: Collection[str]) -> None: ...


def _is_within(address: str, subnets: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]) -> bool:
    return any(ipaddress.ip_address(address) in subnet for subnet in subnets)


def _cidr(listed: object) -> str:
    """Return a subnet from libnftables' format: `{"prefix": {"addr": ..., "len": ...}}`, or a single address."""
    if isinstance(listed, dict):
        prefix = listed["prefix"]
        return f"{prefix['addr']}/{prefix['len']}"
    return str(listed)
