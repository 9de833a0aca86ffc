"""The virtual addresses of services: DNAT rules in the network namespace of each client.

See docs/internals/design/overlay.md.

When a task starts or ends, every container on its networks needs new rules. Each address therefore has a chain of its
own, which is replaced without touching the others.
"""

import contextlib
import errno
import functools
import ipaddress
import itertools
import os
import secrets
import socket
import sys
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from pyroute2.netlink import NLM_F_CREATE
from pyroute2.netlink.nfnetlink import nftsocket
from pyroute2.netlink.nfnetlink.nftsocket import Meta, Regs

from engine.aggregates.values.swarm.data_path import VirtualIPs
from engine.drivers.interfaces.swarm import VipUpdate
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.netlink import conntrack, nftables, transport
from engine.drivers.linux.network.netlink.nftables import REGISTER, Nested, Rule, data, equal, expression, meta, nested
from engine.lib.concurrency.caches import cached
from engine.lib.errors import DriverError, ErrorKind

_INET = 1
_TABLE = nftables.Table(_INET, "ishmael_vips")
_USED = "used_protocols"
"""A set that gets the element `udp` with the first UDP flow to a virtual address. Without it, conntrack need not be
searched, which takes 20 ms because all namespaces share one hash table."""
_UDP = bytes([socket.IPPROTO_UDP])
_INTEGER_TYPE, _PROTOCOL_TYPE, _VERDICT_TYPE = 4, 12, 0xFFFFFF00
_KEYS_IN_HOST_ORDER = (("NFTNL_UDATA_SET_KEYBYTEORDER", (1).to_bytes(4, sys.byteorder)),)
"""Only `nft list` needs this, to show numbers."""
_ANONYMOUS_MAP = "__map%d"
_ELEMENTS_PER_REQUEST = 1000
"""An attribute has at most 64 KiB."""
_CT_STATUS, _STATUS_DNAT = 2, 0x20
_ICMPX_UNREACHABLE, _PORT_UNREACHABLE = 2, 1
_INCREMENTAL = _ADD = 0
_FEATURES = "CONFIG_NFT_NUMGEN, CONFIG_NFT_NAT, CONFIG_NFT_CT and CONFIG_NFT_REJECT_INET"
_set_ids = itertools.count(1)
"""An id tells a new set from the others of its transaction."""


class _Family(NamedTuple):
    """An IP version. `address_type` is nft's number for its addresses."""

    number: int
    map: str
    address_type: int
    address_bytes: int
    destination_offset: int
    loopback: str


_IPV4 = _Family(socket.AF_INET, "vips_ip", 7, 4, 16, "127.0.0.1")
_IPV6 = _Family(socket.AF_INET6, "vips_ip6", 8, 16, 24, "::1")


def install(vips: VirtualIPs) -> None:
    """Write the rules of a new namespace, in which the calling thread is.

    Raises:
        DriverError: nftables refused the rules.
    """
    try:
        with transport.open_socket(transport.NETFILTER) as netfilter:
            transport.batch(netfilter, _whole_table(vips))
    except OSError as error:
        raise _refused(error) from error


def update(updates: Sequence[VipUpdate]) -> list[DriverError | None]:
    """Change the rules of running containers, and return the error of each update, or None."""
    errors: list[DriverError | None] = []
    # Closing a socket waits until the kernel has freed the replaced rules. One wait at the end serves all of them.
    with contextlib.ExitStack() as cleanup:
        home = namespaces.open_current()
        cleanup.callback(os.close, home)
        for change in updates:
            try:
                with namespaces.entered(change.netns_fd, home):
                    _update(cleanup, change.old, change.new)
            except OSError as error:
                errors.append(_refused(error))
            else:
                errors.append(None)
    return errors


def _update(cleanup: contextlib.ExitStack, old: VirtualIPs, new: VirtualIPs) -> None:
    if old and new:
        netfilter = cleanup.enter_context(transport.open_socket(transport.NETFILTER))
        with contextlib.suppress(OSError):  # A container with NET_ADMIN may have changed the table.
            transport.batch(netfilter, list(_changes(old, new)))
            changed = (vip for vip in old.keys() | new.keys() if old.get(vip) != new.get(vip))
            lost = {target for vip in changed for target in set(_targets(old, vip)).difference(_targets(new, vip))}
            if lost and _has_used_udp(netfilter):
                _move_udp_flows(old, new, lost)
            return
        netfilter.close()  # It may have more errors than were read.
    requests = _whole_table(new)
    if new:  # The record of UDP flows is lost with the table, so there may be some from now on.
        requests.append(_elements(nftsocket.NFT_MSG_NEWSETELEM, _USED, [_element(_UDP)]))
    transport.batch(cleanup.enter_context(transport.open_socket(transport.NETFILTER)), requests)
    _move_udp_flows(old, new)


