"""Published ports for clients on the host, on other hosts and in containers, in separate namespaces."""

import contextlib
import errno
import os
import random
import socket
import struct
import subprocess
import tracemalloc
from collections.abc import Sequence

import pytest
import trio
from msgspec.structs import replace

from engine.drivers.interfaces.network import NetworkSpec
from engine.drivers.linux.network.bridge import bridge_name
from engine.drivers.linux.network.kernel import NetworkingOptions
from engine.drivers.linux.network.netlink import transport
from engine.drivers.linux.network.proxy import hostports, userland_proxy
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.network.netns import (
    HOST_ADDRESS,
    OUTSIDE_ADDRESS,
    OUTSIDE_ADDRESS6,
    World,
    link_names,
    mended,
    new_networking,
    open_world,
    published,
    running,
    tracked_flows,
)

pytestmark = pytest.mark.root
HOST = -1


@pytest.mark.parametrize("host_address", [HOST_ADDRESS, "127.0.0.1", "172.18.0.1"])
async def test_a_published_port_answers_at_every_address_of_the_host(world: World, host_address: str) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080))
    await world.serve_tcp(container.netns_fd, 80)
    assert (await world.ask_tcp(HOST, host_address, 8080)).startswith("80 ")


async def test_a_published_port_answers_another_host_and_shows_its_address(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080))
    await world.serve_tcp(container.netns_fd, 80)
    assert await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080) == "80 10.99.0.2"


@pytest.mark.parametrize("host_address", [HOST_ADDRESS, "172.18.0.1"])
async def test_a_published_port_answers_siblings_and_the_container_itself(world: World, host_address: str) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080))
    two = await world.container(spec, 3)
    await world.serve_tcp(container.netns_fd, 80)
    assert (await world.ask_tcp(two.netns_fd, host_address, 8080)).startswith("80 ")
    assert (await world.ask_tcp(container.netns_fd, host_address, 8080)).startswith("80 ")


async def test_a_published_port_answers_a_container_of_another_network(world: World) -> None:
    container = await world.container(await world.network(18), 2, published(8080))
    two = await world.container(await world.network(19), 2)
    await world.serve_tcp(container.netns_fd, 80)
    assert (await world.ask_tcp(two.netns_fd, HOST_ADDRESS, 8080)).startswith("80 ")
    assert (await world.ask_tcp(two.netns_fd, "172.19.0.1", 8080)).startswith("80 ")


async def test_a_published_udp_port_answers(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2, published(5353, 53, "udp"))
    await world.serve_udp(container.netns_fd, 53)
    assert await world.ask_udp(HOST, "127.0.0.1", 5353) == "53 hello"
    assert await world.ask_udp(world.outside_fd, HOST_ADDRESS, 5353) == "53 hello"
    assert await world.ask_udp(container.netns_fd, HOST_ADDRESS, 5353) == "53 hello"


async def test_a_port_published_at_one_address_answers_only_there(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080, host_ip="127.0.0.1"))
    await world.serve_tcp(container.netns_fd, 80)
    assert (await world.ask_tcp(HOST, "127.0.0.1", 8080)).startswith("80 ")
    assert not await world.reaches(world.outside_fd, HOST_ADDRESS, 8080)
    assert not await world.reaches(HOST, HOST_ADDRESS, 8080)


async def test_containers_cannot_connect_to_listeners_on_the_hosts_loopback(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2)
    await world.serve_tcp(HOST, 9000, address="127.0.0.1")

    def to_host_loopback() -> None:
        # A container with CAP_NET_ADMIN can send to 127.0.0.1 through the bridge.
        os.system(
            "ip addr del 127.0.0.1/8 dev lo; sysctl -qw net.ipv4.conf.eth0.route_localnet=1;"
            "ip route del local 127.0.0.0/8 table local 2>/dev/null; ip route add 127.0.0.1 via 172.18.0.1"
        )

    await world.inside(container.netns_fd, to_host_loopback)
    assert not await world.reaches(container.netns_fd, "127.0.0.1", 9000)


