"""Measures services: `python -m tests.bench.bench_services [planners] [hosts] [nodes]`; the last two as root.

planners: CPU time on a cluster in memory. hosts: two real engines. nodes: a real manager with 1,000 workers that speak
the real protocol from this process, and only take their assignments.
"""

from __future__ import annotations

import gc
import resource
import socket
import statistics
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import msgspec
import trio

from engine.aggregates.values.cluster import NodeDescription
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.peers import TlsNetwork
from engine.drivers.ports.peers import Credentials
from engine.peers.frames import HEARTBEAT_S, ORDERS, Report, SessionHello, TasksHello
from engine.peers.secure import dial
from engine.peers.task_frames import TO_NODE
from engine.planning.services.items import Assigned, TaskItem
from engine.planning.services.scheduler import Candidate, Needs, SpreadTree
from engine.planning.swarm import JoinSwarm
from engine.reactors.cluster.joining import ask_to_join
from tests.bench.bench_swarm import memory, show, timed
from tests.support.cluster_model import ModelSwarm, spec_of
from tests.support.engine import Engine, running_engine
from tests.support.neighbour_host import standing_in
from tests.support.services import create, running, tasks
from tests.support.swarm import node_id, running_hosts

NODES = 1000


def planners() -> None:
    model, spec = ModelSwarm(NODES), spec_of()
    began, needs = time.process_time(), Needs(spec, spec.placement)
    tree = SpreadTree([Candidate(node, Counter()) for node in model.views.nodes], ())
    assert all(tree.take(needs) for _ in range(100_000))
    show("the scheduler alone, 1000 nodes, 100000 tasks", time.process_time() - began)
    gc.disable()  # The model keeps its whole log.
    for nodes, services, replicas in ((1000, 1, 1000), (1000, 100, 1000), (5000, 20, 1000), (1000, 1, 20_000)):
        model, began = ModelSwarm(nodes), time.process_time()
        for number in range(services):
            model.submit(spec_of(f"s{number}", replicas=replicas))
        while model.plan():
            pass
        show(f"all planners, {nodes} nodes, {services} x {replicas} tasks", time.process_time() - began)
        model.wait()
        began = time.process_time()
        model.down(0)
        while model.plan():
            pass
        show("  replacing the tasks of one node", time.process_time() - began)


def hosts() -> None:
    with running_hosts(2) as both:
        first, second = both.engines
        first.load_busybox()
        second.load_busybox()
        both.make_swarm(1)
        there = f"node.id=={node_id(second)}"
        container = {"Image": first.json("/images/busybox/json")["Id"], "Args": ["sleep", "999"], "StopGracePeriod": 0}

        def start(name: str) -> None:
            first.post(
                "/services/create",
                {"Name": name, "TaskTemplate": {"ContainerSpec": container, "Placement": {"Constraints": [there]}}},
            )
            first.wait_for(lambda: tasks(first, name, "running"))

        show("create to running on another node", statistics.median(timed(partial(start, f"s{n}")) for n in range(9)))
        first.cli("network", "create", "-d", "overlay", "net")
        create(first, "far", "--network", "net", "--constraint", there, "-p", "9000:9000")
        create(first, "near", "--network", "net", "--constraint", "node.role==manager")
        (far,), (near,) = running(first, "far", 1), running(first, "near", 1)
        inner = [f"/proc/{task['Status']['ContainerStatus']['PID']}/ns/net" for task in (near, far)]
        outer = [f"/run/netns/{engine.name}" for engine in both.engines]
        ways = {
            "direct": (*outer, both.address(second), 9001),
            "VXLAN": (*inner, far["NetworksAttachments"][0]["Addresses"][0], 9000),
            "VIP": (*inner, first.json("/services/far")["Endpoint"]["VirtualIPs"][0]["Addr"], 9000),
            "mesh": (outer[0], inner[1], both.address(first), 9000),
        }
        time.sleep(0.5)
        rounds = [[throughput(*way) for way in ways.values()] for _ in range(7)]
        for name, rates in zip(ways, zip(*rounds)):
            print(f"{name}: {statistics.median(rates):.1f} Gbit/s")
        create(first, "both", "--replicas", "2")
        running(first, "both", 2)
        both.cut(second)
        show("tasks of a silent host run elsewhere", timed(lambda: running(first, "both", 2, without=node_id(second))))


def socket_in(path: str) -> socket.socket:
    with (
        open(path) as there,
        open("/proc/thread-self/ns/net") as home,
        namespaces.entered(there.fileno(), home.fileno()),
    ):
        return socket.socket()


def throughput(source: str, target: str, address: str, port: int, size: int = 512) -> float:
    """Send MiB over one connection. Return Gbit/s."""
    with socket_in(source) as client, socket_in(target) as server, ThreadPoolExecutor(1) as sender:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("", port))
        server.listen()
        client.connect((address.partition("/")[0], port))
        with server.accept()[0] as receiver:
            data, buffer = bytes(1 << 20), bytearray(1 << 20)
            sender.submit(lambda: [client.sendall(data) for _ in range(size)])
            seconds = timed(lambda: [receiver.recv_into(buffer, 0, socket.MSG_WAITALL) for _ in range(size)])
    return size * 8 * (1 << 20) / 1e9 / seconds


def nodes() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with running_engine() as manager, standing_in(manager.name):
        manager.cli("swarm", "init", "--advertise-addr", "127.0.0.1", "--availability", "drain")
        trio.run(many_workers, manager)


async def many_workers(manager: Engine) -> None:
    request = JoinSwarm(managers=("127.0.0.1",), token=manager.json("/swarm")["JoinTokens"]["Worker"])
    before, assigned = memory(manager), set[str]()

    def cpu_s() -> float:
        return sum(map(int, Path(f"/proc/{manager.process.pid}/stat").read_text().split()[13:15])) / 100

    async with trio.open_nursery() as nursery:
        for _ in range(NODES):
            await nursery.start(worker, request, assigned)
        await trio.sleep(3)
        used = cpu_s()
        await trio.sleep(10)
        print(f"{NODES} idle nodes: {(cpu_s() - used) * 10:.1f} % of a core, {memory(manager) - before:.0f} MiB")
        began, used = time.monotonic(), cpu_s()
        manager.post("/services/create", msgspec.to_builtins(spec_of(replicas=1000)))
        while len(assigned) < 1000:
            await trio.sleep(0.02)
        show(f"1000 tasks have reached their nodes (CPU {cpu_s() - used:.2f} s)", time.monotonic() - began)
        nursery.cancel_scope.cancel()


async def worker(request: JoinSwarm, assigned: set[str], task_status: trio.TaskStatus[None]) -> None:
    network = TlsNetwork()
    keys = (await ask_to_join(network, request, ())).keys
    connect = partial(dial, network, ("127.0.0.1", 2377), Credentials(keys.roots, keys.node, keys.certificate))
    session, link = (await connect()).frames, (await connect()).frames
    await session.send(SessionHello())
    await link.send(TasksHello())

    async def beat() -> None:
        while True:
            await session.send(Report(NodeDescription(), "127.0.0.1"))
            await session.receive(ORDERS)
            await trio.sleep(HEARTBEAT_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(beat)
        task_status.started()
        while True:
            assigned.update(Assigned((await link.receive(TO_NODE)).items).all(TaskItem))


if __name__ == "__main__":
    for part in (planners, hosts, nodes):
        if part.__name__ in (sys.argv[1:] or [part.__name__]):
            part()
