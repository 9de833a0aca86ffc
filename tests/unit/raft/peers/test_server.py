"""The port of managers, and invalid data from strangers: each connection fails alone."""

import contextlib
import random

import msgspec
import pytest
import trio
import trio.testing

from engine.aggregates.values.swarm.cluster import Role
from engine.drivers.interfaces.peers import Credentials, PeerGone
from engine.drivers.linux.peers import Handshakes, TlsNetwork
from engine.raft.peers import certificates, server
from engine.raft.peers.frames import (
    CALL_REPLY,
    FIRST_FRAME,
    REPORT,
    ROOT_REPLY,
    SESSION_MESSAGE,
    UNAUTHENTICATED_BYTES_MAX,
    Call,
    Frames,
    RootReply,
    RootRequest,
)
from engine.raft.peers.secure import (
    dial,
    identified,
)
from tests.deadlines import DEADLINE_S
from tests.support.parts.peer_server import NOW, ROOT, echoes, keys_of, served


async def test_nodes_of_one_cluster_talk_and_others_do_not() -> None:
    """Both sides check certificates."""
    foreign = certificates.new_root(NOW)
    async with served(keys_of(Role.MANAGER)) as address:
        assert await echoes(address, keys_of(Role.WORKER))
        assert not await echoes(address, keys_of(Role.WORKER, foreign))
        assert not await echoes(address, keys_of(Role.WORKER, foreign, ROOT)), "a foreign certificate"
        assert not await echoes(address, keys_of(Role.WORKER, ROOT, foreign)), "a foreign server"
        assert not await echoes(address, keys_of(Role.WORKER, days=-2)), "one that has expired"
        stranger = await dial(TlsNetwork(), address, Credentials((ROOT.trust.certificate,)))
        await stranger.frames.send(RootRequest())
        assert await stranger.frames.receive(ROOT_REPLY) == RootReply(ROOT.trust.certificate)
        with pytest.raises(PeerGone, match="no secure connection"):
            await dial(TlsNetwork(), address, Credentials((foreign.trust.certificate,)))


async def test_a_node_that_trusts_only_the_old_root_talks_to_one_that_has_the_next() -> None:
    """The next root is cross-signed."""
    following = certificates.new_root(NOW)
    renewed = keys_of(Role.MANAGER, following, following, ROOT)
    cross = certificates.cross_signed(ROOT, following.trust).encode()
    renewed = renewed._replace(certificate=renewed.certificate + cross)
    async with served(renewed) as address:
        assert await echoes(address, keys_of(Role.WORKER))
    async with served(keys_of(Role.MANAGER)) as address:
        assert await echoes(address, renewed)


async def test_bad_input_from_an_unauthenticated_peer_affects_only_its_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "GREETING_S", 0.3)
    draw = random.Random(7)
    async with served(keys_of(Role.MANAGER)) as address:
        for size in (0, 1, 5, 300, 70_000):
            raw = await trio.open_tcp_stream(*address)
            with contextlib.suppress(trio.BrokenResourceError):
                await raw.send_all(draw.randbytes(size))
            await raw.aclose()
        silent = [await trio.open_tcp_stream(*address) for _ in range(server.UNAUTHENTICATED_MAX)]
        for frame in (
            b"", b"\0\0\0\0", b"\xff\xff\xff\xff", (UNAUTHENTICATED_BYTES_MAX + 1).to_bytes(4, "big"),
            b"\0\0\0\1\xc1", b"\0\0\0\5" + msgspec.msgpack.encode(["Call"])[:5], b"\0\0\0\4" + b"\x91\x91\x91\x91",
        ):  # fmt: skip
            with contextlib.suppress(PeerGone, trio.BrokenResourceError):
                connection = await dial(TlsNetwork(), address, Credentials())
                await connection.frames._stream.send_all(frame)
                await connection.frames.receive(ROOT_REPLY)
        for stream in silent:
            with contextlib.suppress(trio.BrokenResourceError):
                assert await stream.receive_some(1) == b"", "a stranger that says nothing is shown the door"
        monkeypatch.setattr(server, "GREETING_S", DEADLINE_S)
        assert await echoes(address, keys_of(Role.WORKER))


async def test_silent_connections_lock_no_node_out() -> None:
    """They are more than the port accepts, and all are younger than the node that is joining from elsewhere."""
    async with served(keys_of(Role.MANAGER)) as address:
        joining = await trio.open_tcp_stream(*address, local_address="127.0.0.2")
        silent = [await trio.open_tcp_stream(*address) for _ in range(2 * server.UNAUTHENTICATED_MAX)]
        with trio.fail_after(server.GREETING_S - 1):
            assert await echoes(address, keys_of(Role.WORKER))
            assert await silent[0].receive_some(1) == b""
            stranger = await identified(await Handshakes(server=False).secure(joining, Credentials()))
            await stranger.frames.send(RootRequest())
            assert await stranger.frames.receive(ROOT_REPLY) == RootReply(ROOT.trust.certificate)
        for stream in silent:
            await stream.aclose()


@pytest.mark.parametrize("decoder", [FIRST_FRAME, ROOT_REPLY, CALL_REPLY, REPORT, SESSION_MESSAGE])
async def test_arbitrary_bytes_cause_only_ordinary_errors(decoder: msgspec.msgpack.Decoder) -> None:
    draw = random.Random(7)
    frame = bytearray(msgspec.msgpack.encode(Call(7, b"request")))
    for _ in range(2000):
        damaged = bytes(frame) if draw.random() < 0.5 else draw.randbytes(draw.randrange(60))
        damaged = damaged[: draw.randrange(len(damaged) + 1)] + draw.randbytes(draw.randrange(4))
        local_end, remote_end = trio.testing.memory_stream_pair()
        await remote_end.send_all(len(damaged).to_bytes(4, "big") + damaged)
        with contextlib.suppress(PeerGone):
            await Frames(local_end).receive(decoder)


async def test_a_worker_at_the_address_of_a_manager_is_sent_nothing() -> None:
    async with served(keys_of(Role.WORKER)) as address:
        keys = keys_of(Role.MANAGER)
        with pytest.raises(PeerGone, match="is not a manager"):
            await dial(TlsNetwork(), address, keys)
        with pytest.raises(PeerGone, match="is not node m"):
            await dial(TlsNetwork(), address, keys, "m")
        promoted = await dial(TlsNetwork(), address, keys, "n")
        await promoted.frames.aclose()
