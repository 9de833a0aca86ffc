"""The connection to a log server: what is buffered, dropped and sent again; with real sockets."""

import contextlib
import os
import select
import socket
import ssl
import struct
import threading
import time
import unittest.mock
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.aggregates.values.logging.servers import LogServer
from engine.aggregates.values.logging.subject import LogSubject
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging import connect, fluentd
from engine.drivers.linux.logging.servers import queue, server
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.logs import dial, secure
from engine.drivers.linux.supervisor.logs.fluentd import open_fluentd
from engine.drivers.linux.supervisor.logs.journald import send_as_file
from engine.drivers.linux.supervisor.logs.outlet import LEAVE_S, Outlet
from engine.drivers.linux.supervisor.logs.spool import Spool
from engine.drivers.linux.supervisor.loop import Loop
from tests.deadlines import DEADLINE_S
from tests.linux.forking import FORKS_IN_PYTEST
from tests.linux.logs.writers import served
from tests.support.cpu_time import collector_paused
from tests.support.parts.hostile_peers import key_updates, showing, slow_certificate
from tests.support.servers.log_servers import certificate

pytestmark = FORKS_IN_PYTEST

TCP_REPAIR = 19
ONCE: dict[str, Any] = {"wait_s": 1000.0, "wait_max_s": 1000.0}


class Listening:
    """A server from which the test accepts and reads when it wants."""

    def __init__(self, port: int = 0) -> None:
        self.socket = socket.create_server(("127.0.0.1", port))
        self.socket.settimeout(DEADLINE_S)
        self.port: int = self.socket.getsockname()[1]
        self.server = server(LogServer(network="tcp", host="127.0.0.1", port=self.port))

    def accept(self) -> socket.socket:
        connection, _ = self.socket.accept()
        connection.settimeout(DEADLINE_S)
        return connection

    def close(self) -> None:
        self.socket.close()


@pytest.fixture
def listening() -> Iterator[Listening]:
    listener = Listening()
    with contextlib.closing(listener):
        yield listener


@pytest.fixture
def loop() -> Loop:
    return Loop()