async def test_a_port_in_use_by_another_process_fails_with_dockers_message_and_leaks_nothing(world: World) -> None:
    spec = await world.network(18)
    await world.serve_tcp(HOST, 8080)
    before = link_names()
    with pytest.raises(DriverError) as refused:
        await world.container(spec, 2, published(8081), published(8080))
    assert refused.value.errno == errno.EADDRINUSE
    assert refused.value.message.startswith("driver failed programming external connectivity on endpoint web (")
    assert refused.value.message.endswith(
        "failed to bind host port for 0.0.0.0:8080:172.18.0.2:80/tcp: address already in use"
    )
    assert link_names() == before
    assert (await world.networking.networks.inventory()).ports == ()
    await world.container(spec, 2, published(8081))


async def test_a_published_port_can_not_be_taken_by_a_foreign_process(world: World) -> None:
    await world.container(await world.network(18), 2, published(8080), published(5353, 53, "udp"))
    for kind, port in ((socket.SOCK_STREAM, 8080), (socket.SOCK_DGRAM, 5353)):
        with socket.socket(socket.AF_INET, kind) as foreign, pytest.raises(OSError, match="in use"):
            foreign.bind(("0.0.0.0", port))


async def test_published_ports_survive_the_engine_and_are_adopted(namespace: None) -> None:
    async with open_world() as world:
        spec: NetworkSpec = await world.network(18)
        container = await world.container(spec, 2, published(8080))
        await world.serve_tcp(container.netns_fd, 80)
        # A second driver takes over after the first has closed its sockets, as in a restart of the engine.
        world.networking.sandboxes.close_all()
        assert (await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080)).startswith("80")
        second = new_networking(NetworkingOptions(pool_size=1))
        async with running(second):
            assert (await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080)).startswith("80")
            await second.networks.create(spec)
            await second.sandboxes.adopt(container.container_id, os.getpid(), container.joins)
            with socket.socket() as foreign, pytest.raises(OSError, match="in use"):
                foreign.bind(("0.0.0.0", 8080))
            assert (await world.ask_tcp(HOST, "127.0.0.1", 8080)).startswith("80")


async def test_a_published_port_answers_at_every_step_of_its_adoption(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080))
    await world.serve_tcp(container.netns_fd, 80)
    world.networking.sandboxes.close_all()
    errors: list[int] = []
    batch = transport.batch

    def connect_after_batch(netfilter: socket.socket, requests: Sequence[bytes]) -> None:
        try:
            batch(netfilter, requests)
        finally:
            with socket.socket() as client:
                client.settimeout(PATIENCE * 5)
                errors.append(client.connect_ex(("127.0.0.1", 8080)))

    second = new_networking(NetworkingOptions(pool_size=1))
    async with running(second):
        await second.networks.create(spec)
        with monkeypatch.context() as patches:
            patches.setattr(transport, "batch", connect_after_batch)
            await second.sandboxes.adopt(container.container_id, os.getpid(), container.joins)
    assert set(errors) == {0}


@pytest.mark.parametrize(
    ("host_ip", "addresses"), [("0.0.0.0", (HOST_ADDRESS, "203.0.113.53")), ("::", ("fd99::1", "fd99::53"))]
)
async def test_a_udp_relay_answers_from_the_address_that_was_asked(
    namespace: None, host_ip: str, addresses: tuple[str, str]
) -> None:
    async with open_world(NetworkingOptions(pool_size=1, firewall=False)) as world:
        await trio.run_process(["ip", "address", "add", addresses[1], "dev", "lo"])
        route = ["ip", "route", "add", addresses[1], "via", addresses[0]]
        await world.inside(world.outside_fd, lambda: subprocess.run(route, check=True))
        container = await world.container(await world.network(18), 2, published(5353, 53, "udp", host_ip=host_ip))
        await world.serve_udp(container.netns_fd, 53)
        family = socket.AF_INET6 if ":" in host_ip else socket.AF_INET
        opened = await world.inside(world.outside_fd, lambda: socket.socket(family, socket.SOCK_DGRAM))
        with trio.socket.from_stdlib_socket(opened) as client, trio.fail_after(DEADLINE_S):
            for address in addresses:
                await client.sendto(b"hello", (address, 5353))
                _, sender = await client.recvfrom(100)
                assert sender[0] == address


