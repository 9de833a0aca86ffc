"""Containers resolve names whatever happens to the engine, because the resolver is a process of its own."""

import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import dnslib
import pytest

from engine.drivers.linux.network import namespaces
from tests.support.engine import Engine, running_engine
from tests.support.processes import resolvers

pytestmark = [pytest.mark.root, pytest.mark.slow]


def udp_socket_of(pid: int) -> socket.socket:
    """Return a new socket in the network namespace of a process."""
    with open(f"/proc/{pid}/ns/net") as inside, open("/proc/thread-self/ns/net") as home:
        with namespaces.entered(inside.fileno(), home.fileno()):
            return socket.socket(type=socket.SOCK_DGRAM)


@contextmanager
def querying(pid: int, name: str, address: str) -> Iterator[threading.Semaphore]:
    """Query a name during the block, without ever repeating a query. Fail if one gets no reply or a wrong one.

    Yields a semaphore that is released for each reply.
    """
    done, replies = threading.Event(), threading.Semaphore(0)

    def query(client: socket.socket) -> None:
        client.settimeout(60)
        client.connect(("127.0.0.11", 53))
        client.send(dnslib.DNSRecord.question(name).pack())
        assert [str(record.rdata) for record in dnslib.DNSRecord.parse(client.recv(512)).rr] == [address]

    def query_until_done() -> None:
        with udp_socket_of(pid) as lasting_client:
            while not done.wait(0.005):
                with udp_socket_of(pid) as new_client:
                    query(new_client)
                query(lasting_client)
                replies.release()

    with ThreadPoolExecutor(1) as executor:
        future = executor.submit(query_until_done)
        try:
            yield replies
        finally:
            done.set()
            future.result()


def wait_for_new_reply(replies: threading.Semaphore) -> None:
    while replies.acquire(blocking=False):
        pass
    for _ in range(2):
        assert replies.acquire(timeout=60)


def test_no_query_is_lost_while_the_engine_is_stalled_killed_and_restarted(engine: Engine) -> None:
    engine.cli("network", "create", "yard")
    engine.cli("run", "-d", "--network", "bridge", "busybox", "true")
    assert resolvers(engine.exec_root) == []
    for name in ("web", "other"):
        engine.cli("run", "-d", "--name", name, "--network", "yard", "busybox", "sleep", "1000")
    pids = [engine.json(f"/containers/{name}/json")["State"]["Pid"] for name in ("web", "other")]
    address = engine.json("/containers/web/json")["NetworkSettings"]["Networks"]["yard"]["IPAddress"]
    with querying(pids[1], "web", address) as replies:
        wait_for_new_reply(replies)
        (resolver,) = resolvers(engine.exec_root)
        assert engine.process is not None
        engine.process.send_signal(signal.SIGSTOP)
        for step in (lambda: None, engine.kill, engine.start, engine.stop, engine.start):
            step()
            wait_for_new_reply(replies)
        assert resolvers(engine.exec_root) == [resolver]
    os.kill(resolver, signal.SIGKILL)
    with querying(pids[1], "web", address) as replies:
        wait_for_new_reply(replies)
    engine.kill()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    engine.wait_for(lambda: not resolvers(engine.exec_root))
    engine.start()


def test_no_query_for_a_service_is_lost_while_the_engine_is_killed_and_restarted() -> None:
    """A swarm's names are restored after the node's own. `teardown` ends the resolver."""
    with running_engine() as engine:
        engine.add_uplink()
        engine.cli("swarm", "init", "--advertise-addr", "192.0.2.2")
        engine.cli("network", "create", "-d", "overlay", "back")
        options = ("--no-resolve-image", "--stop-signal", "KILL", "--name", "db", "--network", "back")
        engine.cli("service", "create", "-d", *options, "busybox", "sleep", "1000")
        (task,) = engine.wait_for(lambda: engine.json("/containers/json"))
        pid = engine.json(f"/containers/{task['Id']}/json")["State"]["Pid"]
        address = engine.json("/services/db")["Endpoint"]["VirtualIPs"][0]["Addr"].partition("/")[0]
        engine.wait_for(lambda: address in engine.out("exec", task["Id"], "nslookup", "-type=a", "db", check=False))
        with querying(pid, "db", address) as replies:
            for step in (engine.kill, engine.start, lambda: engine.cli("service", "ps", "db")):
                step()
                wait_for_new_reply(replies)
        engine.stop()
        engine.in_namespace(sys.executable, "-m", "engine", "teardown", *engine.arguments[2:])
        assert resolvers(engine.exec_root) == []
