"""A node's request to join a swarm, and the trial of its addresses. manager/admission.py is the other side.

The node gets the root certificate over a connection that it cannot verify yet, and compares its digest with the one in
the join token. Everything else uses a second connection, to a manager whose certificate that root has signed.
"""

from collections.abc import Sequence
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.swarm.membership import AddressRequest, NodeAddresses
from engine.aggregates.values.network.interfaces import HostInterface
from engine.aggregates.values.swarm.cluster import PROTOCOL, refused
from engine.drivers.interfaces.peers import Credentials, PeerGone, PeerNetwork
from engine.eventlog.cluster_keys import NodeKeys
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.swarm.membership import ANY_ADDRESS, JOIN_S, PORT, JoinSwarm, node_addresses, split_address
from engine.raft.peers import certificates
from engine.raft.peers.frames import JOIN_REPLY, ROOT_REPLY, JoinReply, JoinRequest, Refusal, RootRequest
from engine.raft.peers.secure import SecureStream, dial


class JoinResult(NamedTuple):
    """The manager's reply to a node that it has admitted, with that node's new keys and addresses."""

    joined: JoinReply
    keys: NodeKeys
    addresses: NodeAddresses


async def ask_to_join(network: PeerNetwork, request: JoinSwarm, interfaces: Sequence[HostInterface]) -> JoinResult:
    """Ask one manager after the other. Raises Rejected, and DriverError if none can be reached."""
    if not certificates.is_token(request.token):
        raise Rejected(Reason.INVALID, "invalid join token")
    failure: DriverError | None = None
    for manager in request.managers:
        address = split_address(manager, PORT)
        try:
            root = await _trusted_root(network, address, request.token)
            return await _request_admission(network, address, root, request, interfaces)
        except PeerGone as error:
            failure = error
    assert failure is not None, "there is a manager to ask"
    raise failure


async def _trusted_root(network: PeerNetwork, address: tuple[str, int], token: str) -> str:
    """Return the root certificate of the manager at an address. Raises Rejected if it is not the token's."""
    connection = await dial(network, address, Credentials())
    reply = await _request_root(connection)
    if not certificates.check_root(token, reply):
        message = "remote CA does not match fingerprint: the join token is outdated or belongs to another swarm"
        raise Rejected(Reason.INVALID, message)
    return reply


async def _request_root(connection: SecureStream) -> str:
    try:
        with trio.move_on_after(JOIN_S):
            await connection.frames.send(RootRequest())
            reply = await connection.frames.receive(ROOT_REPLY)
            if isinstance(reply, Refusal):
                raise PeerGone(reply.message)
            return reply.certificate
        raise PeerGone(f"{connection.remote} does not answer")
    finally:
        await connection.frames.aclose()


async def _request_admission(
    network: PeerNetwork,
    address: tuple[str, int],
    root: str,
    request: JoinSwarm,
    interfaces: Sequence[HostInterface],
) -> JoinResult:
    connection = await dial(network, address, Credentials(roots=(root,)))
    try:
        addresses = node_addresses(request.addresses, interfaces, reached_by=connection.local)
        key = certificates.new_key()
        frame = JoinRequest(
            token=request.token,
            request=certificates.request_of(key),
            addresses=addresses,
            availability=request.availability,
            cannot_listen=await _listen_error(network, *split_address(addresses.listen, PORT)),
            protocol=PROTOCOL,
        )
        with trio.move_on_after(JOIN_S):
            await connection.frames.send(frame)
            reply = await connection.frames.receive(JOIN_REPLY)
            if isinstance(reply, Refusal):
                rejection = refused(reply.code, reply.message)
                raise (
                    PeerGone(rejection.message) if rejection.reason is Reason.UNAVAILABLE else rejection
                )  # another manager may do it
            values = reply.manager.values if reply.manager is not None else b""
            keys = NodeKeys(values=values, node=key, certificate=reply.certificate, roots=reply.roots)
            return JoinResult(reply, keys, addresses)
        raise PeerGone(f"{connection.remote} does not answer")
    finally:
        await connection.frames.aclose()


async def addresses_after_fork(
    network: PeerNetwork,
    current: NodeAddresses,
    requested: AddressRequest,
    interfaces: Sequence[HostInterface],
    *,
    is_listening: bool,
) -> NodeAddresses:
    """Return the addresses for `--force-new-cluster`. They are tried first, because a fork cannot be undone.

    Args:
        network: Used to try the port.
        current: The manager's addresses, which it keeps unless the user names others.
        requested: The user's flags.
        interfaces: The host's network interfaces.
        is_listening: Whether the manager holds its own port.

    Raises:
        Rejected: An address is invalid, or its port is taken.
    """
    addresses = current
    if requested.advertise or requested.data_path or split_address(requested.listen, PORT) != (ANY_ADDRESS, PORT):
        advertise = requested.advertise or split_address(current.advertise, PORT)[0]
        addresses = node_addresses(replace(requested, advertise=advertise), interfaces)
    elif is_listening:
        return current
    host, port = split_address(addresses.listen, PORT)
    holds_port = is_listening and port == split_address(current.listen, PORT)[1]
    if message := await _listen_error(network, host, 0 if holds_port else port):
        raise Rejected(Reason.SYSTEM, message)
    return addresses


async def _listen_error(network: PeerNetwork, host: str, port: int) -> str:
    """Return why a port cannot be opened, or "".

    The swarm must not get a manager that could never take part. Every joining node checks this, because a token does
    not show its role.
    """
    try:
        await (await network.listen(host, port)).aclose()
    except DriverError as error:
        return error.message
    return ""
