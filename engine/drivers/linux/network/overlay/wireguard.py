"""The WireGuard device through which the tunnels of encrypted networks run. On the link thread; raises OSError.

Each node has its own key, and the cluster's log has the public ones. There is no shared secret.
Source: linux/wireguard.h.
"""

import contextlib
import errno
import socket
from base64 import b64encode
from collections.abc import Iterable

from pyroute2.netlink import CTRL_CMD_GETFAMILY, GENL_ID_CTRL, NETLINK_GENERIC, ctrlmsg
from pyroute2.netlink.generic import wireguard

from engine.aggregates.values.swarm.data_path import DataPath, DataPeer
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.overlay.vxlan import transact_unless

WIRE_LINK = "wg-swarm"
_SUBNET_BITS = 16


def wire_address(number: int) -> str:
    """Return the address of a node inside the device."""
    return f"240.1.{number >> 8}.{number & 255}"


def wireguard_family() -> int:
    """Return WireGuard's number in generic netlink; 0 if the kernel has none."""
    message = ctrlmsg()
    message["cmd"] = CTRL_CMD_GETFAMILY
    message["version"] = 1
    message["attrs"] = [("CTRL_ATTR_FAMILY_NAME", "wireguard")]
    with contextlib.suppress(OSError), transport.open_socket(NETLINK_GENERIC) as generic:
        return int(transport.query(generic, message, GENL_ID_CTRL)[0].get_attr("CTRL_ATTR_FAMILY_ID"))
    return 0


class WireGuardLink:
    """The device, this node's keys, and the peers that are configured on it."""

    def __init__(self, route: socket.socket) -> None:
        self._route = route
        self._private_keys: dict[bytes, bytes] = {}
        """The private keys by public key, the newest last."""
        self._private_key = b""
        self._index = 0
        self._peers: frozenset[DataPeer] = frozenset()

    def add_key(self, public_key: bytes, private_key: bytes) -> None:
        """Replace this node's key. The one in use stays until `ensure` gets a path that names another."""
        in_use = {public: private for public, private in self._private_keys.items() if private == self._private_key}
        self._private_keys = {**in_use, public_key: private_key}

    def ensure(self, path: DataPath, mtu: int) -> None:
        """Sessions with peers that stay are not interrupted, also after a restart of the engine."""
        route = self._route
        if links.find(route, WIRE_LINK) is None:
            transport.transact(route, [links.new_link(WIRE_LINK, "wireguard")])
        index = links.index_of(route, WIRE_LINK)
        peers = frozenset(peer for peer in path.peers if peer.key)
        configured = self._peers if index == self._index else frozenset()
        private_key = self._private_keys.get(path.own.key) or next(reversed(self._private_keys.values()))
        if (index, peers, private_key) != (self._index, configured, self._private_key):
            self._configure(private_key, path.port + 1, configured - peers, peers - configured)
        address = links.new_address(index, wire_address(path.own.number), _SUBNET_BITS)
        transact_unless(route, [links.set_link(index, mtu=mtu, up=True), address], errno.EEXIST)
        self._index = index
        self._peers = peers
        self._private_key = private_key

    def _configure(self, private_key: bytes, port: int, removed: Iterable[DataPeer], added: Iterable[DataPeer]) -> None:
        def of_peer(peer: DataPeer, *attributes: tuple[str, object]) -> links.Attributes:
            return [("WGDEVICE_A_PEERS", [{"attrs": [("WGPEER_A_PUBLIC_KEY", b64encode(peer.key)), *attributes]}])]

        changes: list[links.Attributes] = [
            [("WGDEVICE_A_PRIVATE_KEY", b64encode(private_key)), ("WGDEVICE_A_LISTEN_PORT", port)]
        ]
        changes += [of_peer(peer, ("WGPEER_A_FLAGS", wireguard.WGPEER_F_REMOVE_ME)) for peer in removed]
        for peer in added:
            inner = [
                ("WGALLOWEDIP_A_FAMILY", socket.AF_INET),
                ("WGALLOWEDIP_A_IPADDR", socket.inet_aton(wire_address(peer.number))),
                ("WGALLOWEDIP_A_CIDR_MASK", 32),
            ]
            changes.append(
                of_peer(
                    peer,
                    ("WGPEER_A_ENDPOINT", {"addr": peer.address, "port": port}),
                    ("WGPEER_A_ALLOWEDIPS", [{"attrs": inner}]),
                )
            )
        family = wireguard_family()
        with transport.open_socket(NETLINK_GENERIC) as generic:
            for attributes in changes:
                message = wireguard.wgmsg()
                message["cmd"] = wireguard.WG_CMD_SET_DEVICE
                message["version"] = wireguard.WG_GENL_VERSION
                message["attrs"] = [("WGDEVICE_A_IFNAME", WIRE_LINK), *attributes]
                transport.transact(generic, [transport.encoded(message, family)])
