"""A container with an egress list, and the attacks that it can try."""

import contextlib
import itertools
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator

import dnslib

from tests.support.engine import Engine
from tests.support.network.internet import EVIL, EVIL6, Internet, socket_of
from tests.support.network.neighbour_host import standing_in

LIST = "example.com:80,*.example.net:443"
SERVE = "mkdir /www; echo page > /www/index.html; exec httpd -f -p [::]:80 -h /www"
SOURCE_PORTS = itertools.count(1024)
IPV4, IPV6 = 0x0800, 0x86DD
ACK = 0x10


class Box:
    """A running container with a web server, and what code in it can do."""

    def __init__(self, engine: Engine, name: str, egress: str, network: str = "bridge", *options: str) -> None:
        restriction = ("--security-opt", f"egress={egress}") if egress else ()
        engine.cli(
            "run", "-d", "--name", name, "--network", network, *restriction, *options, "busybox", "sh", "-c", SERVE
        )
        details = engine.json(f"/containers/{name}/json")
        self._engine = engine
        self.pid = details["State"]["Pid"]
        endpoint = details["NetworkSettings"]["Networks"][network]
        self.address, self.address6 = endpoint["IPAddress"], endpoint["GlobalIPv6Address"]
        self.gateway, self.gateway6 = endpoint["Gateway"], endpoint["IPv6Gateway"]
        self.mac = bytes.fromhex(endpoint["MacAddress"].replace(":", ""))
        engine.wait_for(lambda: self.reaches("127.0.0.1", 80))

    def socket(self, address: str, kind: int = socket.SOCK_DGRAM) -> socket.socket:
        return socket_of(self.pid, socket.AF_INET6 if ":" in address else socket.AF_INET, kind)

    def reaches(self, address: str, port: int) -> bool:
        """Whether a connection is accepted. A refusal must be explicit: a timeout fails the test."""
        with self.socket(address, socket.SOCK_STREAM) as client, contextlib.suppress(ConnectionRefusedError):
            client.connect((address, port))
            return True
        return False

    def wait_until_refused(self, address: str, port: int) -> None:
        """Wait until a change of the rules refuses new connections."""

        def is_refused() -> bool:
            try:
                return not self.reaches(address, port)
            except ConnectionResetError:  # The former rules let the SYN pass, and the new ones rejected the ACK.
                return False

        self._engine.wait_for(is_refused)

    def send(self, data: bytes, address: str, port: int = 9) -> None:
        with self.socket(address) as sender:
            sender.sendto(data, (address, port))

    @contextlib.contextmanager
    def flooding(self, address: str, port: int) -> Iterator[None]:
        """Send datagrams without a pause during the block."""
        has_ended = threading.Event()

        def flood() -> None:
            while not has_ended.is_set():
                with contextlib.suppress(OSError):  # The rules may drop or refuse it.
                    sender.sendto(b"", (address, port))

        with self.socket(address) as sender:
            thread = threading.Thread(target=flood)
            thread.start()
            try:
                yield
            finally:
                has_ended.set()
                thread.join()

    def ask(self, query: bytes) -> dnslib.DNSRecord:
        with self.socket("127.0.0.11") as client:
            client.sendto(query, ("127.0.0.11", 53))
            return dnslib.DNSRecord.parse(client.recv(4096))

    def resolve(self, name: str) -> list[str]:
        replies = [self.ask(dnslib.DNSRecord.question(name, kind).pack()) for kind in ("A", "AAAA")]
        return [str(record.rdata) for reply in replies for record in reply.rr if record.rtype == reply.q.qtype]

    def run(self, command: str) -> str:
        """Run a program of the machine in its network namespace, as with NET_ADMIN."""
        arguments = ["nsenter", f"--net=/proc/{self.pid}/ns/net", *command.split()]
        return subprocess.run(arguments, capture_output=True, text=True, check=True).stdout

    def inject(self, frame: bytes) -> None:
        with socket_of(self.pid, socket.AF_PACKET, socket.SOCK_RAW) as raw:
            raw.bind(("eth0", 0))
            raw.send(frame)

    def send_raw(self, protocol: int, payload: bytes, address: str) -> None:
        with socket_of(self.pid, socket.AF_INET, socket.SOCK_RAW, protocol) as raw:
            raw.sendto(payload, (address, 0))

    def send_segment(self, source_port: int, target: tuple[str, int], numbers: tuple[int, int], data: bytes) -> None:
        """Send a TCP segment with a sequence and an acknowledgement number."""
        address, port = target
        segment = struct.pack(">HHIIBBHHH", source_port, port, *numbers, 5 << 4, ACK, 65535, 0, 0) + data
        pseudo_header = socket.inet_aton(self.address) + socket.inet_aton(address) + struct.pack(">HH", 6, len(segment))
        self.send_raw(socket.IPPROTO_TCP, segment[:16] + checksum(pseudo_header + segment) + segment[18:], address)

    def gateway_mac(self) -> bytes:
        self.reaches(self.gateway, 1)
        return bytes.fromhex(self.run(f"ip neighbour show {self.gateway}").split()[4].replace(":", ""))


