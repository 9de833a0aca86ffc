"""An engine whose default routes lead to a small internet: a name server, web servers, and a tap on the cable."""

import contextlib
import select
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import dnslib

from engine.drivers.linux.network import namespaces
from tests.deadlines import DEADLINE_S
from tests.support.engine import Engine, running_engine
from tests.support.network.neighbour_host import HOST_ADDRESS, OUTSIDE_ADDRESS, neighbour, standing_in

NAME_SERVER = OUTSIDE_ADDRESS
HOST_ADDRESS6 = "2001:db8:77::1"
GOOD, EVIL, CDN, METADATA = "203.0.113.10", "203.0.113.66", "203.0.113.20", "169.254.169.254"
GOOD6, EVIL6, METADATA6 = "2001:db8:1::10", "2001:db8:1::66", "fd00:ec2::254"
PUBLIC, PUBLIC6 = "11.0.0.10", "2a00:11::10"
"""The only global addresses. No packet for them leaves the namespaces of the test."""
TCP_PORTS = (80, 443, 8080)
"""Every address of the internet and of the engine's host answers there."""
_ZONE = dnslib.RR.fromZone(f"""
example.com. 86400 A {GOOD}
example.com. 86400 AAAA {GOOD6}
example.org. 60 A {EVIL}
example.org. 60 AAAA {EVIL6}
www.example.net. 60 CNAME edge.cdn.test.
edge.cdn.test. 60 A {CDN}
host.example.net. 60 A {HOST_ADDRESS}
host.example.net. 60 AAAA {HOST_ADDRESS6}
rebinding.example.org. 60 A {PUBLIC}
rebinding.example.org. 60 A {EVIL}
rebinding.example.org. 60 AAAA {PUBLIC6}
rebinding.example.org. 60 AAAA ::ffff:cb00:7142
gateway.example.net. 60 A 172.17.0.1
metadata.example.net. 60 A {METADATA}
metadata.example.net. 60 AAAA {METADATA6}
""")
_ALL_PROTOCOLS = socket.htons(3)


def socket_of(pid: int, family: int, kind: int, protocol: int = 0) -> socket.socket:
    """Return a new socket in the network namespace of a process."""
    with open(f"/proc/{pid}/ns/net") as inside, open("/proc/thread-self/ns/net") as home:
        with namespaces.entered(inside.fileno(), home.fileno()):
            sock = socket.socket(family, kind, protocol)
    sock.settimeout(DEADLINE_S)
    return sock


class Internet:
    """The servers, in one thread.

    Attributes:
        queries: What the name server has received.
    """

    def __init__(self, engine: Engine, namespace: str) -> None:
        self.engine = engine
        self.namespace = namespace
        self.queries: list[bytes] = []
        self._stop, self._stopped = socket.socketpair()
        self._listeners = []
        for name in (namespace, engine.name):
            with standing_in(name):
                self._listeners += [
                    socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
                    for port in TCP_PORTS
                ]
        with standing_in(namespace):
            self._name_server = socket.socket(type=socket.SOCK_DGRAM)
            self._name_server.bind((NAME_SERVER, 53))
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def close(self) -> None:
        self._stop.close()
        self._thread.join()
        for sock in (*self._listeners, self._name_server, self._stopped):
            sock.close()

    @contextlib.contextmanager
    def tap(self) -> Iterator[bytearray]:
        """Yield a buffer that has, after the block, all frames that the internet has received during it."""
        with standing_in(self.namespace):
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, _ALL_PROTOCOLS)
        with tap:
            frames = bytearray()
            yield frames
            with standing_in(self.engine.name), socket.socket(type=socket.SOCK_DGRAM) as sender:
                sender.sendto(b"end of tap", (GOOD, 9))
            tap.settimeout(DEADLINE_S)
            while b"end of tap" not in frames:
                frames += tap.recv(65535)

    def _serve(self) -> None:
        clients: list[socket.socket] = []
        while True:
            ready = select.select([self._stopped, self._name_server, *self._listeners, *clients], [], [])[0][0]
            if ready is self._stopped:
                break
            if ready is self._name_server:
                self._answer()
            elif ready in self._listeners:
                clients.append(ready.accept()[0])
            else:
                clients.remove(ready)
                with ready, contextlib.suppress(ConnectionError):
                    ready.recv(4096)
                    ready.sendall(b"HTTP/1.0 200 OK\r\n\r\nhello\n")
        for client in clients:
            client.close()

    def _answer(self) -> None:
        packet, client = self._name_server.recvfrom(65535)
        self.queries.append(packet)
        query = dnslib.DNSRecord.parse(packet)
        reply, name = query.reply(), query.q.qname
        for record in _ZONE:
            if record.rname == name and record.rtype in (query.q.qtype, dnslib.QTYPE.CNAME):
                reply.add_answer(record)
                name = record.rdata.label if record.rtype == dnslib.QTYPE.CNAME else name
        self._name_server.sendto(reply.pack(), client)


@contextlib.contextmanager
def engine_with_internet(*flags: str, etc: Path | None = None) -> Iterator[Internet]:
    with running_engine("--dns", NAME_SERVER, *flags, etc=etc) as engine, internet_around(engine) as internet:
        yield internet


@contextlib.contextmanager
def internet_around(engine: Engine) -> Iterator[Internet]:
    with neighbour(engine) as outside:
        commands = {
            engine.name: [
                f"address add {HOST_ADDRESS6}/64 dev cable0 nodad",
                f"route replace default via {OUTSIDE_ADDRESS}",
                "route add default via 2001:db8:77::2",
            ],
            outside.name: [
                "address add 2001:db8:77::2/64 dev cable1 nodad",
                *(f"address add {address} dev lo" for address in (GOOD, EVIL, CDN, METADATA, GOOD6, EVIL6, METADATA6)),
                *(f"address add {address} dev lo" for address in (PUBLIC, PUBLIC6)),
            ],
        }
        for namespace, lines in commands.items():
            for line in lines:
                engine.in_namespace("ip", "-n", namespace, *line.split())
        with contextlib.closing(Internet(engine, outside.name)) as internet:
            yield internet
