"""A firewall rule inside a sandbox that redirects port 53 of 127.0.0.11 to the ports on which the resolver listens.

Otherwise the resolver would occupy port 53 of the namespace, and a container could not bind 0.0.0.0:53 for its own name
server. This uses nfnetlink messages, because it happens at the start of every container on a user-defined network.
Source: linux/netfilter/nf_tables.h; moby resolver_unix.go does the same with iptables.
"""

from __future__ import annotations

import errno
import functools
import ipaddress
import socket
from collections.abc import Iterator
from typing import Any

from pyroute2.netlink import NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, nlmsg
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, nftsocket
from pyroute2.netlink.nfnetlink.nftsocket import Cmp, Meta, Regs
from pyroute2.nftables.expressions import genex

from engine.drivers.linux.network.netlink import conntrack, transport
from engine.drivers.linux.network.netlink.links import Attributes

_TABLE = "ishmael_resolver"
_PRE_ROUTING, _LOCAL_OUT, _DSTNAT_PRIORITY = 0, 3, -100
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_DESTINATION_ADDRESS, _DESTINATION_PORT = {"offset": 16, "len": 4}, {"offset": 2, "len": 2}
_DNAT = 1


def redirect(netfilter: socket.socket, address: str, port: int, *, udp: int, tcp: int) -> None:
    """Redirect `port` of `address` to other ports of the same address. Replaces the engine's earlier rules."""
    requests = _requests(address, port, udp, tcp)
    try:
        transport.batch(netfilter, requests)
    except transport.NetlinkError as error:
        if error.errno != errno.EEXIST:
            raise
        # Only a namespace that was served before has the table. Deleting it every time would delay closing the socket
        # by 10 ms, until the kernel has freed it.
        transport.batch(netfilter, [_table(nftsocket.NFT_MSG_DELTABLE), *requests])
        # Otherwise a client that keeps its socket would be redirected to the old ports.
        conntrack.forget_flows(netfilter, [port])


@functools.lru_cache(maxsize=16)
def _requests(address: str, port: int, udp: int, tcp: int) -> tuple[bytes, ...]:
    # Cached, because nearly all resolvers listen on the same ports, and pyroute2 takes 1 ms to encode these.
    rules = [
        _expressions(socket.inet_aton(address), port, protocol, target)
        for protocol, target in ((socket.IPPROTO_UDP, udp), (socket.IPPROTO_TCP, tcp))
    ]
    requests = [_table(nftsocket.NFT_MSG_NEWTABLE, NLM_F_CREATE | NLM_F_EXCL), *_chain("output", _LOCAL_OUT, rules)]
    if not ipaddress.ip_address(address).is_loopback:
        requests += _chain("prerouting", _PRE_ROUTING, rules)
    return tuple(requests)


def _chain(name: str, hook_number: int, rules: list[list[dict[str, Any]]]) -> Iterator[bytes]:
    hook = [("NFTA_HOOK_HOOKNUM", hook_number), ("NFTA_HOOK_PRIORITY", _DSTNAT_PRIORITY)]
    chain = [
        ("NFTA_CHAIN_TABLE", _TABLE),
        ("NFTA_CHAIN_NAME", name),
        ("NFTA_CHAIN_HOOK", {"attrs": hook}),
        ("NFTA_CHAIN_TYPE", "nat"),
    ]
    yield _encoded(nftsocket.nft_chain_msg, nftsocket.NFT_MSG_NEWCHAIN, NLM_F_CREATE, chain)
    for expressions in rules:
        rule = [("NFTA_RULE_TABLE", _TABLE), ("NFTA_RULE_CHAIN", name), ("NFTA_RULE_EXPRESSIONS", expressions)]
        yield _encoded(nftsocket.nft_rule_msg, nftsocket.NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, rule)


def _table(kind: int, flags: int = 0) -> bytes:
    return _encoded(nftsocket.nft_table_msg, kind, flags, [("NFTA_TABLE_NAME", _TABLE)])


def _encoded(message_class: type[nlmsg], kind: int, flags: int, attributes: Attributes) -> bytes:
    message = message_class()
    message["nfgen_family"] = socket.AF_INET
    message["attrs"] = attributes
    return transport.encoded(message, NFNL_SUBSYS_NFTABLES << 8 | kind, flags)


def _expressions(address: bytes, port: int, protocol: int, target: int) -> list[dict[str, Any]]:
    """`ip daddr ADDRESS meta l4proto PROTOCOL th dport PORT dnat to ADDRESS:TARGET`."""
    first, second = Regs.NFT_REG_1, Regs.NFT_REG_2
    return [
        genex("payload", {"dreg": first, "base": _NETWORK_HEADER, **_DESTINATION_ADDRESS}),
        _equal(address),
        genex("meta", {"dreg": first, "key": Meta.NFT_META_L4PROTO}),
        _equal(bytes([protocol])),
        genex("payload", {"dreg": first, "base": _TRANSPORT_HEADER, **_DESTINATION_PORT}),
        _equal(port.to_bytes(2)),
        genex("immediate", {"dreg": first, "data": _data(address)}),
        genex("immediate", {"dreg": second, "data": _data(target.to_bytes(2))}),
        genex("nat", {"type": _DNAT, "family": socket.AF_INET, "reg_addr_min": first, "reg_proto_min": second}),
    ]


def _equal(value: bytes) -> dict[str, Any]:
    expression: dict[str, Any] = genex("cmp", {"sreg": Regs.NFT_REG_1, "op": Cmp.NFT_CMP_EQ, "data": _data(value)})
    return expression


def _data(value: bytes) -> dict[str, Any]:
    return {"attrs": [("NFTA_DATA_VALUE", value)]}