def _refused(error: OSError) -> DriverError:
    if error.errno in (errno.ENOENT, errno.EOPNOTSUPP):
        return DriverError("nft", f"services need a kernel with {_FEATURES}", kind=ErrorKind.NOT_IMPLEMENTED)
    return DriverError("nft", f"nftables refused the rules: {error.strerror}", errno=error.errno or 0)


def _has_used_udp(netfilter: socket.socket) -> bool:
    try:
        transport.transact(netfilter, [_elements(nftsocket.NFT_MSG_GETSETELEM, _USED, [_element(_UDP)])])
    except transport.NetlinkError as error:
        return error.errno != errno.ENOENT
    return True


def _targets(vips: VirtualIPs, address: str) -> Sequence[str]:
    """Return the addresses at which a new UDP flow to this address can arrive."""
    return vips.get(address, (address,)) or (_family_of(address).loopback,)


def _move_udp_flows(old: VirtualIPs, new: VirtualIPs, suspects: Collection[str] = ()) -> None:
    """Delete the flows that the new rules would lead elsewhere, so that their next packet picks a target again."""
    vips = old.keys() | new.keys()
    conntrack.forget_misdirected(
        range(1 << 16), lambda vip, _, target: vip in vips and target not in _targets(new, vip), suspects
    )


def _whole_table(vips: VirtualIPs) -> list[bytes]:
    removal = [_TABLE.create(), _TABLE.delete()]
    return [*removal, *_empty_table(), *_changes({}, vips)] if vips else removal


@functools.cache
def _empty_table() -> tuple[bytes, ...]:
    requests = [
        _TABLE.create(),
        _new_set(_USED, next(_set_ids), "EVAL", key_type=_PROTOCOL_TYPE, key_len=1, desc=nested("SET_DESC", size=4)),
        *_TABLE.chain("postrouting", nftables.POSTROUTING, [_note_udp_rule()]),
    ]
    for family in (_IPV4, _IPV6):
        types = {"key_type": family.address_type, "key_len": family.address_bytes, "data_type": _VERDICT_TYPE}
        requests.append(_new_set(family.map, next(_set_ids), "MAP", **types))
    for name, hook in (("output", nftables.OUTPUT), ("prerouting", nftables.PREROUTING)):
        requests += _TABLE.chain(name, hook, [_lookup_rule(_IPV4), _lookup_rule(_IPV6)])
    return tuple(requests)


def _lookup_rule(family: _Family) -> Rule:
    """`ip daddr vmap @vips_ip`."""
    return [
        meta(Meta.NFT_META_NFPROTO),
        equal(bytes([family.number])),
        nftables.payload(nftables.NETWORK_HEADER, family.destination_offset, family.address_bytes),
        expression("lookup", set=family.map, sreg=REGISTER, dreg=Regs.NFT_REG_VERDICT),
    ]


def _note_udp_rule() -> Rule:
    """`meta l4proto udp ct status dnat oifname != "lo" add @used_protocols { meta l4proto }`."""
    mask = _STATUS_DNAT.to_bytes(4, sys.byteorder)
    return [
        meta(Meta.NFT_META_L4PROTO),
        equal(_UDP),
        expression("ct", dreg=REGISTER, key=_CT_STATUS),
        expression("bitwise", sreg=REGISTER, dreg=REGISTER, len=4, mask=data(mask), xor=data(bytes(4))),
        nftables.unequal(bytes(4)),
        meta(Meta.NFT_META_OIFNAME),
        nftables.unequal(b"lo".ljust(16, b"\0")),
        *_note_protocol(),
    ]


def _note_protocol() -> Rule:
    return [meta(Meta.NFT_META_L4PROTO), expression("dynset", set_name=_USED, op=_ADD, sreg_key=REGISTER)]


def _changes(old: VirtualIPs, new: VirtualIPs) -> Iterator[bytes]:
    """Yield the requests that turn one state of the table into the other."""
    for vip in old.keys() - new.keys():
        yield _elements(nftsocket.NFT_MSG_DELSETELEM, _family_of(vip).map, [_element(_packed(vip))])
        yield _flush_chain(vip)
        yield _TABLE.request(nftsocket.nft_chain_msg, nftsocket.NFT_MSG_DELCHAIN, name=_chain(vip))
    for vip, backends in new.items():
        if backends != old.get(vip):
            yield _flush_chain(vip) if vip in old else _new_chain(vip)
            yield _vip_rules(vip, backends)


def _flush_chain(vip: str) -> bytes:
    return _TABLE.request(nftsocket.nft_rule_msg, nftsocket.NFT_MSG_DELRULE, chain=_chain(vip))


