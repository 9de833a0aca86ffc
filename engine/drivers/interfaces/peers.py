"""The interface to other nodes of a swarm: byte streams on which both sides have proved who they are.

The messages, and what a certificate's owner may do, are in engine/raft/peers.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol, override

import trio

from engine.lib.errors import DriverError, ErrorKind

LOST_S = 4.0
"""A connection ends if the other machine does not acknowledge data for this long: it may have lost its power."""


class PeerGone(DriverError):  # noqa: N818 - it says what the peer is
    """The connection has ended, or an invalid message arrived."""

    def __init__(self, message: str, errno: int = 0) -> None:
        super().__init__("talk to another node", message, kind=ErrorKind.UNAVAILABLE, errno=errno, retriable=True)


class Credentials(NamedTuple):
    """A node's keys for TLS, in PEM.

    Attributes:
        roots: The trusted roots. One must have signed the other side's certificate; a client without any trusts all.
        key: This node's private key; empty for a node that is joining.
        certificate: This node's certificate, followed by intermediate certificates; empty for a node that is joining.
    """

    roots: tuple[str, ...] = ()
    key: bytes = b""
    certificate: bytes = b""

    @override
    def __repr__(self) -> str:
        return "Credentials(***)"


class Channel(NamedTuple):
    """An established connection.

    Attributes:
        certificate: The other side's certificate, verified, in DER; empty if it showed none.
        local: This side's IP address.
        remote: The other side's IP address.
    """

    stream: trio.abc.Stream
    certificate: bytes
    local: str
    remote: str


class Caller(Protocol):
    """An accepted connection before its handshake."""

    host: str
    """The IP address of the other side; "" if it has disconnected."""

    async def handshake(self, credentials: Credentials) -> Channel:
        """Run the handshake, in which a client may show no certificate, but not an invalid one.

        Raises:
            PeerGone: The handshake has failed. The connection is closed, as it is after a cancellation.
        """
        ...


class PeerListener(Protocol):
    """A bound port."""

    port: int

    async def serve(self, begin: Callable[[Caller], object]) -> None:
        """Call `begin` with each connection, until cancelled."""
        ...

    async def aclose(self) -> None: ...


class PeerNetwork(Protocol):
    """Opens connections between nodes. No method has a deadline; callers set their own."""

    async def listen(self, host: str, port: int) -> PeerListener:
        """Bind a port, or any free one for 0. Raises DriverError with Docker's message."""
        ...

    async def connect(self, host: str, port: int, credentials: Credentials) -> Channel:
        """Connect to a node. If it refuses this node's certificate, the first read may fail instead of this call.

        Raises:
            PeerGone: Nothing was sent.
        """
        ...
