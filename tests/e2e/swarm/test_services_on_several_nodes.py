"""Services on three managers and a worker: their networks, and what happens when nodes fail."""

import contextlib
import errno
import json
import select
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from engine.drivers.linux.network import namespaces
from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.services import (
    HEALTHY,
    OUTSIDE,
    OUTSIDE6,
    WEB,
    WEB6,
    add_client,
    add_ipv6,
    address6,
    ask,
    container,
    create,
    remove_all,
    running,
    tasks,
)
from tests.support.swarm import Hosts, node_id, nodes, running_hosts

pytestmark = pytest.mark.root
LEADERLESS_S = 90.0
"""Nodes must first notice that no manager serves them, and each failed request takes seconds."""


@pytest.fixture(scope="module")
def swarm() -> Iterator[Hosts]:
    with running_hosts(4) as started:
        for engine in started.engines:
            engine.load_busybox()
        add_ipv6(started)
        started.make_swarm(3)
        add_client(started)
        started[0].cli("network", "create", "-d", "overlay", "--attachable", "--ipv6", "net")
        yield started


@pytest.fixture
def hosts(swarm: Hosts) -> Iterator[Hosts]:
    all_ready(swarm)
    yield swarm
    for engine in swarm.engines:
        swarm.mend(engine)
        if engine.process is None:
            engine.start()
    all_ready(swarm)
    remove_all(swarm[0], *swarm.engines)


def all_ready(hosts: Hosts) -> None:
    hosts[0].wait_for(lambda: [node["Status"]["State"] for node in nodes(hosts[0])] == ["ready"] * 4)


def on(engine: Engine) -> tuple[str, str]:
    return "--constraint", f"node.id=={node_id(engine)}"


def answers(engine: Engine, name: str, target: str, count: int = 4) -> set[str]:
    """Return the hostnames that answer a container's requests."""
    script = f"for n in $(seq {count}); do timeout 3 wget -qO- http://{target}/; done"
    return {line.split()[0] for line in engine.out("exec", name, "sh", "-c", script, check=False).splitlines()}


