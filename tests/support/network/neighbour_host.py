"""A neighbouring host of an engine's host: a network namespace connected by a cable, and a function to enter any
namespace."""

import contextlib
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator

from engine.drivers.linux.network import namespaces
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.engine import Engine
from tests.support.images import BUSYBOX

HOST_ADDRESS, OUTSIDE_ADDRESS = "198.51.100.1", "198.51.100.2"


@contextlib.contextmanager
def standing_in(namespace: str) -> Iterator[None]:
    """Move the calling thread, and the processes that it starts, to a named network namespace during the block."""
    home = namespaces.open_current()
    namespace_fd = os.open(f"/run/netns/{namespace}", os.O_RDONLY | os.O_CLOEXEC)
    try:
        namespaces._set_namespace(namespace_fd)
        yield
    finally:
        namespaces._set_namespace(home)
        os.close(home)
        os.close(namespace_fd)


class Neighbour:
    """Another host on the same link. `address` is that of the engine's host, as the neighbour sees it."""

    address = HOST_ADDRESS

    def __init__(self, name: str) -> None:
        self.name = name

    def fetch(self, url: str) -> str:
        """Return the output of busybox's wget there; "" without a response."""
        return _fetch(self.name, url)

    def run(self, *command: str) -> int:
        """Run a command there, and return its exit status."""
        inside = ["nsenter", f"--net=/run/netns/{self.name}", *command]
        return subprocess.run(inside, capture_output=True, timeout=DEADLINE_S, check=False).returncode

    @contextlib.contextmanager
    def connected(self, address: str, port: int) -> Iterator[socket.socket]:
        """Open a TCP connection from there, as soon as a server accepts it."""
        with standing_in(self.name):
            deadline = time.monotonic() + DEADLINE_S
            while True:
                try:
                    connection = socket.create_connection((address, port), timeout=5 * PATIENCE)
                    break
                except ConnectionRefusedError:
                    assert time.monotonic() < deadline
                    time.sleep(0.02)
        with connection:
            yield connection

    @contextlib.contextmanager
    def listening(self, address: str, port: int) -> Iterator[Callable[[], list[str]]]:
        """Run a TCP listener there. Calling the yielded function returns the addresses of the clients so far."""
        with standing_in(self.name):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            listener = socket.create_server((address, port), family=family, backlog=16)
        listener.settimeout(5 * PATIENCE)

        def clients() -> list[str]:
            connection, client = listener.accept()
            connection.close()
            return [client[0]]

        with listener:
            yield clients


@contextlib.contextmanager
def neighbour(engine: Engine) -> Iterator[Neighbour]:
    name = f"{engine.name}-out"
    _ip("netns", "add", name)
    try:
        _ip("-n", engine.name, "link", "add", "cable0", "type", "veth", "peer", "name", "cable1", "netns", name)
        for namespace, link, address in ((engine.name, "cable0", HOST_ADDRESS), (name, "cable1", OUTSIDE_ADDRESS)):
            _ip("-n", namespace, "addr", "add", f"{address}/24", "dev", link)
            _ip("-n", namespace, "link", "set", link, "up")
        _ip("-n", name, "link", "set", "lo", "up")
        yield Neighbour(name)
    finally:
        _ip("-n", engine.name, "link", "delete", "cable0", check=False)
        _ip("netns", "delete", name, check=False)


def fetch_locally(engine: Engine, url: str) -> str:
    """Return the response to a client on the engine's own host."""
    return _fetch(engine.name, url)


def _fetch(namespace: str, url: str) -> str:
    done = subprocess.run(
        ["nsenter", f"--net=/run/netns/{namespace}", BUSYBOX, "timeout", "5", BUSYBOX, "wget", "-q", "-O", "-", url],
        capture_output=True, text=True, timeout=DEADLINE_S, check=False,
    )  # fmt: skip
    return done.stdout if done.returncode == 0 else ""


def _ip(*arguments: str, check: bool = True) -> None:
    subprocess.run(["ip", *arguments], check=check, capture_output=True, timeout=DEADLINE_S)
