"""The embedded resolver, used by a client in a container's namespace."""

import contextlib
import os
import random
import signal
import socket
import struct
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import dnslib
import pytest
import trio
import trio.lowlevel

from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.network import NameRecord, NetworkSpec, Resolver
from engine.drivers.linux.network.dns import resolver as linux_resolver
from engine.drivers.linux.network.dns import resolver_protocol
from engine.drivers.linux.network.dns import server as dns_server
from engine.drivers.linux.network.kernel import NetworkingOptions
from tests.deadlines import PATIENCE
from tests.support.cpu_time import collector_paused
from tests.support.network.netns import Container, World, link_names, new_networking, open_world, running
from tests.support.network.packets import exchange_udp
from tests.support.processes import resolvers

pytestmark = pytest.mark.root
RESOLVER = "127.0.0.11"


class Site:
    """Two networks, one served container on both, and a zone in each."""

    def __init__(self, world: World, container: Container, first: NetworkSpec, second: NetworkSpec) -> None:
        self.world = world
        self.container = container
        self.first = first
        self.second = second

    async def ask(self, name: str, kind: str = "A", *, tcp: bool = False, payload: int = 0) -> dnslib.DNSRecord:
        query = dnslib.DNSRecord.question(name, kind)
        if payload:
            query.add_ar(dnslib.EDNS0(udp_len=payload))
        packet = query.pack()
        exchange = exchange_tcp if tcp else exchange_udp
        answer = dnslib.DNSRecord.parse(await exchange(self.world, self.container.netns_fd, RESOLVER, packet))
        assert answer.header.id == query.header.id
        return answer


@pytest.fixture
async def world(namespace: None, tmp_path: Path) -> AsyncIterator[World]:
    async with open_world(exec_root=tmp_path) as opened:
        yield opened
    log = tmp_path / "resolver.log"
    assert not log.exists() or log.read_text() == ""
    assert resolvers(tmp_path) == []


@pytest.fixture
async def site(world: World) -> Site:
    first = await world.network(18, name="front", ipv6=True)
    second = await world.network(19, name="back.end")
    container = await world.container(first, 2)
    resolver = world.networking.resolver
    resolver.publish(
        first.network_id,
        [
            NameRecord(name="web", ipv4_address="172.18.0.5", ipv6_address="fd18::5", container_name="web"),
            NameRecord(name="WWW", ipv4_address="172.18.0.5", ipv6_address="fd18::5", container_name="web"),
            NameRecord(name="www", ipv4_address="172.18.0.6", container_name="web2"),
        ],
    )
    resolver.publish(second.network_id, [NameRecord(name="db", ipv4_address="172.19.0.9", container_name="db")])
    networks = (first.network_id, second.network_id)
    await resolver.serve(container.container_id, container.netns_fd, networks, ["127.0.0.53"])
    site = Site(world, container, first, second)
    await site.ask("db")  # Waits until the process has started.
    return site


async def exchange_tcp(world: World, netns_fd: int, server: str, packet: bytes) -> bytes:
    opened = await world.inside(netns_fd, lambda: socket.socket(socket.AF_INET, socket.SOCK_STREAM))
    opened.setblocking(False)
    with trio.socket.from_stdlib_socket(opened) as client, trio.fail_after(20 * PATIENCE):
        await client.connect((server, 53))
        await client.send(struct.pack(">H", len(packet)) + packet)
        received = b""
        while len(received) < 2 or len(received) < 2 + int.from_bytes(received[:2], "big"):
            received += await client.recv(65535)
        return received[2:]


async def upstream(world: World, address: str, *, code: int = 0, silent: bool = False) -> list[str]:
    """Run a name server on the host that returns 9.9.9.9 for every name. Return the list of its queries."""
    queries: list[str] = []

    def reply(packet: bytes) -> bytes:
        query = dnslib.DNSRecord.parse(packet)
        queries.append(str(query.q.qname))
        answer = query.reply()
        answer.header.rcode = code
        if not code:
            answer.add_answer(dnslib.RR(query.q.qname, ttl=5, rdata=dnslib.A("9.9.9.9")))
        return answer.pack()

    udp = trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    await udp.bind((address, 53))

    async def serve_udp() -> None:
        while True:
            packet, client = await udp.recvfrom(4096)
            answer = reply(packet)
            if not silent:
                await udp.sendto(answer, client)

    async def serve_tcp(stream: trio.SocketStream) -> None:
        packet = await stream.receive_some(4096)
        answer = reply(packet[2:])
        await stream.send_all(struct.pack(">H", len(answer)) + answer)

    listeners = await trio.open_tcp_listeners(53, host=address)
    world.nursery.start_soon(serve_udp)
    world.nursery.start_soon(trio.serve_listeners, serve_tcp, listeners)
    return queries


