"""An external CA signs for a swarm whose managers do not have the root's key."""

import contextlib
import json
from collections.abc import AsyncIterator, Callable
from random import Random

import pytest
import trio

from engine.aggregates.values.swarm.cluster import Role
from engine.drivers.interfaces.peers import Caller, Credentials, PeerGone
from engine.lib.errors import DriverError
from engine.raft.peers import certificates
from engine.swarm.identity import utc
from tests.simulation.drivers.peers import SimulatedPeers
from tests.simulation.faults import SimulatedClock
from tests.simulation.swarm.swarm import Refused, Swarm, must
from tests.support.stories.swarms import given

NOW, ADDRESS = utc(SimulatedClock.BEGAN_NS), "10.9.0.99"
ROOT, NEXT = certificates.new_root(NOW), certificates.new_root(NOW)


class Cfssl:
    """An external CA. `damage` changes each of its responses."""

    damage: Callable[[bytes], bytes] = bytes

    def __init__(self) -> None:
        key = certificates.new_key()
        certificate = self._sign(
            certificates.request_of(key), {"CN": "ca", "names": [{"O": "ca"}], "SerialNumber": "0"}
        )
        self._credentials = Credentials((), key, certificate)

    @staticmethod
    def _sign(request: bytes, subject: dict) -> bytes:
        peer = int(subject["SerialNumber"])
        return certificates.sign(
            ROOT, request, node_id=subject["CN"], role=Role.MANAGER if peer else Role.WORKER, peer=peer,
            cluster_id=subject["names"][0]["O"], now=NOW, expiry_s=86400,
        )  # fmt: skip

    async def answer(self, caller: Caller) -> None:
        with contextlib.suppress(PeerGone, ValueError):  # the manager has hung up
            async with (await caller.handshake(self._credentials)).stream as stream:
                request = json.loads((await stream.receive_some()).partition(b"\r\n\r\n")[2])
                if "extensions" in request:
                    signed = certificates.cross_signed(ROOT, NEXT.trust)
                else:
                    signed = self._sign(request["certificate_request"].encode(), request["subject"]).decode()
                body = json.dumps({"success": True, "result": {"certificate": signed}})
                await stream.send_all(self.damage(f"HTTP/1.0 200 OK\r\n\r\n{body}".encode()))


@contextlib.asynccontextmanager
async def cfssl(swarm: Swarm) -> AsyncIterator[Cfssl]:
    server, listener = Cfssl(), await SimulatedPeers(swarm.switch, ADDRESS, SimulatedClock()).listen(ADDRESS, 443)
    async with contextlib.aclosing(listener), trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, lambda caller: nursery.start_soon(server.answer, caller))
        yield server
        nursery.cancel_scope.cancel()


async def configure(swarm: Swarm, **fields: object) -> None:
    cluster = await must(swarm.leader, "GET", "/swarm")
    cluster["Spec"]["CAConfig"].update(fields)
    await must(swarm.leader, "POST", f"/swarm/update?version={cluster['Version']['Index']}", cluster["Spec"])
    await swarm.wait_until_settled()


async def go_external(swarm: Swarm) -> None:
    external = {"Protocol": "cfssl", "URL": f"https://{ADDRESS}/api/v1/cfssl/sign", "CACert": ROOT.trust.certificate}
    await configure(swarm, SigningCACert=ROOT.trust.certificate, ExternalCAs=[external])


@pytest.mark.slow
@given(2, others=1)
async def test_a_swarm_rotates_to_an_external_ca_and_back(swarm: Swarm) -> None:
    first, second, new = swarm.hosts
    with pytest.raises(Refused, match=r"400 .* reachable external CA corresponding to the desired"):
        await go_external(swarm)
    async with cfssl(swarm):
        await go_external(swarm)
    assert (first.manager.swarm.root.key, second.manager.identity.trust) == (None, ROOT.trust)
    with pytest.raises(Refused, match="no external CA has signed"):
        await swarm.join(new, "Manager", second)
    with pytest.raises(Refused, match="corresponding to the current"):
        await configure(swarm, ExternalCAs=[])
    async with cfssl(swarm):
        await swarm.join(new, "Manager", second)
        await configure(swarm, SigningCACert=NEXT.trust.certificate, SigningCAKey=NEXT.key.decode(), ExternalCAs=[])
    assert (new.manager.identity.trust, len(await must(new, "GET", "/nodes"))) == (NEXT.trust, 3)


@pytest.mark.slow
@given(1)
async def test_damaged_replies_and_requests_cause_only_ordinary_errors(swarm: Swarm) -> None:
    draw, key, authority = Random(7), certificates.new_key(), swarm.leader.manager.authority

    def damage(data: bytes) -> bytes:
        at = draw.randrange(draw.choice((70, len(data))))
        return data[:at] + draw.choice((b"A", b"[" * 5000, draw.randbytes(1))) + data[at + 1 :] * draw.randrange(2)

    async with cfssl(swarm) as server:
        await go_external(swarm)
        with pytest.raises(DriverError, match="must not ask for names"):
            await authority.sign("n", 0, certificates.request_of(key, like=ROOT.trust.certificate))
        server.damage = damage
        for _ in range(200):
            with contextlib.suppress(DriverError):
                signed = await authority.sign("n", 0, certificates.request_of(key))
                assert certificates.signer_of(signed, [ROOT.trust.certificate]) == ROOT.trust


@pytest.mark.slow
@given(1, others=1)
async def test_a_node_that_cannot_join_does_not_learn_the_secrets_in_the_url_of_the_ca(swarm: Swarm) -> None:
    first, new = swarm.hosts
    async with cfssl(swarm):
        await go_external(swarm)
        url = f"https://user:hidden@{ADDRESS}/sign?token=hidden"
        await configure(swarm, ExternalCAs=[{"Protocol": "cfssl", "URL": url}])
    with pytest.raises(Refused, match="no external CA has signed") as refusal:
        await swarm.join(new, "Worker", first)
    assert "hidden" not in str(refusal.value)