async def test_a_relay_is_adopted_while_the_host_lacks_its_address(world: World) -> None:
    vpn_address = ["fd98::1", "dev", "lo", "nodad"]
    await trio.run_process(["ip", "address", "add", *vpn_address])
    container = await world.container(await world.network(18), 2, published(8080, host_ip="fd98::1"))
    await world.serve_tcp(container.netns_fd, 80)
    await world.networking.sandboxes.withdraw(container.container_id, container.joins[0])
    await trio.run_process(["ip", "address", "delete", *vpn_address])
    await world.networking.sandboxes.adopt(container.container_id, os.getpid(), container.joins)
    await trio.run_process(["ip", "address", "add", *vpn_address])
    # The kernel adds the route of a new address in the background.
    await trio.run_process(["ip", "route", "replace", "local", "fd98::1", "dev", "lo"])
    assert await world.ask_tcp(HOST, "fd98::1", 8080) == "80 172.18.0.1"


async def test_saved_rules_of_a_removed_network_do_not_block_the_repair_of_its_successor(world: World) -> None:
    spec = await world.network(18)
    saved = "flush set ip ishmael masqueraded; add element ip ishmael masqueraded { 172.18.5.0/24 }"
    await trio.run_process(["nft", saved])
    await trio.run_process(["ip", "link", "delete", bridge_name(spec)])
    assert await mended(world.networking, spec)
    assert await mended(world.networking, spec) == []


async def test_saved_rules_of_a_bridge_whose_name_begins_with_a_digit_are_removed(world: World) -> None:
    spec = await world.network(18)
    await trio.run_process(["nft", 'add element ip ishmael home { 172.19.0.1 . "1lan" }'])
    assert await mended(world.networking, spec)
    assert await mended(world.networking, spec) == []


async def test_saved_rules_of_a_former_installation_do_not_publish_a_new_container(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(spec, 2)
    await world.serve_tcp(container.netns_fd, 80)
    saved = """
        add element ip ishmael owners { "br-former" comment "former-engine" }
        add element ip ishmael bridges { "br-former" }
        add element ip ishmael home { 172.18.0.0/16 . "br-former" }
        add element ip ishmael published_any { tcp . 8080 : 172.18.0.2 . 80 }
    """
    await trio.run_process(["nft", saved])
    assert await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080)
    await mended(world.networking, spec, container)
    with pytest.raises(ConnectionRefusedError):
        await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080)
    assert await mended(world.networking, spec, container) == []


async def test_an_ipv6_host_address_leads_to_a_container_without_ipv6(world: World) -> None:
    spec = await world.network(18)
    container = await world.container(
        spec, 2, published(8080), published(8080, host_ip="::"), published(5353, 53, "udp", host_ip="::")
    )
    await world.serve_tcp(container.netns_fd, 80)
    await world.serve_udp(container.netns_fd, 53)
    assert await world.ask_tcp(HOST, "::1", 8080) == "80 172.18.0.1"
    assert await world.ask_tcp(world.outside_fd, "fd99::1", 8080) == "80 172.18.0.1"
    assert await world.ask_udp(HOST, "::1", 5353) == "53 hello"
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
    assert not await world.reaches(HOST, "::1", 8080)


