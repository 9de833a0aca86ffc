"""A connection to another node of the cluster, with the identity in its certificate.

Owns the deadline for connecting, and the check that the other side is a manager. Does not know: TLS (the driver in
engine/drivers/interfaces/peers.py), the messages.
"""

from typing import NamedTuple

import trio

from engine.aggregates.values.swarm.cluster import Role
from engine.drivers.interfaces.peers import Channel, Credentials, PeerGone, PeerNetwork
from engine.raft.peers.certificates import Identity, InvalidCertificateError, identity_of
from engine.raft.peers.frames import WORKER_BYTES_MAX, Frames

CONNECT_S = 5.0
_MAPPED_PREFIX = "::ffff:"
"""A socket that listens for both families shows this in front of an IPv4 address."""


class SecureStream(NamedTuple):
    """A TLS connection to another node.

    Attributes:
        identity: The identity of the other side; None if it has shown no certificate.
        local: This side's IP address.
        remote: The other side's IP address.
    """

    frames: Frames
    identity: Identity | None
    local: str
    remote: str


async def identified(channel: Channel) -> SecureStream:
    """Return the channel with the identity in the other side's certificate.

    Raises:
        PeerGone: The certificate is not that of a node. The channel is closed.
    """
    frames = Frames(channel.stream)
    try:
        identity = identity_of(channel.certificate) if channel.certificate else None
    except InvalidCertificateError as error:
        await frames.aclose()
        raise PeerGone(f"no secure connection: {error}") from error
    remote = channel.remote.removeprefix(_MAPPED_PREFIX) if "." in channel.remote else channel.remote
    return SecureStream(frames, identity, channel.local, remote)


async def dial(
    network: PeerNetwork, address: tuple[str, int], credentials: Credentials, node_id: str = ""
) -> SecureStream:
    """Connect to a manager. A worker that has taken its address is refused, although the same root signed for it.

    With a `node_id`, only that node is accepted, also with the certificate that it had before its promotion.

    Raises:
        PeerGone: There is no connection. Nothing was sent to the other node.
    """
    host, port = address
    with trio.move_on_after(CONNECT_S):
        connection = await identified(await network.connect(host, port, credentials))
        if not credentials.roots:  # anybody may have answered
            connection.frames.bytes_max = WORKER_BYTES_MAX
        identity = connection.identity
        if identity is not None and (identity.node_id == node_id if node_id else identity.role is Role.MANAGER):
            return connection
        await connection.frames.aclose()
        raise PeerGone(f"{host}:{port} is not node {node_id}" if node_id else f"{host}:{port} is not a manager")
    raise PeerGone(f"{host}:{port} does not answer")