def turn_until(loop: Loop, fact: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not fact():
        assert time.monotonic() < deadline, "it did not come true"
        loop.run_once(0.05)


def outlet(loop: Loop, to: dict, fd: int = -1, on_room: Callable[[], None] = lambda: None, **rules: object) -> Outlet:
    merged = {"patience": 0, "wait_s": 0.02, "wait_max_s": 0.1, **rules}
    limits = {name: merged.pop(name) for name in ("limit", "lossy", "entries_max") if name in merged}
    return Outlet(served({"server": to, "queue": {**queue({}, **merged), **limits}}, loop), fd, loop, on_room)  # type: ignore[arg-type]


def fluentd_plan(options: dict[str, str]) -> dict[str, Any]:
    subject = LogSubject(config=options, container_id="c" * 64, name="web")
    return fluentd.plan(LogSpec(driver="fluentd", path="/x", subject=subject))


def test_the_outlet_connects_when_it_has_data_to_send(loop: Loop, listening: Listening) -> None:
    sender = outlet(loop, listening.server)
    sender.enqueue([b"one\n", b"two\n"])
    done: list[int] = []
    sender.leave(lambda: done.append(1))
    turn_until(loop, lambda: done)
    with listening.accept() as connection:
        assert connection.makefile("rb").read() == b"one\ntwo\n"
    assert sender.lost == 0


def test_a_slow_server_fills_the_queue_and_free_space_is_reported(loop: Loop, listening: Listening) -> None:
    room: list[int] = []
    sender = outlet(loop, listening.server, on_room=lambda: room.append(1), limit=100_000)
    entries = [b"%099d\n" % number for number in range(200)]
    written = 0
    while not (sender.full and sender._sock):
        if not sender.full:
            sender.enqueue(entries)
            written += len(entries)
        loop.run_once(0.01)
    room.clear()
    connection = listening.accept()
    received: list[bytes] = []
    reader = threading.Thread(target=lambda: received.append(connection.makefile("rb").read()))
    reader.start()
    turn_until(loop, lambda: room)
    assert not sender.full
    done: list[int] = []
    sender.leave(lambda: done.append(1))
    turn_until(loop, lambda: done)
    reader.join()
    connection.close()
    assert received[0] == b"".join(entries) * (written // len(entries))


def test_unsent_entries_are_delivered_after_a_reconnect(loop: Loop, listening: Listening) -> None:
    sender = outlet(loop, listening.server)
    sender.enqueue([b"first\n"])
    turn_until(loop, lambda: sender._sock)
    with listening.accept() as connection:
        assert connection.recv(100) == b"first\n"
    listening.close()
    turn_until(loop, lambda: not sender._sock)
    sender.enqueue([b"second\n"])
    turn_until(loop, lambda: sender._failures > 2)
    again = Listening(listening.port)
    turn_until(loop, lambda: sender._sock)
    with again.accept() as connection:
        assert connection.recv(100) == b"second\n"
    again.close()
    assert sender.lost == 0


def test_a_delay_of_zero_does_not_connect_without_pause(
    loop: Loop, listening: Listening, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 1000.0)
    attempts: list[Callable[[str, list[int]], None]] = []
    rules = queue({}, patience=0, wait_s=0, wait_max_s=0)
    spec = {"server": listening.server, "queue": rules, "request": lambda action, done: attempts.append(done)}
    Outlet(spec, -1, loop, lambda: None).enqueue([b"line"])
    attempts.pop()("refused", [])
    loop.run_once(0)
    assert not attempts


def test_a_ring_buffer_drops_the_oldest_entries(loop: Loop, listening: Listening) -> None:
    """Mode non-blocking."""
    listening.close()
    sender = outlet(loop, listening.server, lossy=True, limit=1000)
    sender.enqueue([b"%09d\n" % number for number in range(500)])
    assert not sender.full
    assert sender.lost == 400
    again = Listening(listening.port)
    turn_until(loop, lambda: sender._sock)
    with again.accept() as connection:
        assert connection.recv(10) == b"000000400\n"
    again.close()


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ({"mode": "non-blocking"}, range(20_000, 20_001)),
        ({"fluentd-async": "true"}, range(20_000, 20_001)),
        ({"fluentd-async": "true", "mode": "non-blocking", "max-buffer-size": "1250000"}, range(25_000, 25_001)),
        pytest.param({"mode": "non-blocking", "tag": "x" * 2000}, range(7000, 8000), id="memory is bounded"),
    ],
)
def test_the_size_of_a_ring_counts_the_output_and_not_its_encoding(
    loop: Loop, options: dict[str, str], kept: range
) -> None:
    writer = open_fluentd({**fluentd_plan(options), "request": lambda action, done: None}, -1, loop, lambda: None)
    for _ in range(30):
        writer.feed("stdout", (b"x" * 50 + b"\n") * 1000, 0)
    assert 30_000 - writer.lost in kept


def test_a_ring_can_be_limited_to_a_number_of_entries(loop: Loop, listening: Listening) -> None:
    listening.close()
    sender = outlet(loop, listening.server, lossy=True, entries_max=20)
    sender.enqueue([bytes(1000)] * 50)
    assert sender.lost == 30


def test_a_blocking_outlet_drops_messages_after_its_retries_so_that_output_continues(
    loop: Loop, listening: Listening
) -> None:
    """Mode blocking; like moby's drivers, the outlet drops a message after a number of attempts."""
    listening.close()
    room: list[int] = []
    sender = outlet(loop, listening.server, patience=3, limit=1000, on_room=lambda: room.append(1))
    sender.enqueue([b"%09d\n" % number for number in range(500)])
    assert sender.full
    room.clear()
    turn_until(loop, lambda: room)
    assert not sender.full
    assert sender.lost == 400