@pytest.mark.parametrize("others", [0, 20])
async def test_an_existing_udp_flow_follows_a_port_when_it_is_published_and_when_it_moves(
    world: World, others: int
) -> None:
    """others: ports that are published together with it."""
    spec = await world.network(18)
    opened = await world.inside(world.outside_fd, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    opened.setblocking(False)
    with trio.socket.from_stdlib_socket(opened) as client:
        await client.connect((HOST_ADDRESS, 5353))

        async def ask() -> str:
            with trio.fail_after(DEADLINE_S):
                await client.send(b"hello")
                return (await client.recv(100)).decode()

        with pytest.raises(ConnectionRefusedError):
            await ask()
        more = [published(6000 + number, protocol="udp") for number in range(others)]
        container = await world.container(spec, 2, published(5353, 53, "udp"), *more)
        await world.serve_udp(container.netns_fd, 53)
        assert await ask() == "53 hello"
        await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
        two = await world.container(spec, 3, published(5353, 54, "udp"), *more)
        await world.serve_udp(two.netns_fd, 54)
        assert await ask() == "54 hello"


async def test_idle_connections_do_not_block_a_relayed_port_for_other_clients(
    namespace: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that uses all connections loses those that were idle longest."""
    monkeypatch.setattr(userland_proxy, "_connections_max", lambda: 20)
    async with open_world() as world:
        ports = (published(8080, host_ip="::1"), published(5353, 53, "udp", host_ip="::1"))
        container = await world.container(await world.network(18), 2, *ports)
        await world.serve_tcp(container.netns_fd, 80)
        await world.serve_udp(container.netns_fd, 53)
        with contextlib.ExitStack() as silent:
            for _ in range(100):
                client = silent.enter_context(trio.socket.socket(socket.AF_INET6))
                await client.connect(("::1", 8080))
            with trio.fail_after(DEADLINE_S):
                assert await world.ask_tcp(HOST, "::1", 8080) == "80 172.18.0.1"
            for _ in range(100):
                assert await world.ask_udp(HOST, "::1", 5353) == "53 hello"


async def test_a_relay_delivers_what_a_container_has_sent_before_its_exit(world: World) -> None:
    container = await world.container(await world.network(18), 2, published(8080, host_ip="::1"))
    server = await world.inside(container.netns_fd, lambda: socket.create_server(("", 80)))
    with trio.socket.from_stdlib_socket(server) as listener, trio.fail_after(DEADLINE_S):
        async with await trio.open_tcp_stream("::1", 8080) as client:
            accepted, _ = await listener.accept()
            await client.send_all(b"request")
            assert await accepted.recv(100) == b"request"
            with socket.socket(fileno=accepted.detach()) as sender:
                # Nothing is awaited here, so the relay cannot forward the bytes before it is stopped.
                sender.sendall(b"last words")
            world.networking.sandboxes.close_all()
            assert b"".join([chunk async for chunk in client]) == b"last words"


async def test_a_relay_resets_a_connection_that_it_has_to_cut(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(userland_proxy, "_DRAIN_S", 0)
    container = await world.container(await world.network(18), 2, published(8080, host_ip="::1"))
    server = await world.inside(container.netns_fd, lambda: socket.create_server(("", 80)))
    with trio.socket.from_stdlib_socket(server) as listener, trio.fail_after(DEADLINE_S):
        async with await trio.open_tcp_stream("::1", 8080) as client:
            with (await listener.accept())[0] as sender:
                await sender.send(b"first half")
                assert await client.receive_some() == b"first half"
                world.networking.sandboxes.close_all()
                with pytest.raises(trio.BrokenResourceError):
                    await client.receive_some()


@pytest.mark.parametrize("is_upload", [False, True], ids=["download", "upload"])
async def test_a_relay_passes_on_a_reset_after_the_data_before_it(world: World, is_upload: bool) -> None:
    container = await world.container(await world.network(18), 2, published(8080, host_ip="::1"))
    server = await world.inside(container.netns_fd, lambda: socket.create_server(("", 80)))
    with trio.socket.from_stdlib_socket(server) as listener, trio.fail_after(DEADLINE_S):
        async with (
            await trio.open_tcp_stream("::1", 8080) as client,
            trio.SocketStream((await listener.accept())[0]) as accepted,
        ):
            sender, receiver = (client, accepted) if is_upload else (accepted, client)
            await receiver.send_all(b"ready")
            assert await sender.receive_some() == b"ready"
            await sender.send_all(b"first half")
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await sender.aclose()
            assert await receiver.receive_some() == b"first half"
            with pytest.raises(trio.BrokenResourceError):
                await receiver.receive_some()


async def test_a_relay_passes_on_an_answer_that_refuses_an_upload(world: World) -> None:
    container = await world.container(await world.network(18), 2, published(8080, host_ip="::1"))
    server = await world.inside(container.netns_fd, lambda: socket.create_server(("", 80)))
    server.settimeout(DEADLINE_S)

    def refuse() -> None:
        with server.accept()[0] as accepted:
            accepted.recv(1)
            accepted.sendall(b"refused")

    def upload() -> None:
        client.settimeout(DEADLINE_S)
        with contextlib.suppress(ConnectionError):
            client.sendall(bytes(8 << 20))
        assert client.recv(100) == b"refused"

    with server:
        for _ in range(100):  # Either direction of the relay may notice the reset first.
            with socket.create_connection(("::1", 8080)) as client:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(trio.to_thread.run_sync, refuse)
                    nursery.start_soon(trio.to_thread.run_sync, upload)


@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "closed"])
async def test_a_relay_passes_on_the_bytes_after_urgent_data(world: World, is_closed: bool) -> None:
    container = await world.container(await world.network(18), 2, published(8080, host_ip="::1"))
    server = await world.inside(container.netns_fd, lambda: socket.create_server(("", 80)))
    with trio.socket.from_stdlib_socket(server) as listener, trio.fail_after(DEADLINE_S):
        with socket.create_connection(("::1", 8080)) as client:
            client.send(b"before!", socket.MSG_OOB)
            client.send(b" after")
            if is_closed:
                client.shutdown(socket.SHUT_WR)
            with (await listener.accept())[0] as accepted:
                received = b""
                while len(received) < len(b"before after") and (chunk := await accepted.recv(100)):
                    received += chunk
                assert received == b"before after"


async def test_stalled_relays_hold_no_data_in_the_engine_and_lose_none(world: World) -> None:
    container = await world.container(await world.network(18), 2, published(8080, host_ip="::1"))
    server = await world.inside(container.netns_fd, lambda: socket.create_server(("", 80)))
    server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    payload = os.urandom(8 << 20)
    with trio.socket.from_stdlib_socket(server) as listener, contextlib.ExitStack() as sockets:
        clients = [sockets.enter_context(trio.socket.socket(socket.AF_INET6)) for _ in range(5)]
        sent = dict.fromkeys(clients, 0)
        tracemalloc.start()
        sockets.callback(tracemalloc.stop)
        for client in clients:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
            await client.connect(("::1", 8080))
            with trio.move_on_after(0.2):
                while sent[client] < len(payload):
                    sent[client] += await client.send(memoryview(payload)[sent[client] :])
        assert max(trace.size for trace in tracemalloc.take_snapshot().traces) < 32768
        clients[0].shutdown(socket.SHUT_WR)
        accepted = trio.SocketStream(sockets.enter_context((await listener.accept())[0]))
        assert b"".join([chunk async for chunk in accepted]) == payload[: sent[clients[0]]]


async def test_relayed_udp_ports_without_clients_share_one_task(world: World) -> None:
    def tasks_below(task: trio.lowlevel.Task) -> int:
        return sum(1 + tasks_below(child) for nursery in task.child_nurseries for child in nursery.child_tasks)

    network = await world.network(18)
    before = tasks_below(trio.lowlevel.current_root_task())
    ports = [published(number, number, "udp", host_ip="::1") for number in range(10_000, 10_500)]
    container = await world.container(network, 2, *ports)
    assert tasks_below(trio.lowlevel.current_root_task()) < before + 5
    for number in (10_000, 10_499):
        await world.serve_udp(container.netns_fd, number)
        assert await world.ask_udp(HOST, "::1", number) == f"{number} hello"


async def test_a_client_with_many_connections_does_not_displace_an_idle_one_of_another(
    namespace: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(userland_proxy, "_connections_max", lambda: 20)
    async with open_world(NetworkingOptions(firewall=False, pool_size=1)) as world:
        container = await world.container(await world.network(18), 2, published(8080))
        await world.serve_tcp(container.netns_fd, 80)
        with trio.socket.socket() as idle, contextlib.ExitStack() as flood:
            await idle.connect((HOST_ADDRESS, 8080))
            for _ in range(60):
                await flood.enter_context(trio.socket.socket()).connect(("127.0.0.1", 8080))
            assert await world.ask_tcp(HOST, "127.0.0.1", 8080) == "80 172.18.0.1"
            await idle.send(b"hello")
            assert await idle.recv(100) == b"80 172.18.0.1"


async def test_random_behaviour_of_a_relay_client_ends_only_its_own_connection(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    chance = random.Random(7)
    numbers = ((8080, 80, "tcp"), (81, 81, "tcp"), (5353, 53, "udp"))
    ports = [published(*pair, host_ip="::1") for pair in numbers]
    container = await world.container(await world.network(18), 2, *ports)
    await world.serve_tcp(container.netns_fd, 80)
    await world.serve_udp(container.netns_fd, 53)
    for _ in range(200):
        kind, port = chance.choice([(socket.SOCK_STREAM, 8080), (socket.SOCK_STREAM, 81), (socket.SOCK_DGRAM, 5353)])
        with trio.socket.socket(socket.AF_INET6, kind) as client:
            await client.connect(("::1", port))
            with contextlib.suppress(OSError), trio.move_on_after(0.01):
                for _ in range(chance.randrange(3)):
                    await client.send(chance.randbytes(chance.choice([0, 1, 60000])))
                if kind == socket.SOCK_STREAM and chance.random() < 0.5:
                    client.shutdown(socket.SHUT_WR)
                    await client.recv(10)
            if chance.random() < 0.5:  # closed by a reset
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert await world.ask_tcp(HOST, "::1", 8080) == "80 172.18.0.1"
    assert await world.ask_udp(HOST, "::1", 5353) == "53 hello"
    assert not [record for record in caplog.records if record.name == "ishmael.bulkhead"]


async def test_without_a_firewall_no_rules_are_written_and_published_ports_are_relayed(namespace: None) -> None:
    async with open_world(NetworkingOptions(firewall=False, pool_size=1)) as world:
        spec = await world.network(18)
        container = await world.container(spec, 2, published(8080), published(5353, 53, "udp"))
        await world.serve_tcp(container.netns_fd, 80)
        await world.serve_udp(container.netns_fd, 53)
        assert await world.ask_tcp(HOST, "127.0.0.1", 8080) == "80 172.18.0.1"
        assert await world.ask_tcp(world.outside_fd, HOST_ADDRESS, 8080) == "80 172.18.0.1"
        assert await world.ask_udp(world.outside_fd, HOST_ADDRESS, 5353) == "53 hello"
        assert os.popen("nft list ruleset").read() == ""
        await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
        await world.networking.networks.remove(spec)
        socket.create_server(("0.0.0.0", 8080)).close()


async def test_without_relays_the_port_is_reserved_but_only_dnat_leads_to_it(namespace: None) -> None:
    async with open_world(NetworkingOptions(relays=False, pool_size=1)) as world:
        container = await world.container(await world.network(18), 2, published(8080), published(8080, host_ip="::"))
        await world.serve_tcp(container.netns_fd, 80)
        assert (await world.ask_tcp(HOST, "127.0.0.1", 8080)).startswith("80")
        with pytest.raises(ConnectionRefusedError):  # A client of `localhost` then tries IPv4.
            socket.create_connection(("::1", 8080), DEADLINE_S).close()


async def test_a_published_sctp_port_answers_another_host_and_a_sibling(world: World) -> None:
    """Only DNAT: from the host's loopback there is no relay."""
    try:
        socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP).close()
    except OSError:
        pytest.skip("this kernel has no SCTP")
    spec = await world.network(18)
    container = await world.container(spec, 2, published(8080, protocol="sctp"))
    sibling = await world.container(spec, 3)

    def opened() -> socket.socket:
        return socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP)

    def listening() -> socket.socket:
        server = opened()
        server.bind(("0.0.0.0", 80))
        server.listen()
        return server

    server = await world.inside(container.netns_fd, listening)
    for netns_fd in (world.outside_fd, sibling.netns_fd):
        with await world.inside(netns_fd, opened) as client:
            client.settimeout(DEADLINE_S)
            await trio.to_thread.run_sync(client.connect, (HOST_ADDRESS, 8080))
            answering, _ = server.accept()
            with answering:
                answering.sendall(b"hello")
            assert client.recv(100) == b"hello"
    server.close()


