"""Requests for nftables as netlink messages: the list of tables, and the rules inside a container's namespace.

libnftables must not be used there. It reads the namespace's objects before each change, accepts messages from any
sender, and ends the process on one that it does not understand. A container with NET_ADMIN controls both.

All expressions work on the first register. Source: linux/netfilter/nf_tables.h.
"""

import socket
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from pyroute2.netlink import NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, nlmsg
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, nfgen_msg, nftsocket
from pyroute2.netlink.nfnetlink.nftsocket import Cmp, Regs
from pyroute2.nftables.expressions import genex

from engine.drivers.linux.network.netlink import transport

Nested = dict[str, Any]
"""An attribute that contains others, such as an expression."""
Rule = Sequence[Nested]
REGISTER = Regs.NFT_REG_1
NETWORK_HEADER, TRANSPORT_HEADER = 1, 2
DNAT, JUMP, GOTO = 1, -3, -4
_FAMILIES = {1: "inet", 2: "ip", 3: "arp", 5: "netdev", 7: "bridge", 10: "ip6"}


class AnyObject(nfgen_msg):  # type: ignore[misc]  # pyroute2 has no types
    """A message about any object of nftables. The first attribute is always the name of its table."""

    nla_map = ((1, "TABLE", "asciiz"),)

    def table(self) -> tuple[str, str]:
        return _FAMILIES.get(self["nfgen_family"], ""), str(self.get_attr("TABLE"))


class NatHook(NamedTuple):
    """Where a base chain of the type `nat` sees packets."""

    number: int
    priority: int


PREROUTING, OUTPUT, POSTROUTING = NatHook(0, -100), NatHook(3, -100), NatHook(4, 100)


class Table(NamedTuple):
    """Makes the requests for one table. `family` is one of the kernel's NFPROTO_ values."""

    family: int
    name: str

    def create(self, flags: int = 0) -> bytes:
        return self._encoded(
            nftsocket.nft_table_msg(), nftsocket.NFT_MSG_NEWTABLE, NLM_F_CREATE | flags, name=self.name
        )

    def delete(self) -> bytes:
        return self._encoded(nftsocket.nft_table_msg(), nftsocket.NFT_MSG_DELTABLE, 0, name=self.name)

    def chain(self, name: str, hook: NatHook | None = None, rules: Sequence[Rule] = ()) -> Iterator[bytes]:
        """Yield the requests for a chain and its rules. A chain without a hook must not exist yet."""
        attributes: dict[str, Any] = {"name": name}
        if hook is not None:
            attributes |= {"hook": nested("HOOK", hooknum=hook.number, priority=hook.priority), "type": "nat"}
        flags = NLM_F_CREATE | (NLM_F_EXCL if hook is None else 0)
        yield self.request(nftsocket.nft_chain_msg, nftsocket.NFT_MSG_NEWCHAIN, flags, **attributes)
        yield from (self.rule(name, rule) for rule in rules)

    def rule(self, chain: str, rule: Rule) -> bytes:
        flags = NLM_F_CREATE | NLM_F_APPEND
        return self.request(nftsocket.nft_rule_msg, nftsocket.NFT_MSG_NEWRULE, flags, chain=chain, expressions=rule)

    def request(self, message_class: type[nlmsg], kind: int, flags: int = 0, /, **attributes: object) -> bytes:
        """Return a request about an object of the table. Attributes are named without their prefix."""
        return self._encoded(message_class(), kind, flags, table=self.name, **attributes)

    def _encoded(self, message: nlmsg, kind: int, flags: int, /, **attributes: object) -> bytes:
        message["nfgen_family"] = self.family
        message["attrs"] = [(message.prefix + name.upper(), value) for name, value in attributes.items()]
        return transport.encoded(message, NFNL_SUBSYS_NFTABLES << 8 | kind, flags)


def tables(netfilter: socket.socket) -> list[tuple[str, str]]:
    """Return the family and the name of each table. Raises NetlinkError."""
    kind = NFNL_SUBSYS_NFTABLES << 8 | nftsocket.NFT_MSG_GETTABLE
    return [reply.table() for reply in transport.query(netfilter, AnyObject(), kind, dump=True)]


def nested(prefix: str, /, **attributes: object) -> Nested:
    """Return attributes that are named `NFTA_<prefix>_<name>`."""
    return {"attrs": [(f"NFTA_{prefix}_{name.upper()}", value) for name, value in attributes.items()]}


def data(value: bytes) -> Nested:
    return nested("DATA", value=value)


def verdict(code: int, chain: str) -> Nested:
    return nested("DATA", verdict=nested("VERDICT", code=code, chain=chain))


def expression(kind: str, /, **attributes: object) -> Nested:
    result: Nested = genex(kind, attributes)
    return result


def meta(key: int) -> Nested:
    return expression("meta", dreg=REGISTER, key=key)


def payload(header: int, offset: int, length: int) -> Nested:
    return expression("payload", dreg=REGISTER, base=header, offset=offset, len=length)


def equal(value: bytes) -> Nested:
    return expression("cmp", sreg=REGISTER, op=Cmp.NFT_CMP_EQ, data=data(value))


def unequal(value: bytes) -> Nested:
    return expression("cmp", sreg=REGISTER, op=Cmp.NFT_CMP_NEQ, data=data(value))