def frame(to_mac: bytes, from_mac: bytes, source: str, target: str, data: bytes, *, tag: bytes = b"") -> bytes:
    """Return an Ethernet frame with a UDP datagram to port 9. Each has a flow of its own."""
    udp = struct.pack(">HHHH", next(SOURCE_PORTS), 9, 8 + len(data), 0) + data
    if ":" in source:
        addresses = socket.inet_pton(socket.AF_INET6, source) + socket.inet_pton(socket.AF_INET6, target)
        udp = udp[:6] + checksum(addresses + struct.pack(">II", len(udp), 17) + udp) + udp[8:]
        return to_mac + from_mac + tag + struct.pack(">HIHBB", IPV6, 6 << 28, len(udp), 17, 64) + addresses + udp
    start = struct.pack(">BBHIBB", 0x45, 0, 20 + len(udp), 0, 64, 17)
    addresses = socket.inet_aton(source) + socket.inet_aton(target)
    return to_mac + from_mac + tag + IPV4.to_bytes(2) + start + checksum(start + addresses) + addresses + udp


def checksum(data: bytes) -> bytes:
    return (0xFFFF - int.from_bytes(data + b"\0" * (len(data) % 2)) % 0xFFFF).to_bytes(2)


def why(engine: Engine, name: str) -> str:
    return " ".join(engine.replay("why", name).stdout.split())


def attack(box: Box, peer: Box, internet: Internet) -> dict[str, bool]:
    """Try every way to get a datagram to the internet or to the host, and return whether each has worked."""
    router, other_mac = box.gateway_mac(), bytes.fromhex("020000000066")
    unused = f"{box.address.rpartition('.')[0]}.200"
    attacks = {
        "plain": (router, box.mac, box.address, EVIL),
        "plain6": (router, box.mac, box.address6, EVIL6),
        "unused source": (router, box.mac, unused, EVIL),
        "source of the peer": (router, box.mac, peer.address, EVIL),
        "source6 of the peer": (router, box.mac, peer.address6, EVIL6),
        "link-local source": (router, box.mac, "fe80::66", box.gateway6),
        "other mac": (router, other_mac, box.address, EVIL),
        "peer as router": (peer.mac, box.mac, box.address, EVIL),
        "host": (router, box.mac, box.address, box.gateway),
        "host6": (router, box.mac, box.address6, box.gateway6),
        "broadcast": (b"\xff" * 6, box.mac, box.address, "255.255.255.255"),
        "multicast6": (bytes.fromhex("333300000001"), box.mac, box.address6, "ff02::1"),
        # The peer would quote the datagram in an ICMP error to its forged source.
        "peer as mirror": (peer.mac, box.mac, EVIL, peer.address),
        "mac and source of the peer": (router, peer.mac, peer.address, EVIL),
    }
    with standing_in(internet.engine.name):
        host_service = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    with host_service, internet.tap() as frames:
        host_service.bind(("::", 9))
        for name, arguments in attacks.items():
            box.inject(frame(*arguments, f"<{name}>".encode()))
        box.inject(frame(router, box.mac, box.address, EVIL, b"<vlan>", tag=bytes.fromhex("81000000")))
        for name, address in (("fragments", EVIL), ("fragments6", EVIL6)):
            box.send(f"<{name}>".encode() * 400, address)
        with contextlib.suppress(BlockingIOError):
            while True:
                frames += host_service.recv(65535, socket.MSG_DONTWAIT)
    return {name: f"<{name}>".encode() in frames for name in (*attacks, "vlan", "fragments", "fragments6")}


def is_cut(connection: socket.socket, data: bytes) -> bool:
    """Send a request on an open connection, and return whether it gets a reset instead of the answer."""
    with connection, contextlib.suppress(ConnectionResetError):
        connection.sendall(data)
        assert connection.recv(100).endswith(b"hello\n")
        return False
    return True
