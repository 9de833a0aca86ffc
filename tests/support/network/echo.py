"""A server that tells each client its address, and a client for it. Both run in the test, in any network namespace."""

import contextlib
import selectors
import socket
import threading
from collections.abc import Iterator

from engine.drivers.linux.network import namespaces
from tests.deadlines import DEADLINE_S

_DATAGRAM_BYTES_MAX = 65535


def socket_in(namespace: str, kind: int = socket.SOCK_STREAM, family: int = socket.AF_INET) -> socket.socket:
    with open(namespace) as inside, open("/proc/thread-self/ns/net") as home:
        with namespaces.entered(inside.fileno(), home.fileno()):
            sock = socket.socket(family, kind)
    sock.settimeout(DEADLINE_S)
    return sock


@contextlib.contextmanager
def serving(namespace: str, port: int) -> Iterator[None]:
    """Answer every message to a port with the sender's address, over TCP and UDP, and over IPv4 and IPv6."""
    listener, datagrams = (
        socket_in(namespace, kind, socket.AF_INET6) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)
    )
    stop, stopped = socket.socketpair()
    with listener, datagrams, stop, stopped, selectors.DefaultSelector() as selector:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("::", port))
        listener.listen()
        datagrams.bind(("::", port))
        for sock in (listener, datagrams, stopped):
            selector.register(sock, selectors.EVENT_READ)
        thread = threading.Thread(target=_serve, args=(selector, listener, datagrams, stopped))
        thread.start()
        try:
            yield
        finally:
            stop.send(b"!")
            thread.join()


def _serve(
    selector: selectors.BaseSelector, listener: socket.socket, datagrams: socket.socket, stopped: socket.socket
) -> None:
    with contextlib.ExitStack() as connections:
        while True:
            sock = selector.select()[0][0].fileobj
            assert isinstance(sock, socket.socket)
            if sock is stopped:
                return
            if sock is listener:
                selector.register(connections.enter_context(listener.accept()[0]), selectors.EVENT_READ)
            elif sock is datagrams:
                _, client = datagrams.recvfrom(_DATAGRAM_BYTES_MAX)
                datagrams.sendto(_name_of(client[0]), client)
            elif not _answer(sock):
                selector.unregister(sock)
                sock.close()


def _answer(connection: socket.socket) -> bool:
    with contextlib.suppress(OSError):
        return bool(connection.recv(_DATAGRAM_BYTES_MAX) and connection.send(_name_of(connection.getpeername()[0])))
    return False


def _name_of(address: str) -> bytes:
    return address.removeprefix("::ffff:").encode()


def ask(connection: socket.socket, size: int = 1) -> str:
    connection.sendall(b"?" * size)
    return connection.recv(100).decode()


def seen_as(
    namespace: str, address: str, port: int, kind: int = socket.SOCK_STREAM, *, size: int = 1, timeout_s: float = 0.3
) -> str:
    """Return the client's address as the server sees it, or "" if the port is closed.

    The default time limit ends before a lost first packet is sent again.
    """
    with socket_in(namespace, kind, socket.AF_INET6 if ":" in address else socket.AF_INET) as client:
        client.settimeout(timeout_s)
        try:
            client.connect((address, port))
            if kind == socket.SOCK_STREAM:
                client.settimeout(DEADLINE_S)
            return ask(client, size)
        except OSError:
            return ""
