"""The interface of a network driver without bridges."""

import socket
from typing import Protocol

from engine.aggregates.values.network.drivers import NetworkDriver
from engine.drivers.interfaces.network import Join, NetworkSpec


class LinkDriver(Protocol):
    """Creates the interfaces of containers directly in their namespaces.

    Addresses, routes and names are set afterwards, as on any network. All methods run on the link thread, and `route`
    is a routing socket of the host.
    """

    @property
    def record(self) -> NetworkDriver: ...

    def create(self, route: socket.socket, spec: NetworkSpec, engine_id: str) -> None:
        """Create the common objects of the network's containers, all or nothing. Raises DriverError."""
        ...

    def remove(self, route: socket.socket, spec: NetworkSpec) -> None:
        """Undo `create`. Idempotent."""
        ...

    def connect(self, route: socket.socket, join: Join, netns_fd: int, inside: socket.socket) -> int:
        """Create the endpoint's link in the namespace, still down, and return its index there.

        `inside` is a routing socket of that namespace. Raises DriverError or OSError.
        """
        ...