def addresses(answer: dnslib.DNSRecord) -> list[str]:
    return [str(record.rdata) for record in answer.rr]


async def test_the_driver_implements_the_resolver_interface() -> None:
    resolver: Resolver = new_networking().resolver
    assert resolver is not None


@pytest.mark.parametrize("name", ["web", "WEB", "web.", "web.front", "db", "db.back.end", "Db.Back.End"])
async def test_names_resolve_case_insensitively_and_with_the_network_as_suffix(site: Site, name: str) -> None:
    answer = await site.ask(name)
    assert addresses(answer) == (["172.19.0.9"] if name.lower().startswith("db") else ["172.18.0.5"])
    assert answer.rr[0].ttl == 600
    assert answer.header.ra == 1


async def test_queries_over_tcp_get_the_same_answers_as_over_udp(site: Site) -> None:
    assert addresses(await site.ask("web", tcp=True)) == ["172.18.0.5"]


async def test_an_alias_of_several_containers_returns_all_addresses_round_robin(site: Site) -> None:
    first, second = addresses(await site.ask("www")), addresses(await site.ask("www"))
    assert sorted(first) == ["172.18.0.5", "172.18.0.6"]
    assert first == list(reversed(second))


async def test_a_link_alias_is_private_to_its_container_and_shadows_other_names(site: Site) -> None:
    """Also with the network's name as a suffix."""
    assert addresses(await site.ask("web")) == ["172.18.0.5"]
    networks = (site.first.network_id, site.second.network_id)
    links = {site.second.network_id: {"store": "db", "web": "db"}}
    resolver = site.world.networking.resolver
    await resolver.serve(site.container.container_id, site.container.netns_fd, networks, [], links)
    for name in ("store", "Store", "store.back.end", "web"):
        assert addresses(await site.ask(name)) == ["172.19.0.9"], name
    assert addresses(await site.ask("web.front")) == ["172.18.0.5"]
    await resolver.serve(site.container.container_id, site.container.netns_fd, networks, [])
    assert addresses(await site.ask("web")) == ["172.18.0.5"]


async def test_an_aaaa_query_returns_the_ipv6_addresses_or_an_empty_answer(site: Site) -> None:
    assert addresses(await site.ask("web", "AAAA")) == ["fd18::5"]
    empty = await site.ask("db", "AAAA")
    assert empty.header.rcode == dnslib.RCODE.NOERROR
    assert addresses(empty) == []


async def test_an_mx_query_for_a_known_name_gets_an_empty_answer_and_not_nxdomain(site: Site) -> None:
    answer = await site.ask("db", "MX")
    assert (answer.header.rcode, addresses(answer)) == (dnslib.RCODE.NOERROR, [])


async def test_a_reverse_lookup_returns_the_container_name_with_its_network(site: Site) -> None:
    assert addresses(await site.ask("5.0.18.172.in-addr.arpa", "PTR")) == ["web.front."]
    six = "5.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.1.d.f.ip6.arpa"
    assert addresses(await site.ask(six, "PTR")) == ["web.front."]


async def test_unknown_names_are_forwarded_by_the_host(site: Site) -> None:
    queries = await upstream(site.world, "127.0.0.53")
    assert addresses(await site.ask("example.com")) == ["9.9.9.9"]
    assert addresses(await site.ask("example.org", tcp=True)) == ["9.9.9.9"]
    assert queries == ["example.com.", "example.org."]


async def test_a_failing_upstream_is_skipped(site: Site) -> None:
    refusing = await upstream(site.world, "127.0.0.54", code=dnslib.RCODE.REFUSED)
    await upstream(site.world, "127.0.0.55")
    resolver = site.world.networking.resolver
    networks = (site.first.network_id,)
    servers = ["127.0.0.99", "127.0.0.54", "127.0.0.55"]
    await resolver.serve(site.container.container_id, site.container.netns_fd, networks, servers)
    assert addresses(await site.ask("example.com")) == ["9.9.9.9"]
    assert refusing == ["example.com."]


