"""A node's request to join a cluster (peer_requests.py is the other side), and the trial of its addresses.

The node gets the root certificate over a connection that it cannot verify yet, and compares its digest with the one in
the join token. Everything else uses a second connection, to a manager whose certificate that root has signed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.swarm.membership import NodeAddresses
from engine.aggregates.values.network.interfaces import HostInterface
from engine.aggregates.values.swarm.cluster import refused
from engine.drivers.interfaces.peers import Credentials, PeerNetwork
from engine.errors import DriverError, Reason, Rejected
from engine.eventlog.cluster_keys import NodeKeys
from engine.peers import certificates
from engine.peers.frames import JOIN_REPLY, ROOT_REPLY, JoinReply, JoinRequest, PeerGone, Refusal, RootRequest
from engine.peers.secure import SecureStream, dial
from engine.planning.swarm.membership import (
    ANY_ADDRESS,
    JOIN_S,
    PORT,
    AddressRequest,
    JoinSwarm,
    node_addresses,
    split_address,
)


class Place(NamedTuple):
    """The data of an admitted node."""

    joined: JoinReply
    keys: NodeKeys
    addresses: NodeAddresses


async def ask_to_join(network: PeerNetwork, request: JoinSwarm, interfaces: Sequence[HostInterface]) -> Place:
    """Ask one manager after the other. Raises Rejected, and DriverError if none can be reached."""
    if not certificates.is_token(request.token):
        raise Rejected(Reason.INVALID, "invalid join token")
    failure: DriverError | None = None
    for manager in request.managers:
        address = split_address(manager, PORT)
        try:
            root = await _trusted_root(network, address, request.token)
            return await _ask(network, address, root, request, interfaces)
        except PeerGone as gone:
            failure = gone
    assert failure is not None, "there is a manager to ask"
    raise failure


async def _trusted_root(network: PeerNetwork, address: tuple[str, int], token: str) -> str:
    """Raises Rejected if the address belongs to another cluster."""
    connection = await dial(network, address, Credentials())
    reply = await _exchange(connection, RootRequest())
    if not certificates.check_root(token, reply):
        words = (
            "remote CA does not match fingerprint: the join token is of another swarm, or its root was rotated since"
        )
        raise Rejected(Reason.INVALID, words)
    return reply


async def _exchange(connection: SecureStream, question: RootRequest) -> str:
    try:
        with trio.move_on_after(JOIN_S):
            await connection.frames.send(question)
            reply = await connection.frames.receive(ROOT_REPLY)
            if isinstance(reply, Refusal):
                raise PeerGone(reply.message)
            return reply.certificate
        raise PeerGone(f"{connection.remote} does not answer")
    finally:
        await connection.frames.aclose()


async def _ask(
    network: PeerNetwork,
    address: tuple[str, int],
    root: str,
    request: JoinSwarm,
    interfaces: Sequence[HostInterface],
) -> Place:
    connection = await dial(network, address, Credentials(roots=(root,)))
    try:
        addresses = node_addresses(request.addresses, interfaces, reached_by=connection.local)
        key = certificates.new_key()
        question = JoinRequest(
            token=request.token,
            request=certificates.request_of(key),
            addresses=addresses,
            availability=request.availability,
            cannot_listen=await _cannot_listen(network, *split_address(addresses.listen, PORT)),
        )
        with trio.move_on_after(JOIN_S):
            await connection.frames.send(question)
            reply = await connection.frames.receive(JOIN_REPLY)
            if isinstance(reply, Refusal):
                no = refused(reply.code, reply.message)
                raise PeerGone(no.message) if no.reason is Reason.UNAVAILABLE else no  # another manager may do it
            values = reply.manager.values if reply.manager is not None else b""
            keys = NodeKeys(values=values, node=key, certificate=reply.certificate, roots=reply.roots)
            return Place(reply, keys, addresses)
        raise PeerGone(f"{connection.remote} does not answer")
    finally:
        await connection.frames.aclose()


async def addresses_after_fork(
    network: PeerNetwork,
    own: NodeAddresses,
    wishes: AddressRequest,
    interfaces: Sequence[HostInterface],
    *,
    is_listening: bool,
) -> NodeAddresses:
    """Return the addresses with which a manager goes on alone: its own, unless the user names others. They are tried
    first, because a fork cannot be undone. is_listening: whether the manager holds its own port. Raises Rejected."""
    addresses = own
    if wishes.advertise or wishes.data_path or split_address(wishes.listen, PORT) != (ANY_ADDRESS, PORT):
        advertise = wishes.advertise or split_address(own.advertise, PORT)[0]
        addresses = node_addresses(replace(wishes, advertise=advertise), interfaces)
    elif is_listening:
        return own
    host, port = split_address(addresses.listen, PORT)
    is_own_port = is_listening and port == split_address(own.listen, PORT)[1]
    if words := await _cannot_listen(network, host, 0 if is_own_port else port):
        raise Rejected(Reason.SYSTEM, words)
    return addresses


async def _cannot_listen(network: PeerNetwork, host: str, port: int) -> str:
    """Try a port before the cluster gets a manager that could never take part. Return the error, or "". Each node that
    joins does it, because a token does not show its role."""
    try:
        await (await network.listen(host, port)).aclose()
    except DriverError as error:
        return error.message
    return ""
