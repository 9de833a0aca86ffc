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
import struct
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
_DNAT, _JUMP = 1, -3
_IPTABLES_TABLE, _IPTABLES_CHAIN = "nat", "DOCKER_OUTPUT"
_NAT_RANGE = struct.Struct("=I16s16s2s2s8x")
"""The data of revision 2 of iptables' target DNAT (`nf_nat_range2`): flags, two addresses and two ports."""
_WITH_ADDRESS_AND_PORT = 3
_NO_NAT = "this kernel has no NAT for IPv4 in nftables: use a kernel with CONFIG_NF_TABLES_IPV4 and CONFIG_NFT_NAT"


def redirect(netfilter: socket.socket, address: str, port: int, *, udp: int, tcp: int) -> None:
    """Redirect `port` of `address` to other ports of the same address. Replaces the engine's earlier rules."""
    requests = _requests(address, port, udp, tcp)
    try:
        transport.batch(netfilter, requests)
    except transport.NetlinkError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.ENOENT):
            raise OSError(error.errno, _NO_NAT) from error
        if error.errno != errno.EEXIST:
            raise
        # Only a namespace that was served before has the table. Deleting it every time would delay closing the socket
        # by 10 ms, until the kernel has freed it.
        transport.batch(netfilter, [_table(_TABLE, nftsocket.NFT_MSG_DELTABLE), *requests])
        # Otherwise a client that keeps its socket would be redirected to the old ports.
        conntrack.forget_flows(netfilter, [port])


def add_iptables_rules(netfilter: socket.socket, address: str, port: int, *, udp: int, tcp: int) -> None:
    """Add the same redirection as the rules that `iptables-save` shows in a container of Docker.

    The nodes of kind, k3d and k0s rewrite these rules, so that their pods reach the resolver at the gateway's address.
    The rules then belong to the container: if their chain exists, nothing is changed.

    Raises:
        NetlinkError: The kernel lacks the targets of iptables (`nft_compat`, `xt_nat`).
    """
    packed = socket.inet_aton(address)
    verdict = [("NFTA_VERDICT_CODE", _JUMP), ("NFTA_VERDICT_CHAIN", _IPTABLES_CHAIN)]
    jump = genex(
        "immediate", {"dreg": Regs.NFT_REG_VERDICT, "data": {"attrs": [("NFTA_DATA_VERDICT", {"attrs": verdict})]}}
    )
    rules = [
        [*_match(packed, port, protocol), _iptables_dnat(packed, target)]
        for protocol, target in ((socket.IPPROTO_UDP, udp), (socket.IPPROTO_TCP, tcp))
    ]
    requests = [
        _table(_IPTABLES_TABLE, nftsocket.NFT_MSG_NEWTABLE, NLM_F_CREATE),
        *_chain(_IPTABLES_TABLE, _IPTABLES_CHAIN, None, rules),
        *_chain(_IPTABLES_TABLE, "OUTPUT", _LOCAL_OUT, [[*_match_address(packed), jump]]),
    ]
    try:
        transport.batch(netfilter, requests)
    except transport.NetlinkError as error:
        if error.errno != errno.EEXIST:
            raise


@functools.lru_cache(maxsize=16)
def _requests(address: str, port: int, udp: int, tcp: int) -> tuple[bytes, ...]:
    # Cached, because nearly all resolvers listen on the same ports, and pyroute2 takes 1 ms to encode these.
    packed = socket.inet_aton(address)
    rules = [
        [*_match(packed, port, protocol), *_dnat(packed, target)]
        for protocol, target in ((socket.IPPROTO_UDP, udp), (socket.IPPROTO_TCP, tcp))
    ]
    requests = [
        _table(_TABLE, nftsocket.NFT_MSG_NEWTABLE, NLM_F_CREATE | NLM_F_EXCL),
        *_chain(_TABLE, "output", _LOCAL_OUT, rules),
    ]
    if not ipaddress.ip_address(address).is_loopback:
        requests += _chain(_TABLE, "prerouting", _PRE_ROUTING, rules)
    return tuple(requests)