def test_a_stack_finds_its_services_by_name_on_all_nodes(hosts: Hosts, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("hush")
    common = {"image": "busybox", "command": ["sh", "-c", WEB.replace("$", "$$")], "hostname": "w{{.Task.Slot}}"}
    front = {"mode": "global", "endpoint_mode": "dnsrr"}
    services = {"web": {**common, "deploy": {"replicas": 4}}, "front": {**common, "secrets": ["key"], "deploy": front}}
    (tmp_path / "stack.yml").write_text(
        json.dumps({"version": "3.8", "services": services, "secrets": {"key": {"file": "key"}}})
    )
    deploy = ("stack", "deploy", "-c", str(tmp_path / "stack.yml"), "app")
    hosts[1].cli(*deploy)
    webs, worker = running(hosts[1], "app_web", 4), hosts[3]
    name = next(container(task) for task in running(hosts[1], "app_front", 4) if task["NodeID"] == node_id(worker))
    assert len({task["NodeID"] for task in webs}) == 4
    worker.wait_for(lambda: answers(worker, name, "web") == {"w1", "w2", "w3", "w4"})
    worker.wait_for(lambda: [answers(worker, name, target, 1) for target in ("w1", "w2")] == [{"w1"}, {"w2"}])
    for query, count in (("web", 1), ("tasks.web", 4), ("front", 4)):
        worker.wait_for(
            lambda: (
                worker.out("exec", name, "nslookup", "-type=a", f"{query}.", check=False).count("Address: 10.") == count
            )
        )
    assert worker.out("exec", name, "cat", "/run/secrets/key") == "hush"
    worker.cli("exec", name, "ping", "-c1", OUTSIDE)
    hosts[2].wait_for(lambda: hosts[2].out("service", "logs", "app_web", check=False).count("| serving") == 4)
    hosts[2].cli(*deploy)
    assert [task["ID"] for task in tasks(hosts[2], "app_web")] == [task["ID"] for task in webs]
    assert len(hosts[0].out("stack", "ps", "-q", "app").split()) == 8
    hosts[0].cli("stack", "rm", "app")


def test_the_mesh_keeps_the_address_of_the_client(hosts: Hosts) -> None:
    create(hosts[0], "web", *on(hosts[3]), "-p", "8080:80", "-p", "5353:53/udp", "--restart-delay", "0s")
    (task,) = running(hosts[0], "web", 1)
    for engine in hosts.engines:
        assert engine.wait_for(lambda: ask(hosts.switch, hosts.address(engine), 8080))[2] == OUTSIDE
        engine.wait_for(lambda: ask(engine.name, "127.0.0.1", 8080))
        engine.wait_for(lambda: ask(hosts.switch, address6(hosts, engine), 8080))  # The task has only IPv4.
        engine.wait_for(lambda: ask(engine.name, hosts.address(hosts[1]), 8080))
        engine.wait_for(lambda: answers(hosts[3], container(task), f"{hosts.address(engine)}:8080", 1))
    with standing_in(hosts.switch), socket.socket(type=socket.SOCK_DGRAM) as client:
        echo_through_each_node(hosts, client, task)
        hosts[3].cli("rm", "-f", container(task))
        hosts[0].wait_for(lambda: len(tasks(hosts[0], "web")) == 2)
        echo_through_each_node(hosts, client, *running(hosts[0], "web", 1))  # The same flows move to the new task.


@pytest.mark.slow
def test_the_mesh_keeps_the_address_of_a_client_with_ipv6(hosts: Hosts) -> None:
    create(hosts[0], "web", *on(hosts[3]), "-p", "8080:80", "-p", "5353:53/udp", "--restart-delay", "0s", script=WEB6)
    (task,) = running(hosts[0], "web", 1)
    with standing_in(hosts.switch), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as client:
        echo_through_each_node(hosts, client, task)
        hosts[3].cli("rm", "-f", container(task))
        hosts[0].wait_for(lambda: len(tasks(hosts[0], "web")) == 2)
        echo_through_each_node(hosts, client, *running(hosts[0], "web", 1))
    for engine in hosts.engines:
        engine.wait_for(lambda: ask(hosts.switch, address6(hosts, engine), 8080)[2:] == [f"[{OUTSIDE6}]"])
        engine.wait_for(lambda: ask(engine.name, "::1", 8080))
        engine.wait_for(lambda: ask(engine.name, address6(hosts, hosts[1]), 8080))


def test_old_and_new_tasks_keep_their_own_target_while_an_update_changes_it(hosts: Hosts) -> None:
    flags = "--replicas 2 -p 8080:80 -e VERSION=80 --update-delay 1h --update-order start-first".split()
    create(hosts[0], "web", *flags, script=WEB.replace(":80", ":$VERSION"))
    running(hosts[0], "web", 2)
    change = "--env-add VERSION=81 --publish-rm 80 --publish-add 8080:81 --publish-add 8081:81".split()
    hosts[0].cli("service", "update", "-d", *change, "web")
    for address in map(hosts.address, hosts.engines):
        for port, versions in ((8080, {"80", "81"}), (8081, {"81"})):
            hosts[0].wait_for(lambda: {"".join(ask(hosts.switch, address, port)[1:2]) for _ in range(4)} == versions)


def echo_through_each_node(hosts: Hosts, client: socket.socket, task: dict[str, Any]) -> None:
    """The replies are longer than the MTU."""
    six = client.family == socket.AF_INET6
    pid = task["Status"]["ContainerStatus"]["PID"]
    with open(f"/proc/{pid}/ns/net") as namespace, open("/proc/thread-self/ns/net") as home:
        with namespaces.entered(namespace.fileno(), home.fileno()):
            server = socket.socket(client.family, socket.SOCK_DGRAM)

    def echoes(entry: tuple[str, int]) -> bool:
        while late := select.select([server, client], [], [], 0)[0]:
            late[0].recv(1)
        with contextlib.suppress(TimeoutError):
            client.sendto(b"?", entry)
            _, sender = server.recvfrom(9)
            server.sendto(sender[0].encode().ljust(2000), sender)
            reply, source = client.recvfrom(2000)
            return (reply.decode().strip(), source[:2]) == (OUTSIDE6 if six else OUTSIDE, entry)
        return False

    with server:
        server.bind(("", 53))
        server.settimeout(0.3)
        client.settimeout(0.3)
        for engine in hosts.engines:
            engine.wait_for(lambda: echoes((address6(hosts, engine) if six else hosts.address(engine), 5353)))


@pytest.mark.slow
def test_plain_containers_attach_to_an_overlay_and_to_nothing_else(hosts: Hosts) -> None:
    manager, worker = hosts[0], hosts[3]
    manager.cli("network", "create", "-d", "overlay", "closed")
    create(manager, "web", *on(manager), "--network", "net", "--hostname", "task")
    create(manager, "other", *on(worker), "--network", "closed", "-p", "8081:80")
    worker.cli("run", "-d", "--name", "guest", "-h", "guest", "--network", "net", "busybox", "sh", "-c", WEB)
    (task,), (other,) = running(manager, "web", 1), running(manager, "other", 1)
    four, six = (
        virtual_ip["Addr"].partition("/")[0] for virtual_ip in manager.json("/services/web")["Endpoint"]["VirtualIPs"]
    )
    worker.wait_for(lambda: answers(worker, "guest", four, 1) == {"task"})
    worker.wait_for(lambda: worker.cli("exec", "guest", "ping", "-c1", "-W1", six, check=False).returncode == 0)
    manager.wait_for(lambda: manager.cli("exec", container(task), "ping", "-4c1", "guest", check=False).returncode == 0)
    neighbour = worker.json("/networks/docker_gwbridge")["Containers"][container(other)]["IPv4Address"].partition("/")[
        0
    ]
    assert worker.cli("exec", "guest", "ping", "-c1", "-W1", neighbour, check=False).returncode == 1
    assert "not manually attachable" in worker.cli("network", "connect", "closed", "guest", check=False).stderr
    assert "already in use" in worker.cli("run", "--network", "net", "--ip", four, "busybox", check=False).stderr
    worker.cli("network", "disconnect", "net", "guest")
    assert "eth" not in worker.out("exec", "guest", "ls", "/sys/class/net")
    worker.cli("network", "connect", "net", "guest")
    worker.wait_for(lambda: answers(worker, "guest", four, 1) == {"task"})
    worker.cli("rm", "-f", "guest")


@pytest.mark.slow
def test_a_guest_does_not_get_the_connections_to_a_service_of_another_network(hosts: Hosts) -> None:
    manager, worker = hosts[0], hosts[3]
    for network in (("--attachable", "a-open"), ("b-private",)):
        manager.cli("network", "create", "-d", "overlay", *network)
    create(manager, "db", *on(manager), "--network", "b-private", "--hostname", "real")
    create(manager, "app", *on(worker), "--network", "a-open", "--network", "b-private")
    guest = ("--name", "guest", "-h", "fake", "--network", "a-open", "--network-alias", "db")
    worker.cli("run", "-d", *guest, "busybox", "sh", "-c", WEB)
    (app,) = running(manager, "app", 1)
    for name, hostname in (("guest", "fake"), ("db", "real"), ("db.a-open", "fake")):
        worker.wait_for(lambda: answers(worker, container(app), name, 2) == {hostname})
    worker.cli("rm", "-f", "guest")


@pytest.mark.slow
def test_an_overlay_has_several_subnets_and_guests_with_their_own_mac_address(hosts: Hosts) -> None:
    """The first subnet has room for the VIP alone."""
    manager, worker, mac = hosts[0], hosts[3], "02:00:00:00:be:ef"
    subnets = ("--subnet=10.7.1.0/30", "--subnet=10.7.2.0/30", "--subnet=10.7.3.0/30")
    manager.cli("network", "create", "-d", "overlay", "--attachable", *subnets, "wide")
    create(manager, "web", *on(manager), "--network", "wide", "--hostname", "task")
    (task,) = running(manager, "web", 1)
    assert task["NetworksAttachments"][0]["Addresses"][0].endswith(".2/30")
    run = ("run", "-d", "--network", "wide", "--mac-address")
    worker.cli(*run, mac.upper(), "--name", "guest", "busybox", "sleep", "999")
    worker.wait_for(lambda: answers(worker, "guest", "web", 1) == {"task"})
    assert mac in manager.out("exec", container(task), "cat", "/proc/net/arp")
    usage = manager.json("/v1.52/networks/wide")["Status"]["IPAM"]["Subnets"]
    assert list(usage.values()) == [{"IPsInUse": 4, "DynamicIPsAvailable": 0}] * 3
    for other, message in (
        (mac, "already in use"),
        ("02:42:0a:07:02:02", "reserved for"),
        ("00:00:00:00:00:00", "invalid"),
        ("02:00:00:00:00:01", "no available addresses"),
    ):
        assert message in manager.cli(*run, other, "busybox", check=False).stderr
    worker.cli("rm", "-f", "guest")


@pytest.mark.slow
def test_without_a_majority_a_dead_task_leaves_dns_and_the_virtual_address(hosts: Hosts) -> None:
    manager, first, second, worker = hosts.engines
    create(manager, "web", "--mode", "global", "--network", "net", *HEALTHY, script=WEB6)
    on_node = {task["NodeID"]: container(task) for task in running(manager, "web", 4)}
    victim, client = on_node[node_id(manager)], on_node[node_id(worker)]

    def listed() -> int:
        output = worker.out("exec", client, "nslookup", "-type=a", "tasks.web.", check=False)
        return output.count("Address: 10.")

    worker.wait_for(lambda: listed() == 4)
    first.kill()
    second.kill()
    manager.cli("kill", victim)
    worker.wait_for(lambda: listed() == 3, LEADERLESS_S)
    script = "for n in 1 2 3 4 5 6; do timeout 3 wget -qO- http://web/ || exit 1; done"
    worker.wait_for(lambda: worker.cli("exec", client, "sh", "-c", script, check=False).returncode == 0, LEADERLESS_S)
    first.start()
    second.start()
    manager.wait_for(lambda: victim not in map(container, running(manager, "web", 4)))
    worker.wait_for(lambda: listed() == 4)


@pytest.mark.slow
def test_without_a_majority_a_dead_task_leaves_the_published_port(hosts: Hosts) -> None:
    manager, first, second, worker = hosts.engines
    others = [flag for engine in (first, second) for flag in ("--constraint", f"node.id!={node_id(engine)}")]
    create(manager, "web", "--mode", "global", "-p", "8080:80", *others, *HEALTHY)
    on_node = {task["NodeID"]: container(task) for task in running(manager, "web", 2)}
    victims = {engine: on_node[node_id(engine)] for engine in (manager, worker)}

    def is_served(engine: Engine) -> bool:
        return all(ask(hosts.switch, hosts.address(engine), 8080) for _ in range(4))

    def is_refused(engine: Engine) -> bool:
        with standing_in(hosts.switch), socket.socket() as client:
            client.settimeout(1)
            return client.connect_ex((hosts.address(engine), 8080)) == errno.ECONNREFUSED

    worker.wait_for(lambda: all(map(is_served, victims)))
    first.kill()
    second.kill()
    for engine, check in ((manager, is_served), (worker, is_refused)):
        engine.cli("kill", victims[engine])
        worker.wait_for(lambda check=check: all(map(check, victims)), LEADERLESS_S)
    first.start()
    second.start()
    manager.wait_for(lambda: set(victims.values()).isdisjoint(map(container, running(manager, "web", 2))))


@pytest.mark.slow
def test_tasks_leave_a_silent_host_and_a_drained_one(hosts: Hosts) -> None:
    manager, worker, drained = hosts[0], hosts[3], node_id(hosts[1])
    create(manager, "web", "--replicas", "4", "--network", "net")
    running(manager, "web", 4)
    name = worker.out("ps", "-q")
    hosts.cut(worker)
    worker.kill()
    worker.start()
    worker.wait_for(lambda: "Address: 10." in worker.out("exec", name, "nslookup", "-type=a", "web.", check=False))
    manager.cli("node", "update", "--availability", "drain", drained)
    running(manager, "web", 4, without=node_id(worker))
    assert worker.out("ps", "-q") == name
    hosts.mend(worker)
    worker.wait_for(lambda: not worker.out("ps", "-q") and not hosts[1].out("ps", "-q"))
    manager.cli("node", "update", "--availability", "active", drained)


@pytest.mark.slow
def test_following_logs_continues_after_the_last_line_when_a_node_returns(hosts: Hosts) -> None:
    hosts[0].cli("swarm", "update", "--dispatcher-heartbeat", "1m")
    create(hosts[0], "web", *on(hosts[3]), "--tty")
    (task,) = running(hosts[0], "web", 1)
    with hosts[1].answering("GET", "/services/web/logs?stdout=1&follow=1") as lines:
        assert lines.readline().strip() == b"serving"
        hosts[3].kill()
        hosts[3].start()
        hosts[3].cli("exec", container(task), "sh", "-c", "echo again > /proc/1/fd/1")
        assert lines.readline().strip() == b"again"


@pytest.mark.slow
def test_each_completion_of_a_job_runs_once_although_leaders_fail(hosts: Hosts, tmp_path: Path) -> None:
    """See moby/moby#53632. Long heartbeats keep the test independent of how fast engines return."""
    hosts[0].cli("swarm", "update", "--dispatcher-heartbeat", "1m")
    create(hosts[0], "web", "--mode", "global", "-p", "8080:80")
    before, record = running(hosts[0], "web", 4), tmp_path / "runs"
    flags = f"--mode replicated-job --replicas 12 --max-concurrent 3 --mount type=bind,src={tmp_path},dst=/out"
    create(hosts[0], "job", *flags.split(), "-e", "N={{.Task.Slot}}", script="echo $N >> /out/runs; sleep 0.5")
    hosts[0].wait_for(record.exists)
    paused = hosts.leader()
    witness = next(engine for engine in hosts.engines if engine is not paused)
    others = {node_id(engine) for engine in hosts.engines if engine is not paused}
    assert paused.process is not None
    paused.process.send_signal(signal.SIGSTOP)
    try:
        leader = witness.wait_for(
            lambda: [
                node["ID"]
                for node in nodes(witness)
                if node.get("ManagerStatus", {}).get("Leader") and node["ID"] in others
            ]
        )
    finally:
        paused.process.send_signal(signal.SIGCONT)
    killed = next(engine for engine in hosts.engines if node_id(engine) in leader)
    killed.kill()
    killed.start()
    paused.wait_for(lambda: len(tasks(paused, "job", "complete")) == 12, 60)
    assert sorted(map(int, record.read_text().split())) == list(range(12))
    assert list(map(container, running(paused, "web", 4))) == list(map(container, before))
    killed.wait_for(lambda: len({tuple(ask(hosts.switch, hosts.address(killed), 8080)) for _ in range(4)} - {()}) == 4)


@pytest.mark.slow
def test_overlay_and_mesh_follow_nodes_to_their_new_addresses(hosts: Hosts) -> None:
    """The worker moves while its engine is down, and a manager while it runs."""
    manager, moved, worker = hosts[0], hosts[2], hosts[3]
    manager.cli("network", "create", "-d", "overlay", "four")
    create(manager, "web", *on(worker), "-p", "8080:80", "--network", "four", "--hostname", "w")
    create(manager, "client", *on(moved), "--network", "four")
    running(manager, "web", 1)
    running(manager, "client", 1)
    worker.stop()
    hosts.move(worker, 104)
    worker.start()
    hosts.move(moved, 103)
    expected = list(map(hosts.address, hosts.engines))
    manager.wait_for(lambda: [node["Status"]["Addr"] for node in nodes(manager)] == expected)
    manager.wait_for(lambda: ask(hosts.switch, hosts.address(moved), 8080))
    (client,) = running(manager, "client", 1)
    moved.wait_for(lambda: answers(moved, container(client), "web", 1) == {"w"})
    assert moved.wait_for(lambda: nodes(moved))[2]["ManagerStatus"]["Addr"] == f"{hosts.address(moved)}:2377"
