"""A firewall rule inside a sandbox that redirects port 53 of 127.0.0.11 to the ports on which the resolver listens.

Otherwise the resolver would occupy port 53 of the namespace, and a container could not bind 0.0.0.0:53 for its own name
server. This uses nfnetlink messages, because it happens at the start of every container on a user-defined network.
Source: linux/netfilter/nf_tables.h; moby resolver_unix.go does the same with iptables.
"""

import errno
import functools
import ipaddress
import socket
import struct

from pyroute2.netlink import NLM_F_EXCL
from pyroute2.netlink.nfnetlink.nftsocket import Meta, Regs

from engine.drivers.linux.network.netlink import conntrack, nftables, transport
from engine.drivers.linux.network.netlink.nftables import Nested, Table, data, equal, expression, meta, payload

_TABLE = Table(socket.AF_INET, "ishmael_resolver")
_IPTABLES_TABLE, _IPTABLES_CHAIN = Table(socket.AF_INET, "nat"), "DOCKER_OUTPUT"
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
        transport.batch(netfilter, [_TABLE.delete(), *requests])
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
    jump = expression("immediate", dreg=Regs.NFT_REG_VERDICT, data=nftables.verdict(nftables.JUMP, _IPTABLES_CHAIN))
    rules = [
        [*_match(packed, port, protocol), _iptables_dnat(packed, target)]
        for protocol, target in ((socket.IPPROTO_UDP, udp), (socket.IPPROTO_TCP, tcp))
    ]
    requests = [
        _IPTABLES_TABLE.create(),
        *_IPTABLES_TABLE.chain(_IPTABLES_CHAIN, None, rules),
        *_IPTABLES_TABLE.chain("OUTPUT", nftables.OUTPUT, [[*_match_address(packed), jump]]),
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
        _TABLE.create(NLM_F_EXCL),
        *_TABLE.chain("output", nftables.OUTPUT, rules),
    ]
    if not ipaddress.ip_address(address).is_loopback:
        requests += _TABLE.chain("prerouting", nftables.PREROUTING, rules)
    return tuple(requests)


def _match_address(address: bytes) -> list[Nested]:
    """`ip daddr ADDRESS`."""
    return [payload(nftables.NETWORK_HEADER, offset=16, length=4), equal(address)]


def _match(address: bytes, port: int, protocol: int) -> list[Nested]:
    """`ip daddr ADDRESS meta l4proto PROTOCOL th dport PORT`."""
    return [
        *_match_address(address),
        meta(Meta.NFT_META_L4PROTO),
        equal(bytes([protocol])),
        payload(nftables.TRANSPORT_HEADER, offset=2, length=2),
        equal(port.to_bytes(2)),
    ]


def _dnat(address: bytes, port: int) -> list[Nested]:
    """`dnat to ADDRESS:PORT`."""
    first = Regs.NFT_REG_1
    second = Regs.NFT_REG_2
    return [
        expression("immediate", dreg=first, data=data(address)),
        expression("immediate", dreg=second, data=data(port.to_bytes(2))),
        expression("nat", type=nftables.DNAT, family=socket.AF_INET, reg_addr_min=first, reg_proto_min=second),
    ]


def _iptables_dnat(address: bytes, port: int) -> Nested:
    """`-j DNAT --to-destination ADDRESS:PORT`. iptables cannot read the expressions of `_dnat`."""
    nat_range = _NAT_RANGE.pack(_WITH_ADDRESS_AND_PORT, address, address, port.to_bytes(2), port.to_bytes(2))
    return expression("target", name="DNAT", rev=2, info=nat_range)