def _chain(table: str, name: str, hook_number: int | None, rules: list[list[dict[str, Any]]]) -> Iterator[bytes]:
    """Yield the requests for a chain and its rules. A chain without a hook must not exist yet."""
    chain: list[tuple[str, Any]] = [("NFTA_CHAIN_TABLE", table), ("NFTA_CHAIN_NAME", name)]
    if hook_number is not None:
        hook = [("NFTA_HOOK_HOOKNUM", hook_number), ("NFTA_HOOK_PRIORITY", _DSTNAT_PRIORITY)]
        chain += [("NFTA_CHAIN_HOOK", {"attrs": hook}), ("NFTA_CHAIN_TYPE", "nat")]
    flags = NLM_F_CREATE | (NLM_F_EXCL if hook_number is None else 0)
    yield _encoded(nftsocket.nft_chain_msg, nftsocket.NFT_MSG_NEWCHAIN, flags, chain)
    for expressions in rules:
        rule = [("NFTA_RULE_TABLE", table), ("NFTA_RULE_CHAIN", name), ("NFTA_RULE_EXPRESSIONS", expressions)]
        yield _encoded(nftsocket.nft_rule_msg, nftsocket.NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, rule)


def _table(name: str, kind: int, flags: int = 0) -> bytes:
    return _encoded(nftsocket.nft_table_msg, kind, flags, [("NFTA_TABLE_NAME", name)])


def _encoded(message_class: type[nlmsg], kind: int, flags: int, attributes: Attributes) -> bytes:
    message = message_class()
    message["nfgen_family"] = socket.AF_INET
    message["attrs"] = attributes
    return transport.encoded(message, NFNL_SUBSYS_NFTABLES << 8 | kind, flags)


def _match_address(address: bytes) -> list[dict[str, Any]]:
    """`ip daddr ADDRESS`."""
    return [
        genex("payload", {"dreg": Regs.NFT_REG_1, "base": _NETWORK_HEADER, **_DESTINATION_ADDRESS}),
        _equal(address),
    ]


def _match(address: bytes, port: int, protocol: int) -> list[dict[str, Any]]:
    """`ip daddr ADDRESS meta l4proto PROTOCOL th dport PORT`."""
    return [
        *_match_address(address),
        genex("meta", {"dreg": Regs.NFT_REG_1, "key": Meta.NFT_META_L4PROTO}),
        _equal(bytes([protocol])),
        genex("payload", {"dreg": Regs.NFT_REG_1, "base": _TRANSPORT_HEADER, **_DESTINATION_PORT}),
        _equal(port.to_bytes(2)),
    ]


def _dnat(address: bytes, port: int) -> list[dict[str, Any]]:
    """`dnat to ADDRESS:PORT`."""
    first = Regs.NFT_REG_1
    second = Regs.NFT_REG_2
    return [
        genex("immediate", {"dreg": first, "data": _data(address)}),
        genex("immediate", {"dreg": second, "data": _data(port.to_bytes(2))}),
        genex("nat", {"type": _DNAT, "family": socket.AF_INET, "reg_addr_min": first, "reg_proto_min": second}),
    ]


def _iptables_dnat(address: bytes, port: int) -> dict[str, Any]:
    """`-j DNAT --to-destination ADDRESS:PORT`. iptables cannot read the expressions of `_dnat`."""
    data = _NAT_RANGE.pack(_WITH_ADDRESS_AND_PORT, address, address, port.to_bytes(2), port.to_bytes(2))
    expression: dict[str, Any] = genex("target", {"name": "DNAT", "rev": 2, "info": data})
    return expression


def _equal(value: bytes) -> dict[str, Any]:
    expression: dict[str, Any] = genex("cmp", {"sreg": Regs.NFT_REG_1, "op": Cmp.NFT_CMP_EQ, "data": _data(value)})
    return expression


def _data(value: bytes) -> dict[str, Any]:
    return {"attrs": [("NFTA_DATA_VALUE", value)]}
