"""Clients of a published port wait while its container is replaced. The trial `races` runs the long version."""

import signal
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.sampling import sample_size
from tests.support.clients.compose import Project, install_plugin
from tests.support.engine import Engine, running_engine
from tests.support.network.neighbour_host import HOST_ADDRESS, Neighbour, neighbour, standing_in

pytestmark = pytest.mark.root
REPLACEMENTS = sample_size(2)
REQUESTS_PER_S = 20
# The server needs a second to start. At SIGTERM it stops listening, and finishes the requests that it has.
COMPOSE = """
services:
  web:
    image: busybox
    command: [sh, -c, "trap 'kill $$!; sleep 0.3; exit' TERM; sleep 1; echo hi >index.html; httpd -f & wait"]
    ports: ["8080:80"]
    labels: {ishmael.hold-ports: "2m"}
"""


def request(outside: Neighbour, timeout_s: float = 60) -> tuple[str, float]:
    """Return the outcome of one request from another host, and the seconds that it took."""
    with standing_in(outside.name):
        client = socket.socket()
    began = time.monotonic()
    with client:
        client.settimeout(timeout_s)
        try:
            client.connect((HOST_ADDRESS, 8080))
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            outcome = "served" if client.recv(100).startswith(b"HTTP/1.1 200") else "cut"
        except ConnectionRefusedError:
            outcome = "refused"
        except TimeoutError:
            outcome = "waiting"
        except ConnectionError:
            outcome = "cut"
    return outcome, time.monotonic() - began


@contextmanager
def steady_requests(outside: Neighbour) -> Iterator[list[Future[tuple[str, float]]]]:
    """Begin requests at a fixed rate during the block, however long they take."""
    requests: list[Future[tuple[str, float]]] = []
    done = threading.Event()

    def send() -> None:
        due = time.monotonic()
        while not done.wait((due := due + 1 / REQUESTS_PER_S) - time.monotonic()):
            requests.append(executor.submit(request, outside))

    with ThreadPoolExecutor(1000) as executor:
        sender = executor.submit(send)
        try:
            yield requests
        finally:
            done.set()
            sender.result()


def test_no_connection_is_refused_or_left_waiting_while_compose_recreates(engine: Engine, tmp_path: Path) -> None:
    install_plugin(engine)
    compose = Project(engine, tmp_path).write(compose=COMPOSE)
    compose("up", "-d")
    with neighbour(engine) as outside:
        engine.wait_for(lambda: request(outside)[0] == "served")
        with steady_requests(outside) as requests:
            for _ in range(REPLACEMENTS):
                compose("up", "-d", "--force-recreate")
                assert request(outside)[0] == "served"
    results = [future.result() for future in requests]
    outcomes = Counter(outcome for outcome, _ in results)
    print(f"{REPLACEMENTS} replacements: {dict(outcomes)}, the slowest in {max(took for _, took in results):.1f} s")
    assert (outcomes["refused"], outcomes["waiting"]) == (0, 0)
    # A connection that is in the server's backlog when it stops listening is open already, and is not saved.
    assert outcomes["cut"] <= REPLACEMENTS
    why = " ".join(engine.replay("why", "shop-web-1").stdout.split())
    assert "whose port 8080 was held for up to 120 seconds after its stop, as its label asks" in why


@pytest.mark.slow
def test_a_stopped_port_refuses_again_when_the_time_is_over_even_without_an_engine(tmp_path: Path) -> None:
    """With the default of daemon.json, after a reload."""
    config = tmp_path / "daemon.json"
    config.write_text("{}")
    with running_engine("--config-file", str(config)) as engine, neighbour(engine) as outside:
        engine.cli("run", "-d", "--init", "--name", "web", "-p", "8080:80", "busybox", "httpd", "-f")
        config.write_text('{"hold-ports": true, "hold-ports-timeout": 3}')
        assert engine.process is not None
        engine.process.send_signal(signal.SIGHUP)
        engine.wait_for(lambda: b'"reload"' in engine.request("GET", f"/events?since=1&until={time.time()}")[1])
        began = time.monotonic()
        engine.cli("stop", "web")
        engine.kill()
        assert request(outside)[0] == "refused"
        assert time.monotonic() - began >= 3
        why = " ".join(engine.replay("why", "web").stdout.split())
        assert "port 8080 was held for up to 3 seconds after its stop, as daemon.json asks" in why