async def test_new_upstreams_replace_the_old_ones_and_nothing_else(site: Site) -> None:
    old, new = await upstream(site.world, "127.0.0.53"), await upstream(site.world, "127.0.0.54")
    resolver = site.world.networking.resolver
    await site.ask("before.example")
    await resolver.set_upstreams(site.container.container_id, ["127.0.0.54"])
    await resolver.set_upstreams(ContainerID("not served"), ["127.0.0.54"])
    await site.ask("after.example")
    assert (old, new) == (["before.example."], ["after.example."])
    assert addresses(await site.ask("web")) == ["172.18.0.5"]


async def test_a_user_configured_name_server_is_queried_from_inside_the_container(site: Site) -> None:
    """The server may be on an internal network or in the container itself. The host may have another one at that
    address."""
    queries = await upstream(site.world, "127.0.0.53")
    server = await site.world.container(await site.world.network(21, internal=True), 2)
    reply = dnslib.DNSRecord.question("x").reply().pack()

    async def answer(netns_fd: int, address: str, task_status: trio.TaskStatus[None]) -> None:
        bound = await site.world.inside(netns_fd, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        await site.world.inside(netns_fd, lambda: bound.bind((address, 53)))
        bound.setblocking(False)
        with trio.socket.from_stdlib_socket(bound) as serving:
            task_status.started()
            while True:
                packet, client = await serving.recvfrom(1000)
                await serving.sendto(packet[:2] + reply[2:], client)

    resolver = site.world.networking.resolver
    for netns_fd, address in ((site.container.netns_fd, "127.0.0.53"), (server.netns_fd, "172.21.0.2")):
        await site.world.nursery.start(answer, netns_fd, address)
        served = server if netns_fd == server.netns_fd else site.container
        await resolver.serve(served.container_id, served.netns_fd, (), [address], inside=True)
        packet = dnslib.DNSRecord.question("example.com").pack()
        given = dnslib.DNSRecord.parse(await exchange_udp(site.world, served.netns_fd, RESOLVER, packet))
        assert given.header.rcode == dnslib.RCODE.NOERROR
    assert queries == []


async def test_upstream_queries_from_a_container_use_fresh_source_ports(site: Site) -> None:
    """More queries than there are sockets, past an upstream that refuses them."""
    world, container = site.world, site.container
    ports = set()
    udp = trio.socket.from_stdlib_socket(
        await world.inside(container.netns_fd, lambda: socket.socket(type=socket.SOCK_DGRAM))
    )
    tcp = await world.inside(container.netns_fd, lambda: socket.create_server(("127.0.0.54", 53)))
    await udp.bind(("127.0.0.54", 53))

    async def serve_udp() -> None:
        with udp:
            while True:
                packet, client = await udp.recvfrom(512)
                ports.add(client[1])
                await udp.sendto(dnslib.DNSRecord.parse(packet).reply().pack(), client)

    async def serve_tcp(stream: trio.SocketStream) -> None:
        reply = dnslib.DNSRecord.parse((await stream.receive_some())[2:]).reply().pack()
        await stream.send_all(struct.pack(">H", len(reply)) + reply)

    world.nursery.start_soon(serve_udp)
    world.nursery.start_soon(
        trio.serve_listeners, serve_tcp, [trio.SocketListener(trio.socket.from_stdlib_socket(tcp))]
    )
    upstreams = ["127.0.0.99", "127.0.0.54"]
    await world.networking.resolver.serve(container.container_id, container.netns_fd, (), upstreams, inside=True)
    for over_tcp in [False] * 50 + [True] * 10:
        assert (await site.ask("example.com", tcp=over_tcp)).header.rcode == dnslib.RCODE.NOERROR
    assert len(ports) > 40


@pytest.mark.slow
async def test_a_thousand_dead_names_do_not_delay_other_queries_from_a_container(site: Site) -> None:
    """All of them have the same id, which must neither reach the server nor mix up the replies."""
    world, container = site.world, site.container
    opened = [await world.inside(container.netns_fd, lambda: socket.socket(type=socket.SOCK_DGRAM)) for _ in range(2)]
    with trio.socket.from_stdlib_socket(opened[0]) as server, trio.socket.from_stdlib_socket(opened[1]) as client:
        await server.bind(("127.0.0.54", 53))
        await world.networking.resolver.serve(
            container.container_id, container.netns_fd, (), ["127.0.0.54"], inside=True
        )

        async def forwarded(name: bytes) -> tuple[bytes, tuple[str, int]]:
            await client.sendto(question(name), (RESOLVER, 53))
            with trio.fail_after(20 * PATIENCE):
                return await server.recvfrom(512)

        pending = [await forwarded(b"dead%d" % number) for number in range(1000)]
        query, source = await forwarded(b"alive")
        await server.sendto(dnslib.DNSRecord.parse(query).reply().pack(), source)
        first_reply = await client.recv(512)
    assert (first_reply[:2], first_reply[12:]) == (question(b"alive")[:2], question(b"alive")[12:]), (
        "none has timed out"
    )
    assert len({packet[:2] for packet, _ in pending}) > 900


async def test_the_resolver_has_no_privileges_and_no_files(site: Site, tmp_path: Path) -> None:
    (pid,) = resolvers(tmp_path)
    process = Path(f"/proc/{pid}")
    status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    assert status["Uid"].split() == status["Gid"].split() == ["65534"] * 4
    assert {int(status[name], 16) for name in ("CapPrm", "CapEff", "CapBnd", "CapAmb")} == {0}
    assert (int(status["NoNewPrivs"]), int(status["Seccomp"]), status["NSpid"].split()[-1]) == (1, 2, "1")
    assert list((process / "root").iterdir()) == []
    assert not [fd for fd in (process / "fd").iterdir() if os.readlink(fd).startswith("net:")]
    assert "ishmael-sandbox-resolver" in (process / "cgroup").read_text()


async def test_a_link_local_upstream_is_reached_through_its_interface(site: Site) -> None:
    await trio.run_process(["ip", "address", "add", "fe80::53/64", "dev", "uplink", "nodad"])
    with trio.socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as server:
        await server.bind(("::", 53))

        async def reply() -> None:
            packet, client = await server.recvfrom(512)
            await server.sendto(dnslib.DNSRecord.parse(packet).reply().pack(), client)

        site.world.nursery.start_soon(reply)
        container = site.container
        await site.world.networking.resolver.serve(container.container_id, container.netns_fd, (), ["fe80::53%uplink"])
        assert (await site.ask("example.com")).header.rcode == dnslib.RCODE.NOERROR


async def test_no_query_is_lost_while_a_killed_resolver_is_replaced(site: Site, tmp_path: Path) -> None:
    (killed,) = resolvers(tmp_path)
    os.kill(killed, signal.SIGKILL)
    assert addresses(await site.ask("web")) == ["172.18.0.5"]
    assert resolvers(tmp_path) not in ([], [killed])


async def test_a_listener_that_a_container_has_destroyed_does_not_stop_the_next_resolver(
    site: Site, tmp_path: Path
) -> None:
    resolver = site.world.networking.resolver
    hostile = await site.world.container(site.first, 3)
    await resolver.serve(hostile.container_id, hostile.netns_fd, (), [])
    (killed,) = resolvers(tmp_path)
    os.kill(killed, signal.SIGKILL)
    # This is what `ss --kill` does with NET_ADMIN. Not every kernel supports that command.
    with socket.socket(fileno=os.dup(resolver._sandboxes[hostile.container_id].sockets.tcp_fd)) as listener:
        listener.shutdown(socket.SHUT_RD)
    assert addresses(await site.ask("web")) == ["172.18.0.5"]
    await resolver.settle()
    assert addresses(await site.ask("web", tcp=True)) == ["172.18.0.5"]


async def test_a_stalled_resolver_blocks_no_caller_and_misses_no_change(site: Site, tmp_path: Path) -> None:
    port = site.world.networking.resolver
    other = await site.world.container(site.first, 3)
    await port.serve(other.container_id, other.netns_fd, (), [])
    (pid,) = resolvers(tmp_path)
    os.kill(pid, signal.SIGSTOP)
    for number in range(2000):  # More than the socket holds.
        port.publish(site.first.network_id, [NameRecord(name=f"n{number}", ipv4_address="172.18.0.7")])
    await port.stop_serving(other.container_id)
    os.kill(pid, signal.SIGCONT)
    with trio.fail_after(30 * PATIENCE):
        while not (await site.ask("n1999")).rr:
            pass


async def test_the_process_runs_only_while_needed_and_is_replaced_if_it_hangs(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(linux_resolver, "CHECK_INTERVAL_S", 0.5)
    monkeypatch.setattr(linux_resolver, "IDLE_S", 0)
    spec = await world.network(18)
    site, port = Site(world, await world.container(spec, 2), spec, spec), world.networking.resolver
    port.publish(spec.network_id, [NameRecord(name="web", ipv4_address="172.18.0.5")])
    assert resolvers(tmp_path) == []
    await port.serve(site.container.container_id, site.container.netns_fd, [spec.network_id], [])
    await site.ask("web")
    (pid,) = resolvers(tmp_path)
    cgroup = next(
        name for name in Path(f"/proc/{pid}/cgroup").read_text().replace("/", " ").split() if "resolver" in name
    )
    os.kill(pid, signal.SIGSTOP)
    assert addresses(await site.ask("web")) == ["172.18.0.5"]
    await port.stop_serving(site.container.container_id)
    await until(lambda: not resolvers(tmp_path))
    await until(lambda: not [*Path("/sys/fs/cgroup").glob(cgroup), *Path("/sys/fs/cgroup").glob(f"*/{cgroup}")])


async def test_another_version_replaces_the_resolver_without_losing_a_query(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The remote names stay until the next engine publishes them, and the last resolver ends with its container."""
    spec = await world.network(18)
    site = Site(world, await world.container(spec, 2), spec, spec)
    records = [NameRecord(name="service", ipv4_address="172.18.0.5")]
    first_process = await trio.lowlevel.open_process(["sleep", "600"])

    async def adopt(port: Resolver) -> None:
        await port.serve(site.container.container_id, site.container.netns_fd, [spec.network_id], [])
        port.watch(site.container.container_id, first_process.pid)
        port.publish(spec.network_id, [])

    try:
        old = new_networking(NetworkingOptions(pool_size=0, resolver_build="1"), exec_root=tmp_path)
        async with running(old):
            await adopt(old.resolver)
            old.resolver.publish(spec.network_id, records, remote=True)
            await site.ask("service")
        (old_pid,) = resolvers(tmp_path)
        monkeypatch.setattr(linux_resolver, "CHECK_INTERVAL_S", 1.0)
        new = new_networking(NetworkingOptions(pool_size=0, resolver_build="2"), exec_root=tmp_path)
        async with running(new):
            await adopt(new.resolver)
            assert addresses(await site.ask("service")) == ["172.18.0.5"]
            new.resolver.publish(spec.network_id, records, remote=True)
            with trio.fail_after(30 * PATIENCE):
                while old_pid in resolvers(tmp_path):
                    assert addresses(await site.ask("service")) == ["172.18.0.5"]
        assert addresses(await site.ask("service")) == ["172.18.0.5"]
    finally:
        first_process.kill()
        await first_process.wait()
    await until(lambda: not resolvers(tmp_path))


async def until(is_true: Callable[[], bool]) -> None:
    with trio.fail_after(30 * PATIENCE):
        while not is_true():
            await trio.sleep(0.05)


async def test_a_query_gets_servfail_if_no_upstream_answers(site: Site) -> None:
    assert (await site.ask("example.com")).header.rcode == dnslib.RCODE.SERVFAIL
    resolver = site.world.networking.resolver
    await resolver.serve(site.container.container_id, site.container.netns_fd, (), [])
    assert (await site.ask("web")).header.rcode == dnslib.RCODE.SERVFAIL


async def test_a_slow_upstream_does_not_keep_others_waiting(site: Site) -> None:
    queries = await upstream(site.world, "127.0.0.53", silent=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.ask, "slow.example")
        await until(lambda: bool(queries))
        assert addresses(await site.ask("web")) == ["172.18.0.5"]
        assert nursery.child_tasks, "the answer came only after the slow question had failed"
        nursery.cancel_scope.cancel()


async def test_a_new_zone_replaces_the_old_one_entirely(site: Site) -> None:
    resolver = site.world.networking.resolver
    resolver.publish(site.first.network_id, [NameRecord(name="api", ipv4_address="172.18.0.7")])
    assert addresses(await site.ask("api")) == ["172.18.0.7"]
    assert (await site.ask("web")).header.rcode == dnslib.RCODE.SERVFAIL


async def test_a_container_sees_only_the_networks_it_is_on(site: Site) -> None:
    resolver = site.world.networking.resolver
    await resolver.serve(site.container.container_id, site.container.netns_fd, (site.first.network_id,), [])
    assert addresses(await site.ask("web")) == ["172.18.0.5"]
    assert (await site.ask("db")).header.rcode == dnslib.RCODE.SERVFAIL


async def test_a_long_answer_is_truncated_only_for_old_clients(site: Site) -> None:
    records = [NameRecord(name="many", ipv4_address=f"172.18.1.{number}") for number in range(60)]
    site.world.networking.resolver.publish(site.first.network_id, records)
    cut = await site.ask("many")
    assert cut.header.tc == 1
    assert 0 < len(cut.rr) < 60
    assert len((await site.ask("many", payload=4096)).rr) == 60
    assert len((await site.ask("many", tcp=True)).rr) == 60


async def test_a_container_may_serve_port_53_itself(site: Site) -> None:
    await site.world.serve_udp(site.container.netns_fd, 53)
    await site.world.serve_tcp(site.container.netns_fd, 53)
    assert addresses(await site.ask("web")) == ["172.18.0.5"]
    assert await site.world.ask_udp(site.container.netns_fd, "172.18.0.2", 53) == "53 hello"


async def test_malformed_packets_are_ignored(site: Site) -> None:
    for rubbish in (b"", b"x", bytes(12), os.urandom(40)):
        opened = await site.world.inside(
            site.container.netns_fd, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        )
        with opened:
            opened.sendto(rubbish, (RESOLVER, 53))
    assert addresses(await site.ask("web")) == ["172.18.0.5"]


async def tell(site: Site, packets: Sequence[bytes]) -> None:
    """Send without waiting for replies."""
    opened = await site.world.inside(site.container.netns_fd, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    with opened:
        opened.bind(("", 1053))  # An ephemeral port could go to the next client, which would get these replies.
        for packet in packets:
            opened.sendto(packet, (RESOLVER, 53))


@pytest.mark.parametrize(
    ("container", "network", "expected"),
    [
        ("c" * 70, "front", "0123456789ab.front."),
        ("web", "n" * 70, "web."),
        ("c" * 70, "n" * 70, "0123456789ab."),
    ],
)
async def test_a_reverse_lookup_returns_a_name_that_fits_into_a_dns_answer(
    site: Site, container: str, network: str, expected: str
) -> None:
    """Names of containers and of networks may be longer than the 63 bytes of a label."""
    spec = await site.world.network(20, name=network)
    resolver = site.world.networking.resolver
    address = "172.20.0.5"
    names = (container, "0123456789ab")
    resolver.publish(
        spec.network_id, [NameRecord(name=name, ipv4_address=address, container_name=container) for name in names]
    )
    await resolver.serve(site.container.container_id, site.container.netns_fd, (spec.network_id,), [])
    assert addresses(await site.ask("5.0.20.172.in-addr.arpa", "PTR")) == [expected]


async def test_a_reverse_lookup_gets_an_empty_answer_if_no_name_fits(site: Site) -> None:
    long = NameRecord(name="c" * 70, ipv4_address="172.18.0.5", container_name="c" * 70)
    site.world.networking.resolver.publish(site.first.network_id, [long])
    answer = await site.ask("5.0.18.172.in-addr.arpa", "PTR")
    assert (answer.header.rcode, addresses(answer)) == (dnslib.RCODE.NOERROR, [])
    assert (await site.ask("web")).header.rcode == dnslib.RCODE.SERVFAIL


def question(*labels: bytes, flags: int = 0x0100, questions: int = 1) -> bytes:
    name = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    return struct.pack(">HHHHHH", 7, flags, questions, 0, 0, 0) + name + struct.pack(">HH", 1, 1)


@pytest.mark.parametrize(
    ("packet", "code"),
    [
        (question(b"x" * 100), "FORMERR"),
        (question(*[b"x" * 60] * 5), "FORMERR"),
        (question(b"\xff\xfe"), "SERVFAIL"),
        (question(b"web", questions=2), "FORMERR"),
        pytest.param(question(b"example") + bytes(5000), "FORMERR", id="too long"),
        (question(b"web", flags=0x2800), "NOTIMP"),
    ],
)
async def test_a_message_that_is_not_a_query_is_refused_while_no_upstream_answers(
    site: Site, packet: bytes, code: str
) -> None:
    for exchange in (exchange_udp, exchange_tcp):
        answer = await exchange(site.world, site.container.netns_fd, RESOLVER, packet)
        assert (answer[:2], answer[3] & 0xF) == (packet[:2], getattr(dnslib.RCODE, code))
    assert addresses(await site.ask("web")) == ["172.18.0.5"]


async def test_randomly_mutated_queries_do_not_affect_other_queries(site: Site) -> None:
    """Invalid packets from outside, with bytes changed, added and removed, cause no unexpected error."""
    chance = random.Random(7)
    seeds = [
        dnslib.DNSRecord.question(name, kind).pack()
        for name in ("web", "web.front", "5.0.18.172.in-addr.arpa", "example.com")
        for kind in ("A", "AAAA", "PTR", "MX", "SRV", "ANY")
    ]
    for _ in range(30):
        packets = []
        for _ in range(50):
            packet = bytearray(chance.choice(seeds))
            for _ in range(chance.randrange(1, 6)):
                packet[chance.randrange(len(packet))] = chance.randrange(256)
            end = chance.randrange(1, len(packet) + 1)
            packets.append(bytes(packet[:end]) + chance.randbytes(chance.randrange(9)))
        await tell(site, packets)
        await trio.lowlevel.checkpoint()
        with contextlib.suppress(trio.TooSlowError, trio.BrokenResourceError, ConnectionError):
            with trio.move_on_after(0.01):
                await exchange_tcp(site.world, site.container.netns_fd, RESOLVER, chance.choice(packets))
        assert addresses(await site.ask("web")) == ["172.18.0.5"]


async def test_dns_compression_loops_do_not_stall_the_engine(site: Site) -> None:
    """Each name refers to all names before it: reading all of them took seconds."""
    chain = b"".join(b"\x01a" + struct.pack(">H", 0xC000 | at) for at in range(12, 12 + 4 * 900, 4))
    records = (struct.pack(">H", 0xC000 | 12 + 4 * 899) + struct.pack(">HHIH", 1, 1, 0, 0)) * 4000
    packet = struct.pack(">HHHHHH", 7, 0x0100, 1, 4000, 0, 0) + b"\0" + struct.pack(">HH", 1, 1) + chain + records
    with collector_paused():
        started_at = time.thread_time()
        await tell(site, [packet[:60000]] * 5)
        assert addresses(await site.ask("web")) == ["172.18.0.5"]
        assert time.thread_time() - started_at < 1


async def test_an_unexpected_error_fails_one_question_and_is_logged_once(
    namespace: None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(zones: Any, query: dnslib.DNSRecord, rotation: int) -> dnslib.DNSRecord:
        if str(query.q.qname) == "breaks.":
            raise RuntimeError("nobody expects this")
        return query.reply()

    monkeypatch.setattr(dns_server, "answer_from_zones", broken)
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    udp.bind((RESOLVER, 53))
    request = resolver_protocol.Serve(
        container_id=ContainerID("e" * 64), netns_inode=0, networks={}, links={}, upstreams=(), inside=False
    )
    async with trio.open_nursery() as nursery:
        dns_server.DnsServer(nursery, lambda: None).serve(request, [udp, socket.create_server((RESOLVER, 53))])
        with trio.socket.socket(type=socket.SOCK_DGRAM) as client:
            for name, code in [("breaks", dnslib.RCODE.SERVFAIL), ("web", dnslib.RCODE.NOERROR)] * 5:
                await client.sendto(dnslib.DNSRecord.question(name).pack(), (RESOLVER, 53))
                assert dnslib.DNSRecord.parse(await client.recv(512)).header.rcode == code
        nursery.cancel_scope.cancel()
    errors = [record for record in caplog.records if record.name == "ishmael.bulkhead"]
    assert len(errors) == 1
    assert "nobody expects this" in str(errors[0].exc_info)


async def test_idle_connections_do_not_block_other_clients(site: Site) -> None:
    silent = []
    for _ in range(300):
        opened = await site.world.inside(site.container.netns_fd, socket.socket)
        opened.setblocking(False)
        silent.append(trio.socket.from_stdlib_socket(opened))
        await silent[-1].connect((RESOLVER, 53))
    with trio.fail_after(8 * PATIENCE):  # After 10 s, the resolver closes idle connections.
        assert addresses(await site.ask("web", tcp=True)) == ["172.18.0.5"]
    for sock in silent:
        sock.close()


async def test_a_client_that_never_reads_its_replies_is_no_longer_read(site: Site) -> None:
    query = dnslib.DNSRecord.question("example.com").pack()
    queries = (struct.pack(">H", len(query)) + query) * 1000
    opened = await site.world.inside(site.container.netns_fd, socket.socket)
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        opened.setsockopt(socket.SOL_SOCKET, option, 4096)
    await site.world.networking.resolver.serve(
        site.container.container_id, site.container.netns_fd, (site.first.network_id,), []
    )
    with trio.socket.from_stdlib_socket(opened) as client:
        await client.connect((RESOLVER, 53))
        stream = trio.SocketStream(client)
        with pytest.raises(trio.TooSlowError):
            for _ in range(20):
                with trio.fail_after(1):
                    await stream.send_all(queries)
        assert addresses(await site.ask("web", tcp=True)) == ["172.18.0.5"]


async def test_a_reply_with_thousands_of_addresses_is_filled_up_to_the_limit(site: Site) -> None:
    records = [NameRecord(name="many", ipv6_address=f"fd18::{number:x}") for number in range(3000)]
    site.world.networking.resolver.publish(site.first.network_id, records)
    reply = await site.ask("many", "AAAA", tcp=True)
    assert (reply.header.tc, len(reply.rr)) == (1, (65535 - 22) // 28)


async def test_stop_serving_releases_the_network_namespace(site: Site) -> None:
    world, container = site.world, site.container
    await world.networking.resolver.stop_serving(container.container_id)
    await world.networking.resolver.stop_serving(container.container_id)
    world.end(container)
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=True)
    with trio.fail_after(10 * PATIENCE):
        while any(name.startswith("veth") for name in link_names()):
            await trio.sleep(0.01)  # the kernel destroys a namespace in the background, without an event


async def test_a_sandbox_is_served_again_after_an_engine_restart(site: Site) -> None:
    resolver = site.world.networking.resolver
    # Another owner of the same namespace: the next engine does not know the sockets of the previous one.
    again = ContainerID("e" * 64)
    await resolver.stop_serving(site.container.container_id)
    await resolver.serve(again, site.container.netns_fd, (site.first.network_id,), [])
    assert addresses(await site.ask("web")) == ["172.18.0.5"]


async def test_a_client_that_keeps_its_socket_is_answered_by_the_engines_next_run(site: Site) -> None:
    """The kernel sends a tracked flow to its old destination."""
    resolver = site.world.networking.resolver
    packet = dnslib.DNSRecord.question("web").pack()
    opened = await site.world.inside(site.container.netns_fd, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    opened.setblocking(False)
    with trio.socket.from_stdlib_socket(opened) as client, trio.fail_after(20 * PATIENCE):
        await client.connect((RESOLVER, 53))
        for owner in (site.container.container_id, ContainerID("e" * 64)):
            if owner != site.container.container_id:
                await resolver.stop_serving(site.container.container_id)
                await resolver.serve(owner, site.container.netns_fd, (site.first.network_id,), [])
            await client.send(packet)
            assert addresses(dnslib.DNSRecord.parse(await client.recv(1000))) == ["172.18.0.5"]


async def test_an_answer_is_cached_only_until_its_zone_changes(site: Site) -> None:
    """The same query is repeated while names are added, changed and removed."""
    resolver = site.world.networking.resolver
    for address in ("172.18.0.40", "172.18.0.41"):
        record = NameRecord(name="moves", ipv4_address=address, container_name="moves")
        resolver.publish(site.first.network_id, [record])
        for _ in range(3):
            assert addresses(await site.ask("moves")) == [address]
    resolver.publish(site.first.network_id, [])
    assert (await site.ask("moves")).header.rcode != dnslib.RCODE.NOERROR