def test_an_exited_process_does_not_wait_for_its_log_server_for_ever(
    loop: Loop, listening: Listening, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("engine.drivers.linux.supervisor.logs.outlet.LEAVE_S", 0.1)
    listening.close()
    sender = outlet(loop, listening.server, limit=10)
    sender.enqueue([b"never", b"delivered"])
    assert sender.full
    sender.hurry()
    assert not sender.full
    done: list[int] = []
    sender.leave(lambda: done.append(1))
    turn_until(loop, lambda: done)


@pytest.mark.parametrize("is_blocked", [False, True])
def test_a_server_that_is_back_after_a_long_time_gets_the_output_of_a_process_that_then_exits(
    loop: Loop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_blocked: bool
) -> None:
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])

    def advance(seconds: int) -> None:
        for _ in range(seconds):
            now[0] += 1
            loop.run_once(0)

    path = str(tmp_path / "socket")
    to = server(paths=(("unix", path),))
    sender = outlet(loop, to, wait_s=1, wait_max_s=60, limit=1 if is_blocked else 100)
    sender.enqueue([b"one", b"two"])
    advance(90)
    with socket.create_server(path, family=socket.AF_UNIX) as back:
        if is_blocked:
            sender.hurry()
        else:
            sender.leave(lambda: None)
        advance(60)
        assert sender.lost == 0
        with back.accept()[0] as connection:
            assert connection.recv(100) == b"onetwo"


