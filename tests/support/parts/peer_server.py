"""Serves the connections between the nodes of a swarm."""

import contextlib
import datetime
from collections.abc import AsyncIterator

import trio
import trio.testing

from engine.aggregates.values.swarm.cluster import Role
from engine.drivers.interfaces.peers import Credentials, PeerGone
from engine.drivers.linux.peers import TlsNetwork
from engine.raft.peers import certificates
from engine.raft.peers.frames import CALL, CALL_REPLY, Call, CallReply, CallsHello, FirstFrame, RootReply, RootRequest
from engine.raft.peers.secure import SecureStream, dial
from engine.raft.peers.server import PeerServer

NOW = datetime.datetime.now(datetime.UTC)
ROOT = certificates.new_root(NOW)
HOST = "127.0.0.1"


def keys_of(role: Role, root: certificates.Root = ROOT, *trusted: certificates.Root, days: int = 1) -> Credentials:
    key = certificates.new_key()
    now = NOW if days > 0 else NOW + datetime.timedelta(days=days - 1)
    certificate = certificates.sign(
        root, certificates.request_of(key), node_id="n", role=role, cluster_id="c", now=now, expiry_s=86400
    )
    roots = tuple(issuer.trust.certificate for issuer in trusted or (root,))
    return Credentials(key=key, certificate=certificate, roots=roots)


class Echo:
    async def handle(self, first: FirstFrame, connection: SecureStream) -> None:
        if isinstance(first, RootRequest):
            await connection.frames.send(RootReply(ROOT.trust.certificate))
        elif isinstance(first, CallsHello):
            call = await connection.frames.receive(CALL)
            await connection.frames.send(CallReply(call.number, call.request))
        else:
            raise AssertionError("a bug of the handler")  # noqa: TRY004


@contextlib.asynccontextmanager
async def served(keys: Credentials) -> AsyncIterator[tuple[str, int]]:
    async with trio.open_nursery() as nursery:
        listener = await TlsNetwork().listen(HOST, 0)
        nursery.start_soon(PeerServer(lambda: keys, Echo()).run, listener)
        yield HOST, listener.port
        nursery.cancel_scope.cancel()


async def echoes(address: tuple[str, int], keys: Credentials) -> bool:
    try:
        connection = await dial(TlsNetwork(), address, keys)
        await connection.frames.send(CallsHello(""))
        await connection.frames.send(Call(1, b"x" * 100_000))
        return await connection.frames.receive(CALL_REPLY) == CallReply(1, b"x" * 100_000)
    except PeerGone:
        return False
