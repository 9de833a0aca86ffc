"""Keeps an engine's two tables of allow-lists equal to the containers that it restricts. Runs on the link thread."""

import contextlib
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from engine.aggregates.values.network.egress import EgressPolicy
from engine.aggregates.values.network.public_addresses import Verdict
from engine.drivers.linux.network.egress import nfnetlink, rules, seal
from engine.drivers.linux.network.egress.nfnetlink import DestinationCount
from engine.drivers.linux.network.egress.rules import NftObject, Port, RestrictedContainer
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.drivers.linux.network.netlink import links, transport
from engine.lib.errors import DriverError


class EgressTables:
    """Opens nothing until it is used. Methods raise DriverError.

    Args:
        open_nft: Returns the driver's context of libnftables.
    """

    def __init__(self, engine_id: str, open_nft: Callable[[], Nftables]) -> None:
        self.name = rules.table_name(engine_id)
        self.containers: dict[str, RestrictedContainer] = {}
        """The containers by key. Each is entered even if the kernel refuses it, so that its veths are always sealed."""
        self._open_nft = open_nft
        self._socket: socket.socket | None = None
        self._counts: dict[str, tuple[int, list[DestinationCount]]] = {}
        """The last result of `counts`. The sets are read only if the total has changed."""
        self._has_base = False
        self._public: Sequence[Verdict] = ()
        self._program_fd = -1

    @property
    def _nft(self) -> Nftables:
        return self._open_nft()

    @property
    def _netfilter(self) -> socket.socket:
        if self._socket is None:
            self._socket = transport.open_socket(transport.NETFILTER)
        return self._socket

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        if self._program_fd >= 0:
            os.close(self._program_fd)
        self._socket = None
        self._program_fd = -1

    def add(self, key: str, policy: EgressPolicy, ports: Sequence[Port]) -> None:
        earlier = self.containers[key].ports if key in self.containers else {}
        container = RestrictedContainer(
            key=key, policy=policy, ports={**earlier, **{port.veth: port for port in ports}}
        )
        self.containers[key] = container
        self._apply(("" if self._has_base else rules.base(self.name)) + rules.install(self.name, container))
        self._has_base = True

    def revise(self, key: str, policy: EgressPolicy, resolved: Sequence[tuple[str, str]]) -> None:
        """Replace a container's policy. See `rules.revise`."""
        before = self.containers[key]
        after = replace(before, policy=policy)
        kinds = ("granted_", "tried_", "total_") if before.policy.records else ("granted_",)
        stale = [item for item in self.objects() if item.key == key and item.name.startswith(kinds)]
        self._nft.apply(rules.revise(self.name, after, stale, resolved))
        self.containers[key] = after
        self._counts.pop(key, None)

    def set_public(self, verdicts: Sequence[Verdict]) -> None:
        """Set the addresses that `public` allows, for all containers."""
        if verdicts != self._public:
            self._nft.apply(rules.base(self.name) + rules.public(self.name, verdicts))
            self._public = verdicts

    def remove_ports(self, key: str, veths: Sequence[str]) -> None:
        before = self.containers[key]
        after = replace(before, ports={veth: port for veth, port in before.ports.items() if veth not in veths})
        self.containers[key] = after
        unused = rules.objects_of(before) - rules.objects_of(after)
        self._apply(rules.detach(self.name, before) + rules.install(self.name, after) + rules.delete(self.name, unused))

    def remove(self, key: str) -> None:
        """Remove a container's objects, also those that an earlier engine has written."""
        self._counts.pop(key, None)
        container = self.containers.pop(key, None)
        if container is not None:
            with contextlib.suppress(transport.NetlinkError):
                nfnetlink.delete(self._netfilter, self.name, container)
                return
        if objects := [item for item in self.objects() if item.key == key]:
            self._nft.apply(self.all_commands() + rules.delete(self.name, objects))

    def delete(self) -> None:
        """Delete both tables."""
        for family, name in self._nft.tables():
            if name == self.name:
                self._nft.apply(f"delete table {family} {name}")
        self._has_base = False
        self._public = ()

    def rewrite(self) -> None:
        """Write all rules again. Counts that still exist are kept.

        Grants are not: another program may have loaded those of a former list, with a ruleset that it had saved.
        """
        tables = (f"add table {family} {self.name}\n" for family in rules.FAMILIES)
        revocations = (rules.revoke_grants(self.name, container) for container in self.containers.values())
        self._nft.apply("".join((*tables, *revocations, self.all_commands())))

    def all_commands(self) -> str:
        """Return the nft commands that write both tables."""
        containers = (rules.install(self.name, container) for container in self.containers.values())
        shared = rules.base(self.name) + rules.public(self.name, self._public) + rules.flush_maps(self.name)
        return shared + "".join(containers)

    def _apply(self, commands: str) -> None:
        """Make a change, even if another program has changed or deleted the tables."""
        try:
            self._nft.apply(commands)
        except DriverError:
            self.rewrite()

    def objects(self) -> set[NftObject]:
        """Return the containers' objects that exist in the kernel."""
        if not any(name == self.name for _, name in self._nft.tables()):
            return set()
        objects = {
            NftObject(kind, listed["family"], listed["name"])
            for kind in ("chain", "set", "counter")
            for listed in self._list(kind, f"list {kind}s")
            if listed["table"] == self.name
        }
        return {item for item in objects if item.key}

    def counts(self, key: str) -> tuple[int, list[DestinationCount]]:
        """Return how many packets of a container were refused or recorded, and those that have a known destination."""
        try:
            total = nfnetlink.read_total(self._netfilter, self.name, key)
            if not total:
                self._counts.pop(key, None)
                return 0, []
            if key not in self._counts or total != self._counts[key][0]:
                self._counts[key] = (total, list(nfnetlink.read_destinations(self._netfilter, self.name, key)))
        except OSError as error:
            raise DriverError("egress", f"cannot read the counts of {key}: {error.strerror}") from error
        return self._counts[key]

    def _list(self, kind: str, command: str) -> Iterator[dict[str, Any]]:
        return (item[kind] for item in self._nft.listing(command) if kind in item)

    def restricts(self, veth: str) -> bool:
        return any(veth in container.ports for container in self.containers.values())

    def seal(self, route: socket.socket, index: int) -> None:
        """Seal a new veth that is still down, and then set it up."""
        try:
            if self._program_fd < 0:
                self._program_fd = seal.load_program()
            seal.attach(route, index, self._program_fd)
        except OSError as error:
            reason = f"the kernel refused a tc filter (modules sch_ingress and cls_bpf): {error.strerror}"
            raise DriverError("join", f"the egress list cannot be enforced: {reason}") from error
        transport.transact(route, [links.set_link(index, up=True)])