def test_a_slow_server_gets_all_the_output_of_an_exited_process(
    loop: Loop, listening: Listening, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    entries = [b"%024d" % number for number in range(5)]
    sender = outlet(loop, listening.server, acks=True, limit=10)
    sender.enqueue(entries)
    turn_until(loop, lambda: sender._unacked)
    done: list[int] = []
    with listening.accept() as connection:
        for number, entry in enumerate(entries, 1):
            assert sender.full
            assert not done
            connection.sendall(entry)
            turn_until(loop, lambda number=number: len(sender._unacked) == len(entries) - number)  # type: ignore[misc]
            if number == 1:
                sender.hurry()
                sender.leave(lambda: done.append(1))
            now[0] += LEAVE_S * 0.6
            loop.run_once(0)
    assert done
    assert sender.lost == 0


@pytest.mark.parametrize(("lossy", "limit_s"), [(True, 60), (False, 600)])
def test_a_very_slow_server_keeps_an_ended_run_for_a_limited_time(
    loop: Loop, listening: Listening, monkeypatch: pytest.MonkeyPatch, lossy: bool, limit_s: int
) -> None:
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    near, far = socket.socketpair()
    sender = outlet(loop, listening.server, near.detach(), acks=True, lossy=lossy)
    sender.enqueue([bytes(24)] * 200)
    done: list[float] = []
    sender.leave(lambda: done.append(now[0]))
    with far:
        while not done:
            now[0] += 5
            far.sendall(bytes(24))
            loop.run_once(0)
    assert done == [limit_s]


def test_a_ring_stays_bounded_if_its_server_reads_and_never_acknowledges(loop: Loop, listening: Listening) -> None:
    near, far = socket.socketpair()
    sender = outlet(loop, listening.server, near.detach(), acks=True, lossy=True, limit=100_000)
    with far:
        for _ in range(1000):
            sender.enqueue([bytes(10_000)])
            with contextlib.suppress(BlockingIOError):
                far.recv(100_000, socket.MSG_DONTWAIT)
        assert sender.lost > 500
        far.sendall(bytes(24))
        loop.run_once(DEADLINE_S)
        assert far.recv(100_000, socket.MSG_DONTWAIT)


@pytest.mark.parametrize("rules", [{"acks": True, "ack_s": 5}, {"write_s": 5}], ids=["read", "write"])
def test_further_output_does_not_postpone_a_timeout(
    loop: Loop, listening: Listening, monkeypatch: pytest.MonkeyPatch, rules: dict[str, Any]
) -> None:
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    near, far = socket.socketpair()
    sender = outlet(loop, listening.server, near.detach(), lossy=True, **rules, **ONCE)
    with far:
        for _ in range(10):
            sender.enqueue([bytes(24 if "acks" in rules else 1 << 20)])
            now[0] += 1
            loop.run_once(0)
        with pytest.raises(BrokenPipeError):
            far.send(b"too late")


def test_unacknowledged_entries_are_sent_again(loop: Loop, listening: Listening) -> None:
    """The option is `fluentd-request-ack`."""
    entries = [b"one-" + b"1" * 24, b"two-" + b"2" * 24]
    sender = outlet(loop, listening.server, acks=True)
    sender.enqueue(entries)
    turn_until(loop, lambda: sender._unacked)
    with listening.accept() as connection:
        assert connection.recv(1000) == b"".join(entries)
        connection.sendall(b"\x81\xa3ack\xb8" + b"1" * 24)
        turn_until(loop, lambda: len(sender._unacked) == 1)
    turn_until(loop, lambda: sender._dialled_at and not sender._unacked)
    done: list[int] = []
    sender.leave(lambda: done.append(1))
    turn_until(loop, lambda: sender._unacked)
    with listening.accept() as connection:
        assert connection.recv(1000) == entries[1]
        connection.sendall(b"\x81\xa3ack\xd9\x18" + b"2" * 24)
        turn_until(loop, lambda: done)
    assert sender.lost == 0


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize("is_first_connection", [True, False])
async def test_a_server_whose_host_has_forgotten_the_connection_is_noticed(
    loop: Loop, listening: Listening, monkeypatch: pytest.MonkeyPatch, is_first_connection: bool
) -> None:
    monkeypatch.setattr(dial, "KEEPALIVE_S", 1)
    fd = await connect.connect_to_log({"server": listening.server}) if is_first_connection else -1
    sender = outlet(loop, listening.server, fd, acks=True)
    sender.enqueue([b"1" * 24])
    turn_until(loop, lambda: sender._unacked)
    with listening.accept() as connection:
        connection.recv(100)
        connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # It is closed without a packet.
    turn_until(loop, lambda: not sender._unacked)
    turn_until(loop, lambda: sender._unacked)
    with listening.accept() as connection:
        assert connection.recv(100) == b"1" * 24


def test_a_dropped_entry_does_not_rewrite_the_spool(loop: Loop, listening: Listening) -> None:
    listening.close()
    spool_fd = kernel.memfd_create("spool")
    rules = {**queue({}, patience=1, **ONCE), "limit": 10_000}
    spec = {"server": listening.server, "queue": rules, "spool_fd": spool_fd}
    sender = Outlet(served(spec, loop), -1, loop, lambda: None)
    entries = [b"%09d\n" % number for number in range(1200)]
    sender.enqueue(entries[:1100])
    turn_until(loop, lambda: sender.lost)
    with unittest.mock.patch("os.pwrite", wraps=os.pwrite) as pwrite:
        for entry in entries[1100:]:
            sender.enqueue([entry])
    assert sum(len(call.args[1]) for call in pwrite.call_args_list) < 10_000
    assert Spool(spool_fd).load() == entries[200:]
    os.close(spool_fd)


def test_queued_entries_are_found_by_the_next_copier(loop: Loop, listening: Listening) -> None:
    """The first copier is killed; the supervisor has kept the data that its server had not accepted."""
    spool_fd = kernel.memfd_create("spool")
    listening.close()
    rules = queue({}, patience=0, wait_s=0.02, wait_max_s=0.1)
    spec = {"server": listening.server, "queue": {**rules, "limit": 30_000}}
    # It is killed before its next attempt
    once = {**spec, "queue": {**spec["queue"], "wait_s": 60.0, "wait_max_s": 60.0}}
    first = Outlet(served({**once, "spool_fd": os.dup(spool_fd)}, loop), -1, loop, lambda: None)
    entries = [b"%099d\n" % number for number in range(400)]
    first.enqueue(entries[:300])
    turn_until(loop, lambda: first._failures)  # from here on it does nothing more
    first.enqueue(entries[300:])
    again = Listening(listening.port)
    next_loop = Loop()
    second = Outlet(served({**spec, "spool_fd": os.dup(spool_fd)}, next_loop), -1, next_loop, lambda: None)
    assert second.full
    done: list[int] = []
    second.leave(lambda: done.append(1))
    turn_until(second._loop, lambda: done)
    with again.accept() as connection:
        assert connection.makefile("rb").read() == b"".join(entries)
    again.close()
    assert os.fstat(spool_fd).st_size == 0
    os.close(spool_fd)


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(0, 3), st.lists(st.binary(max_size=50), max_size=5)), max_size=20),
    st.integers(0, 100),
)
def test_a_spool_returns_all_unfinished_entries_after_any_sequence_of_operations(steps: list, limit: int) -> None:
    """Compared with a list; an incomplete entry at the end is ignored."""
    fd = kernel.memfd_create("spool")
    with unittest.mock.patch("engine.drivers.linux.supervisor.logs.spool.DEAD_SIZE_MAX", limit):
        spool, model = Spool(fd), []
        for count, entries in steps:
            spool.append(entries)
            model += entries
            spool.drop(count)
            del model[:count]
            assert Spool(fd).load() == model
            assert len(spool) == len(model)
    if model:
        os.ftruncate(fd, os.fstat(fd).st_size - 1)
        assert Spool(fd).load() == model[:-1]
    os.close(fd)


