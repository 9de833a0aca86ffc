"""Clients that request endless responses and never read them: others do not wait, and the engine's memory does not
grow."""

import contextlib
import socket
import time
from pathlib import Path

import pytest

from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.real_processes]
READERS = 41
FLOOD = "while :; do head -c 4000 /dev/zero | tr '\\0' x; echo; done"
PATHS = (
    "GET /containers/loud/logs?follow=1&stdout=1",
    "POST /containers/loud/attach?stream=1&stdout=1&logs=1",
    "GET /events?since=1",
    "GET /containers/loud/stats",
    "GET /containers/loud/export",
    "GET /images/busybox/get",
)


def resident_bytes(engine: Engine) -> int:
    assert engine.process is not None
    return int(Path(f"/proc/{engine.process.pid}/statm").read_text().split()[1]) * 4096


def test_clients_that_never_read_do_not_block_other_clients(engine: Engine) -> None:
    options = ("--log-opt", "max-size=5m", "--log-opt", "max-file=2")
    engine.cli("run", "-d", "--name", "loud", *options, "busybox", "sh", "-c", FLOOD)
    engine.wait_for(lambda: engine.request("GET", "/containers/loud/logs?stdout=1&tail=1")[1])
    before = resident_bytes(engine)
    with contextlib.ExitStack() as stack:
        for number in range(READERS):
            wire = stack.enter_context(socket.socket(socket.AF_UNIX))
            wire.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            wire.connect(str(engine.socket))
            wire.sendall(f"{PATHS[number % len(PATHS)]} HTTP/1.1\r\nHost: d\r\n\r\n".encode())
        slowest = 0.0
        for _ in range(10):
            begun = time.monotonic()
            assert engine.request("GET", "/containers/json?all=1")[0] == 200
            assert engine.cli("run", "--rm", "busybox", "echo", "heard").stdout.strip() == "heard"
            slowest = max(slowest, time.monotonic() - begun)
        assert slowest < 10, "others wait"
        assert resident_bytes(engine) - before < 128 << 20, "what nobody reads is gathered"
    assert engine.request("DELETE", "/containers/loud?force=1")[0] == 204
