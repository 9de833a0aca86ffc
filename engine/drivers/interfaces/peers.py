"""The port to other nodes of a cluster: byte streams on which both sides have proved who they are.

Does not know: the messages, and what a certificate's owner may do (engine/peers).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

import trio

from engine.errors import DriverError, ErrorKind

LOST_S = 4.0
"""A connection ends if the other machine does not acknowledge data for this long: it may have lost its power."""


class PeerGone(DriverError):  # noqa: N818 - it says what the peer is
    """The connection has ended, or an invalid message arrived."""

    def __init__(self, words: str, errno: int = 0) -> None:
        super().__init__("talk to another node", words, kind=ErrorKind.UNAVAILABLE, errno=errno, retriable=True)


class Credentials(NamedTuple):
    """All are PEM. roots: one must have signed the other side's certificate; a client without roots accepts any server.
    key, certificate: of this node, followed by intermediate certificates; empty for a node that is joining."""

    roots: tuple[str, ...] = ()
    key: bytes = b""
    certificate: bytes = b""

    def __repr__(self) -> str:
        return "Credentials(***)"


class Channel(NamedTuple):
    """certificate: the other side's, verified, DER; empty if it showed none. local, remote: IP addresses."""

    stream: trio.abc.Stream
    certificate: bytes
    local: str
    remote: str


class Caller(Protocol):
    """An accepted connection before its handshake."""

    host: str
    """The IP address of the other side; "" if it has disconnected."""

    async def handshake(self, credentials: Credentials) -> Channel:
        """A client may show no certificate, but not an invalid one. Raises PeerGone. The connection is closed unless
        this returns."""
        ...


class PeerListener(Protocol):
    """A bound port."""

    port: int

    async def serve(self, begin: Callable[[Caller], object]) -> None:
        """Call `begin` with each connection, until cancelled."""
        ...

    async def aclose(self) -> None: ...


class PeerNetwork(Protocol):
    """No method has a deadline; callers set their own."""

    async def listen(self, host: str, port: int) -> PeerListener:
        """port: 0 for any free one. Raises DriverError in Docker's words."""
        ...

    async def connect(self, host: str, port: int, credentials: Credentials) -> Channel:
        """Raises PeerGone; then nothing was sent. If the server refuses this node's certificate, the first read may
        fail instead."""
        ...
