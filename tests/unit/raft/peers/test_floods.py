"""Floods of cheap bytes on the port of managers: each turn of the loop does a bounded part of them."""

import contextlib
import socket
import ssl
from pathlib import Path

import msgspec
import trio
import trio.testing

from engine.aggregates.values.swarm.cluster import NodeDescription, Role
from engine.raft.peers.frames import REPORT, Frames, Report
from tests.support.cpu_time import collector_paused
from tests.support.parts.hostile_peers import LongestStep, key_updates
from tests.support.parts.peer_server import keys_of, served


async def test_an_unauthenticated_peer_that_only_changes_its_keys_does_not_hold_up_the_loop(tmp_path: Path) -> None:
    """Such records have no data, so OpenSSL would read them in one call for as long as they come."""

    def flood(address: tuple[str, int]) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.keylog_filename = str(keys := tmp_path / "keys")
        with context.wrap_socket(socket.create_connection(address)) as secure:
            assert secure.cipher()[0] == "TLS_AES_256_GCM_SHA384"
            [line] = [line for line in keys.read_text().splitlines() if line.startswith("CLIENT_TRAFFIC_SECRET_0")]
            records = key_updates(bytes.fromhex(line.split()[2]), 50_000)
            with socket.socket(fileno=secure.detach()) as raw, contextlib.suppress(ConnectionError):
                raw.sendall(records)
                raw.shutdown(socket.SHUT_WR)
                raw.recv(1)

    async with served(keys_of(Role.MANAGER)) as address:
        trio.lowlevel.add_instrument(steps := LongestStep())
        with collector_paused():
            await trio.to_thread.run_sync(flood, address)
        trio.lowlevel.remove_instrument(steps)
    assert steps.longest_s < 0.15


async def test_frames_that_arrive_together_each_yield_to_the_loop() -> None:
    """One record holds a thousand of the smallest heartbeats, and a worker has 64 connections."""
    local_end, remote_end = trio.testing.memory_stream_pair()
    frames, report = Frames(local_end), msgspec.msgpack.encode(["Report", {}, ""])
    await remote_end.send_all(1000 * (len(report).to_bytes(4, "big") + report))
    for _ in range(1000):
        with trio.testing.assert_checkpoints():
            assert await frames.receive(REPORT) == Report(NodeDescription(), "")


async def test_a_receive_that_is_cancelled_inside_a_frame_loses_nothing() -> None:
    local_end, remote_end = trio.testing.memory_stream_pair()
    frames, report = Frames(local_end), msgspec.msgpack.encode(["Report", {}, ""])
    await remote_end.send_all(len(report).to_bytes(4, "big"))
    with trio.move_on_after(0.01):
        await frames.receive(REPORT)
    await remote_end.send_all(report)
    assert await frames.receive(REPORT) == Report(NodeDescription(), "")