async def test_a_port_of_a_container_with_ipv6_answers_at_the_hosts_link_local_address(world: World) -> None:
    container = await world.container(await world.network(18, ipv6=True), 2, published(8080, host_ip="::"))
    await world.serve_tcp(container.netns_fd, 80, address="::")

    def link_local() -> str:
        listed = subprocess.run(["ip", "-6", "-o", "addr", "show", "dev", "uplink"], capture_output=True, text=True)
        return next((word for word in listed.stdout.split() if word.startswith("fe80")), "").partition("/")[0]

    with trio.fail_after(DEADLINE_S):
        while not (address := await world.inside(HOST, link_local)) or not await world.inside(HOST, usable):
            await trio.sleep(0.05)
        while not await world.inside(world.outside_fd, usable):
            await trio.sleep(0.05)
    scope = await world.inside(world.outside_fd, lambda: socket.if_nametoindex("uplink"))
    opened = await world.inside(world.outside_fd, lambda: socket.socket(socket.AF_INET6))
    opened.setblocking(False)
    with trio.socket.from_stdlib_socket(opened) as client, trio.fail_after(DEADLINE_S):
        await client.connect((address, 8080, 0, scope))
        await client.send(b"hello")
        assert (await client.recv(100)).startswith(b"80 ")


def usable() -> bool:
    """Whether the link-local address of the cable can be used."""
    listed = subprocess.run(["ip", "-6", "addr", "show", "dev", "uplink"], capture_output=True, text=True).stdout
    return "fe80" in listed and "tentative" not in listed