def test_datagrams_without_a_listener_are_dropped_without_blocking(loop: Loop) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    sender = outlet(loop, server(LogServer(network="udp", host="127.0.0.1", port=port)))
    sender.enqueue([b"x"] * 3000)
    done: list[int] = []
    sender.leave(lambda: done.append(1))
    turn_until(loop, lambda: done)


def test_an_oversized_datagram_is_sent_as_a_file(loop: Loop, tmp_path: Path) -> None:
    """The journal accepts this."""
    path = str(tmp_path / "socket")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(path)
        to = server(paths=(("unixgram", path),))
        sender = Outlet(
            served({"server": to, "queue": queue({}, patience=0)}, loop), -1, loop, lambda: None, send_as_file
        )
        sender.enqueue([b"small", b"B" * 5_000_000])
        assert receiver.recv(100) == b"small"
        data, fds, _, _ = socket.recv_fds(receiver, 100, 1)
        assert data == b""
        with open(fds[0], "rb") as file:
            file.seek(0)
            assert file.read() == b"B" * 5_000_000


@pytest.mark.slow
def test_a_servers_certificates_do_not_hold_up_the_loop(loop: Loop, listening: Listening, tmp_path: Path) -> None:
    """The loop copies the output of all containers. Its CPU time is measured, because the machine may be busy."""
    hostile = showing(tmp_path, 4 * slow_certificate(), ssl.PROTOCOL_TLS_SERVER)

    def serve() -> None:
        with contextlib.suppress(OSError):
            hostile.wrap_socket(listening.accept(), server_side=True).close()

    thread = threading.Thread(target=serve)
    thread.start()
    with collector_paused():
        began_s = time.thread_time()
        sender = outlet(loop, server(LogServer(network="tls", host="127.0.0.1", port=listening.port)), **ONCE)
        sender.enqueue([b"not for you"])
        turn_until(loop, lambda: sender._failures)
        assert time.thread_time() - began_s < 0.15
    thread.join()


async def test_a_tls_file_that_never_opens_fails_only_its_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connect, "DEADLINE_S", 0.2)
    os.mkfifo(fifo := tmp_path / "ca.pem")
    to = server(LogServer(network="tls", host="127.0.0.1", port=1), tls={"ca": str(fifo)})
    with pytest.raises(connect.LogServerError, match="timeout"):
        await connect.connect_to_log({"driver": "syslog", "server": to})
    os.close(os.open(fifo, os.O_RDWR))  # ends the thread, if it waits already


def stay_silent(connection: socket.socket) -> None:
    connection.makefile("rb").read()


def leave_at_once(connection: socket.socket) -> None:
    """After this end, Python's `wrap_socket` takes the socket for one that was never connected."""
    connection.shutdown(socket.SHUT_WR)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def ask_for_hellos(connection: socket.socket) -> None:
    deadline = time.monotonic() + 2 * DEADLINE_S
    while time.monotonic() < deadline:
        connection.sendall(10_000 * bytes.fromhex("160303000400000000"))


