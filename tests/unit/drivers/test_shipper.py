"""A session of the shipper, with any output and with a service that is down."""

import contextlib
import json
import socket
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import BinaryIO

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from engine.aggregates.values.logging.subject import LogSubject
from engine.drivers.linux.logging.shipper import bounded_http, server, session
from engine.drivers.linux.logging.shipper.destination import DestinationError
from engine.drivers.linux.logging.shipper.splunk import Splunk
from engine.drivers.linux.supervisor.logs.outlet import ACK_SIZE, DROPPED
from engine.drivers.linux.supervisor.logs.shipped import entries
from engine.drivers.linux.supervisor.logs.shipper_link import HEAD, LAST

END = HEAD.pack(0, 0, LAST) + bytes(ACK_SIZE)


class Collector(Splunk):
    def __init__(self, status: int = 200) -> None:
        options = {"splunk-url": "http://a", "splunk-token": "a", "splunk-format": "json"}
        super().__init__(LogSubject(config=options, container_id="c", name="web"))
        self.status, self.batch_records, self.lines = status, 1, []

    def _request(self, method: str, body: bytes, headers: dict[str, str], what: str) -> None:
        if self.status != 200:
            raise DestinationError("no", self.status)
        self.lines.append(json.loads(body)["event"]["line"])


@contextlib.contextmanager
def shipping(service: Collector, lines: Sequence[bytes]) -> Iterator[BinaryIO]:
    """Yield the acknowledgements. The last must have come at the end."""
    local_end, remote_end = socket.socketpair()
    local_end.settimeout(60)
    with remote_end, ThreadPoolExecutor(1) as thread, local_end, local_end.makefile("rb") as answers:
        thread.submit(session.Session(remote_end, service, "web").run)
        sent = [*entries("stdout", [(line, None) for line in lines], 1), END]
        local_end.sendall(b"".join(sent))
        yield answers
        expected, received = b"".join(message[-ACK_SIZE:] for message in sent), b""
        while len(received.replace(DROPPED, b"")) < len(expected) and (more := answers.read1()):
            received += more
        assert received.replace(DROPPED, b"") == expected


@settings(max_examples=40, deadline=None)
@given(st.lists(st.binary() | st.sampled_from([b'1},"index":"x"', b"[" * 16000, b'"\\ud800"', b"{} {}"]), max_size=8))
def test_any_line_is_one_valid_event(lines: list[bytes]) -> None:
    with shipping(service := Collector(), lines):
        pass
    assert len(service.lines) == len(lines)


def test_a_permanently_refused_batch_does_not_block_later_ones() -> None:
    with shipping(Collector(400), [b"a", b"b"]):
        pass


def test_the_newest_lines_outlast_a_long_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "WAIT_S_MAX", 0.01)
    with shipping(service := Collector(503), [b"%16000d" % number for number in range(100)]) as answers:
        answers.peek(1)
        service.status = 200
    assert service.lines[0] > 0
    assert service.lines[-30:] == list(range(70, 100))


@pytest.mark.parametrize("comes_back", [True, False])
def test_in_mode_non_blocking_only_the_copier_drops_lines(monkeypatch: pytest.MonkeyPatch, comes_back: bool) -> None:
    class Away(Collector):
        attempts = 0

        def _request(self, method: str, body: bytes, headers: dict[str, str], what: str) -> None:
            self.attempts += 1
            self.status = 200 if comes_back and self.attempts > 2 * session.PATIENCE else 503
            super()._request(method, body, headers, what)

    service = Away()
    monkeypatch.setattr(session, "WAIT_S_MIN", 0.0001)
    monkeypatch.setattr(session, "KEPT_BYTES", 100)
    monkeypatch.setattr(server, "_destination", lambda driver, subject: service)
    monkeypatch.setattr(service, "open", lambda: None)
    subject = LogSubject(config={"mode": "non-blocking"}, container_id="c", name="web")
    local_end, remote_end = socket.socketpair()
    local_end.settimeout(60)
    with ThreadPoolExecutor(1) as thread, local_end, local_end.makefile("rb") as answers:
        thread.submit(server._serve, remote_end)
        local_end.sendall(msgspec.json.encode(("splunk", subject)) + b"\n")
        answers.readline()
        local_end.sendall(b"".join(entries("stdout", [(b"%d" % number, None) for number in range(20)], 1)) + END)
        if comes_back:
            answers.read(21 * ACK_SIZE)
            assert service.lines == list(range(20))
        else:
            local_end.shutdown(socket.SHUT_WR)
            assert answers.read() == b""


def test_a_response_without_end_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    clients: list[socket.socket] = []

    def serve(repeated: bytes) -> None:
        with listener.accept()[0] as client, contextlib.suppress(OSError):
            clients.append(client.dup())
            while True:
                client.sendall(repeated)

    monkeypatch.setenv("no_proxy", "*")
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(2) as threads:
        with contextlib.closing(bounded_http.BoundedHttp()) as http:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            threads.submit(serve, b"HTTP/1.0 200 OK\r\n\r\n" * 1000)
            assert len(http.request("POST", url, b"", {})[1]) == bounded_http.ANSWER_BYTES_MAX
            monkeypatch.setattr(bounded_http, "DEADLINE_S", 0.1)
            threads.submit(serve, b"HTTP/1.1 100 Continue\r\n\r\n")
            with pytest.raises(DestinationError):
                http.request("POST", url, b"", {})
        # A sender that waits for a closed window may learn only minutes later that its peer has gone.
        for client in clients:
            with client, contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)


def test_a_driver_without_its_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "engine.drivers.linux.logging.shipper.awslogs", raising=False)
    monkeypatch.setitem(sys.modules, "botocore.awsrequest", None)
    local_end, remote_end = socket.socketpair()
    with local_end:
        local_end.sendall(msgspec.json.encode(("awslogs", LogSubject(config={}, container_id="c", name="web"))) + b"\n")
        server._serve(remote_end)
        assert b"pip install 'ishmael[aws]'" in local_end.recv(1000)


def test_a_slow_service_has_more_time_to_answer_than_to_accept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(bounded_http, "CONNECT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        listener.settimeout(60)
        with contextlib.closing(bounded_http.BoundedHttp()) as http:
            answer = thread.submit(http.request, "POST", f"http://127.0.0.1:{listener.getsockname()[1]}", b"", {})
            with listener.accept()[0] as client:
                assert not wait([answer], timeout=0.3).done
                client.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                assert answer.result()[1] == b"ok"