async def test_outgoing_traffic_uses_the_source_address_configured_for_the_network(world: World) -> None:
    subprocess.run(["ip", "addr", "add", "10.99.0.77/24", "dev", "uplink"], check=True)
    subprocess.run(["ip", "addr", "add", "fd99::77/64", "dev", "uplink", "nodad"], check=True)
    options = {"com.docker.network.host_ipv4": "10.99.0.77", "com.docker.network.host_ipv6": "fd99::77"}
    spec = await world.network(18, ipv6=True, options=options)
    container = await world.container(spec, 2)
    await world.serve_tcp(world.outside_fd, 7000)
    await world.serve_tcp(world.outside_fd, 7001, address="::")
    assert await world.ask_tcp(container.netns_fd, OUTSIDE_ADDRESS, 7000) == "7000 10.99.0.77"
    assert await world.ask_tcp(container.netns_fd, OUTSIDE_ADDRESS6, 7001) == "7001 fd99::77"
    assert await mended(world.networking, spec, container) == []
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=False)
    await world.networking.networks.remove(spec)
    assert await mended(world.networking) == []


async def test_trusted_interfaces_reach_published_ports_at_the_containers_address(world: World) -> None:
    options = {"com.docker.network.bridge.trusted_host_interfaces": "eth7:uplink"}
    spec = await world.network(18, options=options)
    trusting = await world.container(spec, 2, published(8080))
    other = await world.container(await world.network(19), 2, published(8081))
    for container in (trusting, other):
        await world.serve_tcp(container.netns_fd, 80)
        await world.serve_tcp(container.netns_fd, 81)
    assert await world.ask_tcp(world.outside_fd, trusting.address, 80) == f"80 {OUTSIDE_ADDRESS}"
    assert not await world.reaches(world.outside_fd, trusting.address, 81)
    assert not await world.reaches(world.outside_fd, other.address, 80)
    await world.networking.sandboxes.leave(trusting.container_id, trusting.joins, sandbox_gone=False)
    assert "10.99" not in os.popen("nft list set ip ishmael opened").read()
    assert trusting.address not in os.popen("nft list set ip ishmael opened").read()


