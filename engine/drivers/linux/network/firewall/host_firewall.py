"""Makes the host's other firewalls leave the packets of containers to the engine's own rules.

Owns: the engine's rules in iptables, its zone in firewalld, the report of chains that it cannot open, and the list of
the ports that ufw or firewalld opens. Everything here may wait for another program, so it runs on a thread of its own,
and never on the one that starts containers.
"""

import contextlib
import json
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.network.host_filter import InputRules
from engine.drivers.linux.network.firewall import firewalld, foreign_chains, iptables, ufw
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.drivers.linux.network.firewall.ruleset import BRIDGE_GROUP, MESH_LINK, TABLE, USER_CHAIN, BridgeRules
from engine.drivers.linux.network.route_table import RouteTable
from engine.lib import shell
from engine.lib.errors import DriverError

logger = logging.getLogger("ishmael.firewall")

IPTABLES_CHAIN, ZONE_MEMBER, FOREIGN_CHAIN = "iptables chain", "firewalld interface", "host firewall chain"
KINDS = (IPTABLES_CHAIN, ZONE_MEMBER, FOREIGN_CHAIN)
_IPTABLES_TABLE = "filter"


class HostFirewall:
    """The firewalls of the calling thread's namespace.

    Args:
        families: The address families for which the engine has rules. Without any, nothing is read or changed.
    """

    def __init__(self, families: Sequence[str]) -> None:
        self._families = families
        self.needs_polling = False
        """Whether there are rules whose changes netlink does not report."""
        self.input_rules: InputRules | None = None
        """The list of ufw or firewalld when it was last read, which `inspect` does. Any thread may read it."""

    @cached_property
    def _nft(self) -> Nftables:
        return Nftables()

    def close(self) -> None:
        if "_nft" in vars(self):
            self._nft.close()

    def prepare(self) -> None:
        """Write the rules in iptables. A failure is left to `inspect`, because most hosts work without them."""
        with _logged():
            self._tables()  # The context is opened early; see `Nftables`.
        for program, table in self._iptables():
            with _logged():
                iptables.write(program, iptables.plan_installation(table))

    def add_bridge(self, bridge: str) -> None:
        with _logged():
            self._tell_firewalld(lambda daemon: daemon.add(bridge))

    def remove_bridge(self, bridge: str) -> None:
        with _logged():
            self._tell_firewalld(lambda daemon: daemon.remove(bridge))

    def read_input_rules(self) -> None:
        self._read_input_rules([table for _, table in self._iptables()])

    def _read_input_rules(self, tables: Sequence[Sequence[str]]) -> None:
        rules = ufw.input_rules(tables)
        if rules is None and firewalld.TABLE in self._tables():
            with _logged(), contextlib.suppress(firewalld.NotRunningError), firewalld.connect() as daemon:
                rules = daemon.input_rules(RouteTable.read().default_interface())
        self.input_rules = rules

    def teardown(self) -> None:
        """Remove everything that the engine has added. Raises DriverError."""
        for program, table in self._iptables():
            iptables.write(program, iptables.plan_removal(table))
        for family, name in self._tables():
            if name == _IPTABLES_TABLE and family in self._families and _is_empty(_list("table", family, name)):
                self._nft.apply(f"delete table {family} {name}")
        self._tell_firewalld(firewalld.Firewalld.delete_zone)

    def inspect(self, networks: Sequence[BridgeRules]) -> list[Difference]:
        """Return what keeps the packets of these networks from passing, or diverts others to them."""
        if not self._families:
            return []
        differences = []
        managed: set[tuple[str, str]] = set()
        subnets = [subnet for network in networks if not network.internal for subnet in network.subnets]
        tables = dict(self._iptables())
        self._read_input_rules(list(tables.values()))
        for program, table in tables.items():
            if iptables.plan_installation(table):
                subject = f"{program} {iptables.CHAIN}"
                differences.append(Difference(kind=IPTABLES_CHAIN, deviation=Deviation.MISSING, subject=subject))
            elif rule := iptables.blocking_rule(table):
                differences.append(_blocked(program, rule))
            elif address := iptables.docker_target(program, table, subnets):
                differences.append(_diverted(program, address))
            elif chain := self._overruled_chain(program, table, networks):
                differences.append(_overruled(program, chain))
        if firewalld.TABLE in self._tables():
            with _logged(), contextlib.suppress(firewalld.NotRunningError), firewalld.connect() as daemon:
                outside = daemon.without_zone([*(network.bridge for network in networks), MESH_LINK])
                differences += [
                    Difference(kind=ZONE_MEMBER, deviation=Deviation.MISSING, subject=name) for name in outside
                ]
                managed.add(firewalld.TABLE)
        # A chain that the engine is about to open must not be reported as closed.
        return differences or self._closed_chains(networks, managed)

    def repair(self, difference: Difference) -> None:
        """Repair a difference. Raises DriverError if that fails, and always for a chain of another program."""
        if difference.kind == IPTABLES_CHAIN:
            for program, table in self._iptables():
                iptables.write(program, iptables.plan_installation(table))
        elif difference.kind == ZONE_MEMBER:
            self._tell_firewalld(lambda daemon: daemon.add(difference.subject))
        else:
            raise DriverError("mend", "the engine does not change the rules of other programs")

    def _overruled_chain(self, program: str, table: Sequence[str], networks: Sequence[BridgeRules]) -> str:
        """Return a chain of iptables whose packets the engine's own policy drops, or "".

        An administrator who has rules in the engine's chain `user` is trusted to accept the packets there.
        """
        chain = iptables.routing_chain(table, {network.bridge for network in networks})
        family = program.partition("tables")[0]
        with contextlib.suppress(DriverError):  # The engine's table has just been deleted.
            if chain and not self._nft.rules(family, TABLE).get(USER_CHAIN):
                listing = self._nft.listing(f"list chain {family} {TABLE} forward")
                return chain if any(item.get("chain", {}).get("policy") == "drop" for item in listing) else ""
        return ""

    def _closed_chains(self, networks: Sequence[BridgeRules], managed: set[tuple[str, str]]) -> list[Difference]:
        chains = self._nft.listing("list chains")
        for chain in (item["chain"] for item in chains if "chain" in item):
            if chain["name"] == iptables.CHAIN:
                managed = {*managed, (chain["family"], chain["table"])}
        differences = []
        for chain in foreign_chains.forward_chains(chains):
            family = chain["family"]
            table = chain["table"]
            if table.startswith(TABLE) or (family, table) in managed:
                continue
            with contextlib.suppress(DriverError):  # It has just been deleted, or nft is not installed.
                if not foreign_chains.drops_by_default(chain, _list("chain", family, table, chain["name"])):
                    continue
                if foreign_chains.unmentioned(family, _list("table", family, table), networks):
                    differences.append(_closed(f"{family} {table} {chain['name']}"))
        return differences

    def _iptables(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each working program with its filter table."""
        for program in iptables.programs(self._families):
            if (table := iptables.read(program)) is not None:
                yield program, table
        self.needs_polling = any(map(iptables.has_legacy_table, self._families))

    def _tables(self) -> list[tuple[str, str]]:
        return self._nft.tables() if self._families else []

    def _tell_firewalld(self, change: Callable[[firewalld.Firewalld], None]) -> None:
        # The table shows that the firewalld on the system bus is the one of this namespace.
        if firewalld.TABLE in self._tables():
            with contextlib.suppress(firewalld.NotRunningError), firewalld.connect() as daemon:
                change(daemon)


def _closed(chain: str) -> Difference:
    matches = (f"iifgroup {BRIDGE_GROUP}", f"oifgroup {BRIDGE_GROUP}", f"iifname {MESH_LINK}", f"oifname {MESH_LINK}")
    rules = "; ".join(f"insert rule {chain} {match} accept" for match in matches)
    message = "it drops the packets of containers"
    remedy = f"To leave them to the engine's rules, run: {shell.command(t'nft {rules}')}"
    return Difference(kind=FOREIGN_CHAIN, deviation=Deviation.WRONG, subject=chain, details=message, remedy=remedy)


def _blocked(program: str, rule: str) -> Difference:
    message = "a rule above the engine's drops the packets of containers"
    remedy = f"To move it to the end, run: {program} -D {rule}; {program} -A {rule}"
    subject = f"{program} FORWARD"
    return Difference(kind=FOREIGN_CHAIN, deviation=Deviation.WRONG, subject=subject, details=message, remedy=remedy)


def _diverted(program: str, address: str) -> Difference:
    message = f"a rule of Docker opens a port of {address}, which is in one of this engine's networks"
    remedy = (
        "If Docker no longer runs, delete its rules from the saved ones, as in /etc/iptables, "
        f"and run: {program} -t nat -F DOCKER"
    )
    subject = f"{program} DOCKER"
    return Difference(kind=FOREIGN_CHAIN, deviation=Deviation.WRONG, subject=subject, details=message, remedy=remedy)


def _overruled(program: str, chain: str) -> Difference:
    message = "the engine drops packets that this chain accepts, because the engine forwards only for its own networks"
    remedy = 'Set "ip-forward-no-drop": true in daemon.json, and restart the engine'
    subject = f"{program} {chain}"
    return Difference(kind=FOREIGN_CHAIN, deviation=Deviation.WRONG, subject=subject, details=message, remedy=remedy)


def _list(*subject: str) -> list[Mapping[str, Any]]:
    """List foreign rules with the program, because the library can crash on rules that a newer version has written."""
    try:
        return list(json.loads(iptables.run(["nft", "--json", "list", *subject]))["nftables"])
    except ValueError as error:
        raise DriverError("nft", f"cannot read {' '.join(subject)}: {error}") from error


def _is_empty(table: Sequence[Mapping[str, Any]]) -> bool:
    """Whether a table has nothing but built-in chains that accept everything."""
    contents = [item for item in table if not item.keys() & {"metainfo", "table"}]
    return all(item.get("chain", {}).get("policy") == "accept" for item in contents)


@contextlib.contextmanager
def _logged() -> Iterator[None]:
    try:
        yield
    except DriverError as error:
        logger.warning("%s", error.message)