@pytest.mark.parametrize("behave", [stay_silent, leave_at_once, ask_for_hellos])
def test_a_handshake_that_does_not_end_is_a_failure(
    loop: Loop, listening: Listening, monkeypatch: pytest.MonkeyPatch, behave: Callable[[socket.socket], None]
) -> None:
    """Otherwise a container in mode blocking would wait for ever, whatever its driver's patience is."""
    monkeypatch.setattr(secure, "HANDSHAKE_S", 0.5)

    def serve() -> None:
        with contextlib.suppress(OSError), listening.accept() as connection:
            behave(connection)

    thread = threading.Thread(target=serve)
    thread.start()
    to = server(LogServer(network="tls", host="127.0.0.1", port=listening.port))
    sender = outlet(loop, to, limit=10, patience=1, **ONCE)
    sender.enqueue(20 * [b"entry\n"])
    assert sender.full
    turn_until(loop, lambda: not sender.full)
    thread.join()


def test_tls_is_used_and_the_server_is_verified(loop: Loop, listening: Listening, tmp_path: Path) -> None:
    """The scheme is `tcp+tls`."""
    cert, context = certificate(tmp_path)
    received: list[bytes] = []

    def serve() -> None:
        for _ in range(2):
            with (
                contextlib.suppress(ssl.SSLError),
                context.wrap_socket(listening.accept(), server_side=True) as connection,
            ):
                received.append(connection.makefile("rb").read())

    thread = threading.Thread(target=serve)
    thread.start()
    found = LogServer(network="tls", host="127.0.0.1", port=listening.port)
    stranger = outlet(loop, server(found), **ONCE)
    stranger.enqueue([b"not for you"])
    turn_until(loop, lambda: stranger._failures)
    friend = outlet(loop, server(found, tls={"ca": str(cert)}))
    friend.enqueue([b"%d\n" % number for number in range(50_000)])
    done: list[int] = []
    friend.leave(lambda: done.append(1))
    turn_until(loop, lambda: done)
    thread.join()
    assert received == [b"".join(b"%d\n" % number for number in range(50_000))]


@pytest.mark.slow
def test_key_updates_do_not_hold_up_the_loop(loop: Loop, listening: Listening, tmp_path: Path) -> None:
    """Such records have no data, so OpenSSL would read them in one call for as long as they come."""
    hostile = showing(tmp_path, "", ssl.PROTOCOL_TLS_SERVER)
    hostile.keylog_filename = str(keys := tmp_path / "keys")
    hostile.num_tickets = 0

    def flood() -> None:
        with hostile.wrap_socket(listening.accept(), server_side=True) as connection:
            [line] = [line for line in keys.read_text().splitlines() if line.startswith("SERVER_TRAFFIC_SECRET_0")]
            records = key_updates(bytes.fromhex(line.split()[2]), 30_000)
            with socket.socket(fileno=connection.detach()) as raw, contextlib.suppress(OSError):
                raw.setblocking(True)
                raw.sendall(records)
                raw.recv(100)

    thread = threading.Thread(target=flood)
    thread.start()
    to = server(LogServer(network="tls", host="127.0.0.1", port=listening.port))
    sender = outlet(loop, {**to, "tls": {**to["tls"], "verify": False}}, **ONCE)
    sender.enqueue([b"line"])
    turn_until(loop, lambda: sender._sock)
    with collector_paused():
        began_s = time.thread_time()
        turn_until(loop, lambda: sender._sock is None)
        assert time.thread_time() - began_s < 0.15
    thread.join()


def test_refused_datagrams_follow_the_server_to_its_new_address(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as receiver, socket.socket(type=socket.SOCK_DGRAM) as stale:
        receiver.bind(("127.0.0.1", 0))
        port = receiver.getsockname()[1]
        stale.connect(("127.0.0.2", port))
        sender = outlet(loop, server(LogServer(network="udp", host="127.0.0.1", port=port)), stale.detach())
        monotonic = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 60)

        def arrives() -> bool:
            sender.enqueue([b"line"])
            return bool(select.select([receiver], [], [], 0)[0])

        turn_until(loop, arrives)
        sender.leave(lambda: None)
