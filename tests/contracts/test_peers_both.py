"""The port `PeerNetwork`: the same expectations of TLS over TCP and of the simulated network."""

import contextlib
from random import Random

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa

from engine.aggregates.values.swarm.cluster import Role
from engine.drivers.interfaces.peers import Caller, Credentials, PeerGone, PeerNetwork
from engine.drivers.linux.peers import TlsNetwork
from engine.lib.clock import SystemClock
from engine.lib.errors import DriverError
from engine.raft.peers import certificates
from tests.simulation.drivers.peers import SimulatedPeers, Switch
from tests.support.parts.peer_certificates import IS_CA, brought
from tests.support.parts.peer_server import HOST, NOW, ROOT, keys_of


@pytest.fixture(params=["tls", "simulated"])
def network(request: pytest.FixtureRequest) -> PeerNetwork:
    return TlsNetwork() if request.param == "tls" else SimulatedPeers(Switch(Random(1)), HOST, SystemClock())


async def seen_as(network: PeerNetwork, client: Credentials, server: Credentials) -> bytes:
    """Return what the server says about the client; nothing if one refuses the other."""

    async def greet(caller: Caller) -> None:
        with contextlib.suppress(PeerGone, trio.BrokenResourceError):
            channel = await caller.handshake(server)
            async with channel.stream:
                await channel.stream.send_all(b"node" if channel.certificate else b"stranger")

    received = b""
    async with contextlib.aclosing(await network.listen(HOST, 0)) as listener, trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, lambda caller: nursery.start_soon(greet, caller))
        with contextlib.suppress(PeerGone, trio.BrokenResourceError):
            channel = await network.connect(HOST, listener.port, client)
            assert (certificates.identity_of(channel.certificate).role, channel.remote) == (Role.MANAGER, HOST)
            async with channel.stream:
                received = b"".join([piece async for piece in channel.stream])
        nursery.cancel_scope.cancel()
    return received


async def test_both_sides_check_certificates(network: PeerNetwork) -> None:
    manager, foreign = keys_of(Role.MANAGER), certificates.new_root(NOW)
    assert await seen_as(network, keys_of(Role.WORKER), manager) == b"node"
    assert await seen_as(network, Credentials(), manager) == b"stranger"
    assert not await seen_as(network, keys_of(Role.WORKER, ROOT, foreign), manager)
    assert not await seen_as(network, keys_of(Role.WORKER, days=-2), manager)
    assert not await seen_as(network, keys_of(Role.WORKER), keys_of(Role.MANAGER, days=-2))
    other = keys_of(Role.WORKER, foreign, ROOT)
    assert not await seen_as(network, other, manager)
    crossed = other._replace(certificate=other.certificate + certificates.cross_signed(ROOT, foreign.trust).encode())
    assert await seen_as(network, crossed, manager) == b"node"


async def test_roots_of_other_tools_work_before_during_and_after_a_rotation(network: PeerNetwork) -> None:
    for root in (
        brought(IS_CA, x509.SubjectKeyIdentifier(b"any"), now=NOW),
        brought(IS_CA, issuer="a company", now=NOW),
        brought(IS_CA, key=rsa.generate_private_key(65537, 2048), now=NOW),
    ):
        assert await seen_as(network, keys_of(Role.WORKER, root), keys_of(Role.MANAGER, root)) == b"node"
        for old, new in ((ROOT, root), (root, ROOT)):
            manager = keys_of(Role.MANAGER, new, new, old)
            chain = manager.certificate + certificates.cross_signed(old, new.trust).encode()
            for worker in (keys_of(Role.WORKER, old), keys_of(Role.WORKER, new)):
                assert await seen_as(network, worker, manager._replace(certificate=chain)) == b"node"


async def test_a_port_has_one_listener_and_refuses_connections_without_it(network: PeerNetwork) -> None:
    async with contextlib.aclosing(await network.listen(HOST, 0)) as listener:
        with pytest.raises(DriverError, match="bind: address already in use"):
            await network.listen(HOST, listener.port)
    with pytest.raises(PeerGone, match=r"cannot be reached: connection refused$"):
        await network.connect(HOST, listener.port, Credentials())