@cached(bytes_max=4 << 20)  # All containers of a network get the same requests, and pyroute2 encodes slowly.
def _new_chain(vip: str) -> bytes:
    element = _element(_packed(vip), data=nftables.verdict(nftables.GOTO, _chain(vip)))
    return b"".join(_TABLE.chain(_chain(vip))) + _elements(nftsocket.NFT_MSG_NEWSETELEM, _family_of(vip).map, [element])


def _vip_rules(vip: str, backends: tuple[str, ...]) -> bytes:
    if not backends:
        return _refusing_rules(vip)
    set_id, new_map = _backend_map(vip, backends)
    # Each client counts for itself. If all began with the same backend, it would get all that connect only once.
    first = secrets.randbelow(len(backends))
    return new_map + _balancing_rule(vip, set_id, len(backends), first)


@cached(bytes_max=4 << 20)
def _refusing_rules(vip: str) -> bytes:
    """`meta l4proto udp add @used_protocols { meta l4proto } dnat to 127.0.0.1:0`, and `reject` for the rest.

    `reject` would fail the client's `sendto` with EPERM. At port 0, where nobody can listen, it meets a closed port.
    """
    family = _family_of(vip)
    port_register = Regs.NFT_REG_2
    to_closed_port = [
        meta(Meta.NFT_META_L4PROTO),
        equal(_UDP),
        *_note_protocol(),
        expression("immediate", dreg=REGISTER, data=data(_packed(family.loopback))),
        expression("immediate", dreg=port_register, data=data(bytes(2))),
        expression("nat", type=nftables.DNAT, family=family.number, reg_addr_min=REGISTER, reg_proto_min=port_register),
    ]
    reject = [expression("reject", type=_ICMPX_UNREACHABLE, icmp_code=_PORT_UNREACHABLE)]
    return _TABLE.rule(_chain(vip), to_closed_port) + _TABLE.rule(_chain(vip), reject)


@cached(bytes_max=12 << 20)
def _backend_map(vip: str, backends: tuple[str, ...]) -> tuple[int, bytes]:
    """Return the id and the requests of `{ 0 : A, 1 : B, 2 : A }`, in which a round can begin with any backend."""
    family = _family_of(vip)
    set_id = next(_set_ids)
    elements = [
        _element(index.to_bytes(4, sys.byteorder), data=data(_packed(backend)))
        for index, backend in enumerate(backends + backends[:-1])
    ]
    keys = {"key_type": _INTEGER_TYPE, "key_len": 4, "userdata": _KEYS_IN_HOST_ORDER}
    values = {"data_type": family.address_type, "data_len": family.address_bytes}
    size = nested("SET_DESC", size=len(elements))
    requests = [_new_set(_ANONYMOUS_MAP, set_id, "ANONYMOUS", "CONSTANT", "MAP", desc=size, **keys, **values)]
    for start in range(0, len(elements), _ELEMENTS_PER_REQUEST):
        part = elements[start : start + _ELEMENTS_PER_REQUEST]
        requests.append(_elements(nftsocket.NFT_MSG_NEWSETELEM, _ANONYMOUS_MAP, part, set_id=set_id))
    return set_id, b"".join(requests)


@cached(bytes_max=4 << 20)
def _balancing_rule(vip: str, set_id: int, count: int, first: int) -> bytes:
    """`dnat to numgen inc mod COUNT offset FIRST map { ... }`."""
    rule = [
        nested("EXPR", name="numgen", data=nested("NG", dreg=REGISTER, modulus=count, type=_INCREMENTAL, offset=first)),
        expression("lookup", set=_ANONYMOUS_MAP, set_id=set_id, sreg=REGISTER, dreg=REGISTER),
        expression("nat", type=nftables.DNAT, family=_family_of(vip).number, reg_addr_min=REGISTER),
    ]
    return _TABLE.rule(_chain(vip), rule)


def _new_set(name: str, set_id: int, /, *flags: str, **attributes: object) -> bytes:
    attributes |= {"name": name, "id": set_id, "flags": frozenset(f"NFT_SET_{flag}" for flag in flags)}
    return _TABLE.request(nftsocket.nft_set_msg, nftsocket.NFT_MSG_NEWSET, NLM_F_CREATE, **attributes)


def _elements(kind: int, set_name: str, elements: Sequence[Nested], **attributes: object) -> bytes:
    return _TABLE.request(nftsocket.nft_set_elem_list_msg, kind, set=set_name, elements=elements, **attributes)


def _element(key: bytes, **attributes: object) -> Nested:
    return nested("SET_ELEM", key=data(key), **attributes)


def _family_of(address: str) -> _Family:
    return _IPV6 if ":" in address else _IPV4


def _packed(address: str) -> bytes:
    return ipaddress.ip_address(address).packed


def _chain(vip: str) -> str:
    return "vip_" + vip.replace(":", "_")
