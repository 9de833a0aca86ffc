"""Networks whose containers have their own links on an interface of the host: the common part of macvlan and ipvlan.

Owns: the parent interface (an existing one, or created by the network: a VLAN of another, or a dummy if none is named),
and the link of an endpoint, which is created in the container's namespace and has no end on the host. Does not know:
the modes (macvlan.py, ipvlan.py). These networks have no published ports, because containers are directly on the
physical network.

Source: moby daemon/libnetwork/drivers/{macvlan,ipvlan}.
"""

import errno
import os
import socket
from abc import ABC, abstractmethod

import msgspec

from engine.aggregates.values.ids import short
from engine.aggregates.values.network.drivers import NetworkDriver
from engine.drivers.interfaces.network import Join, NetworkSpec
from engine.drivers.linux.network import marks
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.netlink.links import Attributes, Link
from engine.lib.errors import DriverError, ErrorKind

PARENT = "parent"
_VLAN_MAX = 4094
_NO_SUCH_INDEX = 0x7FFFFFF0
"""An index that no link has."""


class Parent(msgspec.Struct, frozen=True, kw_only=True):
    """The host interface on which a network's links are created.

    Attributes:
        under: If it is a VLAN, the interface that carries it; otherwise "".
        vlan: The VLAN id.
        dummy: Whether it is a dummy interface.
    """

    name: str
    under: str = ""
    vlan: int = 0
    dummy: bool = False


class ParentInterfaceDriver(ABC):
    """The base of macvlan's and ipvlan's `LinkDriver`. The name in `record` is also the kernel's kind of link."""

    record: NetworkDriver

    @abstractmethod
    def data(self, spec: NetworkSpec) -> Attributes:
        """Return the attributes of a link's mode. Raises DriverError(INVALID)."""

    def parent_of(self, spec: NetworkSpec) -> Parent:
        """Return the parent in the options: `eth0`, `eth0.10`, or none. Raises DriverError(INVALID)."""
        name = spec.options.get(PARENT, "")
        if not name:
            return Parent(name=f"{self.record.parent}{short(spec.network_id)}", dummy=True)
        if name == "lo":
            raise _invalid(f"loopback interface is not a valid {self.record.name} parent link")
        under, dot, number = name.rpartition(".")
        if not dot:
            return Parent(name=name)
        if not number.isdecimal() or not 1 <= int(number) <= _VLAN_MAX:
            return Parent(name=name)  # it may exist with exactly this name
        return Parent(name=name, under=under, vlan=int(number))

    def create(self, route: socket.socket, spec: NetworkSpec, engine_id: str) -> None:
        """Create the parent if necessary, all or nothing. Raises DriverError."""
        self._assert_supported(route, self.data(spec))
        parent = self.parent_of(spec)
        link = links.find(route, parent.name)
        if link is None:
            link = self._make(route, marks.alias(spec.network_id, engine_id), parent)
        if not link.up and marks.belongs_to(link, spec.network_id):
            transport.transact(route, [links.set_up(link.index)])

    def _assert_supported(self, route: socket.socket, data: Attributes) -> None:
        """Probe for this kind of link by requesting one without a parent: only kernels that lack it say EOPNOTSUPP."""
        with open("/proc/thread-self/ns/net") as netns:
            try:
                transport.transact(
                    route, [links.new_sublink("ishmael-probe", _NO_SUCH_INDEX, self.record.name, data, netns.fileno())]
                )
            except OSError as error:
                if error.errno == errno.EOPNOTSUPP:
                    raise _creation_failed(
                        "failed to create the network", f"{self.record.name} interfaces", error
                    ) from error

    def _make(self, route: socket.socket, alias: str, parent: Parent) -> Link:
        if parent.dummy:
            request = links.new_dummy(parent.name)
        elif parent.under:
            under = links.find(route, parent.under)
            if under is None:
                raise _invalid(f"failed to find master interface {parent.under} on the Docker host: Link not found")
            request = links.new_vlan(parent.name, under.index, parent.vlan)
        elif "." in parent.name:
            raise _invalid(f"vlan id must be between 1-{_VLAN_MAX}, received: {parent.name.rpartition('.')[2]}")
        else:
            raise _invalid(f"invalid subinterface vlan name {parent.name}, example formatting is eth0.10")
        try:
            transport.transact(route, [request, links.mark(parent.name, alias)])
        except OSError as error:
            link_kind = "dummy interfaces" if parent.dummy else "VLAN interfaces"
            raise _creation_failed(
                f"failed to create the {self.record.name} parent {parent.name}", link_kind, error
            ) from error
        link = links.find(route, parent.name)
        assert link is not None, "a link just made is there"
        return link

    def remove(self, route: socket.socket, spec: NetworkSpec) -> None:
        """Delete the parent if the network created it. Idempotent."""
        link = links.find(route, self.parent_of(spec).name)
        if link is not None and marks.belongs_to(link, spec.network_id):
            transport.transact(route, [links.delete_link_at(link.index)])

    def connect(self, route: socket.socket, join: Join, netns_fd: int, inside: socket.socket) -> int:
        name = self.parent_of(join.network).name
        parent = links.find(route, name)
        if parent is None:
            message = f"the host has no interface {name}, the parent of network {short(join.network.network_id)}"
            raise DriverError("join", message, kind=ErrorKind.NOT_FOUND)
        request = links.new_sublink(join.interface, parent.index, self.record.name, self.data(join.network), netns_fd)
        try:
            transport.transact(route, [request])
        except OSError as error:
            link_kind = f"{self.record.name} interfaces"
            raise _creation_failed(
                f"failed to create the {self.record.name} port on {parent.name}", link_kind, error
            ) from error
        link = links.find(inside, join.interface)
        assert link is not None, "a link just made is there"
        return link.index


def _creation_failed(action: str, link_kind: str, error: OSError) -> DriverError:
    if error.errno == errno.EOPNOTSUPP:
        message = f"{action}: this kernel has no {link_kind}"
        return DriverError("create", message, kind=ErrorKind.NOT_IMPLEMENTED, errno=errno.EOPNOTSUPP)
    reason = os.strerror(error.errno).lower() if error.errno else str(error)
    return DriverError("create", f"{action}: {reason}", errno=error.errno or 0)


def _invalid(message: str) -> DriverError:
    return DriverError("create", message, kind=ErrorKind.INVALID)