async def test_the_engines_own_changes_do_not_cause_a_check(world: World) -> None:
    inspector = world.networking.inspector
    spec = await world.network(18)
    with trio.move_on_after(1):  # On a host with iptables, that program has just added the engine's chain.
        await inspector.wait_for_change()
    container = await world.container(spec, 2, published(8080))
    world.end(container)
    await world.networking.sandboxes.leave(container.container_id, container.joins, sandbox_gone=True)
    await world.networking.networks.remove(spec)
    await world.container(await world.network(19, ipv6=True), 2, published(8080))
    with pytest.raises(trio.TooSlowError), trio.fail_after(1):
        await inspector.wait_for_change()
    await trio.run_process(["nft", "flush ruleset"])
    with trio.fail_after(10 * PATIENCE):
        await inspector.wait_for_change()


@pytest.mark.parametrize("was_published", [True, False])
async def test_a_client_whose_first_packet_was_lost_reaches_the_next_container(
    world: World, was_published: bool
) -> None:
    """The packet went to the previous container, or arrived between the reservation of the port and its publication."""
    spec = await world.network(18)
    silence = [
        "nft",
        "add table ip silence; add chain ip silence in { type filter hook input priority 0; policy drop; }",
    ]
    previous = await world.container(spec, 2, *([published(8080)] if was_published else []))
    await world.inside(previous.netns_fd, lambda: subprocess.run(silence, check=True))
    reservation = None if was_published else hostports.reserve(published(8080), "", relayed=False)
    with await world.inside(world.outside_fd, socket.socket) as client:
        client.setblocking(False)
        assert client.connect_ex((HOST_ADDRESS, 8080)) == errno.EINPROGRESS
        with trio.fail_after(10 * PATIENCE):
            while not any(port == 8080 for _, _, port in await world.inside(HOST, tracked_flows)):
                await trio.sleep(0.01)
        if reservation is not None:
            reservation.close()
        successor = await world.container(spec, 3)
        await world.serve_tcp(successor.netns_fd, 80)
        await world.networking.sandboxes.withdraw(previous.container_id, previous.joins[0])
        await world.networking.sandboxes.publish(
            successor.container_id, replace(successor.joins[0], ports=(published(8080),))
        )
        with trio.fail_after(20 * PATIENCE):
            await trio.lowlevel.wait_writable(client)
        assert client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0
