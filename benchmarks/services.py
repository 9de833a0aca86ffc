"""Measures a swarm of 1,000 nodes: `python -m benchmarks.services`, as root.

It runs three real managers, then one. The workers speak the real protocol from this process, and only take their
assignments.
"""

import contextlib
import itertools
import resource
import time
from functools import partial
from pathlib import Path

import msgspec
import trio

from engine.aggregates.swarm.membership import NodeAddresses
from engine.aggregates.values.swarm.cluster import PROTOCOL, Availability, NodeDescription, TrustRoot
from engine.drivers.interfaces.peers import Credentials, PeerGone
from engine.drivers.linux.peers import TlsNetwork
from engine.raft.peers import certificates
from engine.raft.peers.frames import (
    HEARTBEAT_S,
    JOIN_REPLY,
    SESSION_MESSAGE,
    Frames,
    JoinRequest,
    Refusal,
    Report,
    SessionHello,
    TasksHello,
)
from engine.raft.peers.secure import dial
from tests.support.engine import Engine
from tests.support.models.cluster_model import spec_of
from tests.support.network.neighbour_host import standing_in
from tests.support.swarm import Hosts, node_id, running_hosts

NODES = 1000


def show(what: str, seconds: float) -> None:
    print(f"{what}: {seconds * 1000:.1f} ms")


def memory(engine: Engine) -> float:
    """The private memory of the engine in MiB."""
    pid = (engine.root / "pid").read_text()
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private_")) / 1024


def nodes() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for count in (3, 1):
        with running_hosts(count) as managers, standing_in(managers[0].name):
            managers.make_swarm(count)
            for engine in managers.engines:
                engine.cli("node", "update", "--availability", "drain", node_id(engine))
            trio.run(many_workers, managers)


def cpu_s(engine: Engine) -> float:
    return time.clock_gettime(~engine.process.pid << 3 | 2)  # as clock_getcpuclockid(3) does


async def many_workers(managers: Hosts) -> None:
    manager, ports = managers[0], [(managers.address(engine), 2377) for engine in managers.engines]
    swarm, network, key = manager.json("/swarm"), TlsNetwork(), certificates.new_key()
    stranger = partial(dial, network, ports[0], Credentials((swarm["TLSInfo"]["TrustRoot"],)))
    addresses = NodeAddresses(local="127.0.0.1", listen="0.0.0.0:2377", advertise="127.0.0.1:2377")
    workers: list[Worker] = []
    assigned = set[str]()

    async def wait_until_settled(what: str, seconds: float = 2 * HEARTBEAT_S) -> None:
        before = [cpu_s(engine) for engine in managers.engines]
        await trio.sleep(seconds)
        print(f"{what} (the leader first):")
        for engine, used in zip(managers.engines, before, strict=False):
            print(f"  {(cpu_s(engine) - used) * 100 / seconds:.2f} % of a core, {memory(engine):.1f} MiB", flush=True)

    async def wait_for_assignments(count: int) -> None:
        with trio.fail_after(300):
            while len(assigned) < count:
                await trio.sleep(0.02)

    async def join(token: str) -> None:
        async with contextlib.aclosing((await stranger()).frames) as frames:
            await frames.send(
                JoinRequest(token, certificates.request_of(key), addresses, Availability.ACTIVE, protocol=PROTOCOL)
            )
            joined = await frames.receive(JOIN_REPLY)
        worker = Worker(Credentials(joined.roots, key, joined.certificate), ports)
        workers.append(worker)
        await worker.introduce()

    print(f"a manager alone: {memory(manager):.1f} MiB")
    manager.cli("swarm", "update", "--dispatcher-heartbeat", "1h")
    async with trio.open_nursery() as nursery:
        while len(workers) < NODES:
            token = manager.out("swarm", "join-token", "--rotate", "-q", "worker")  # Each admits few from one address.
            for _ in range(20):  # One at a time, because a manager does one handshake at a time for each address.
                await join(token)
        await trio.sleep(2)
        await wait_until_settled(f"with {NODES} nodes in its log")
        manager.cli("swarm", "update", "--dispatcher-heartbeat", f"{HEARTBEAT_S}s")
        for worker in workers:
            await nursery.start(worker.keep_session)
        await wait_until_settled("with their sessions")
        for number, worker in enumerate(workers):
            await nursery.start(worker.take_assignments, number, assigned)
        await wait_until_settled("with their assignments too")
        started_at, used = time.monotonic(), cpu_s(manager)
        manager.post("/services/create", msgspec.to_builtins(spec_of(replicas=1000)))
        await wait_for_assignments(1000)
        show(f"1000 tasks have reached their nodes (CPU {cpu_s(manager) - used:.2f} s)", time.monotonic() - started_at)
        connections = sum(worker.connections for worker in workers)
        manager.cli("network", "create", "-d", "overlay", "--subnet", "10.60.0.0/16", "shared")
        for number, replicas in enumerate((100, 1000, 1)):
            spec = msgspec.to_builtins(spec_of(f"networked{number}", replicas=replicas))
            spec["TaskTemplate"]["Networks"] = [{"Target": "shared"}]
            started_at, used, expected = time.monotonic(), cpu_s(manager), len(assigned) + replicas
            manager.post("/services/create", spec)
            await wait_for_assignments(expected)
            show(f"{replicas} more on one network (CPU {cpu_s(manager) - used:.2f} s)", time.monotonic() - started_at)
        await wait_until_settled("with tasks on a network")
        print(f"{sum(worker.connections for worker in workers) - connections} workers had to connect again")
        nursery.cancel_scope.cancel()


class UndecodedChanges(msgspec.Struct, array_like=True, tag="ItemChanges"):
    """`ItemChanges` with encoded items, because one process cannot decode the backends for a thousand nodes in time."""

    items: dict[str, msgspec.Raw]


UNDECODED = msgspec.msgpack.Decoder(UndecodedChanges | Refusal)


def is_task(item: msgspec.Raw) -> bool:
    return b"TaskItem" in bytes(memoryview(item)[:16])  # its tag


class Worker:
    def __init__(self, keys: Credentials, managers: list[tuple[str, int]]) -> None:
        self._dial, self._managers = partial(dial, TlsNetwork(), credentials=keys), managers
        self.connections = 0
        plugins = (("Network", "overlay"), *(("Log", f"driver{number}") for number in range(15)))
        description = NodeDescription(hostname="worker", plugins=plugins, trust=TrustRoot(certificate=keys.roots[0]))
        self._report = msgspec.Raw(msgspec.msgpack.encode(Report(description, "127.0.0.1")))

    async def _open_session(self) -> Frames:
        frames = (await self._dial(self._managers[0])).frames
        await frames.send(SessionHello(protocol=PROTOCOL))
        await frames.receive(SESSION_MESSAGE)
        return frames

    async def introduce(self) -> None:
        """Put the node's description into the log, which every manager keeps with or without a session."""
        async with contextlib.aclosing(await self._open_session()) as frames:
            await frames.send(self._report)
            await frames.receive(SESSION_MESSAGE)

    async def keep_session(self, task_status: trio.TaskStatus[None]) -> None:
        frames = await self._open_session()
        task_status.started()
        while True:
            await frames.send(self._report)
            await trio.sleep((await frames.receive(SESSION_MESSAGE)).next_s)

    async def take_assignments(self, first: int, assigned: set[str], task_status: trio.TaskStatus[None]) -> None:
        """Go to the next manager whenever one refuses or ends the connection, as the leader does with most workers."""
        for attempt in itertools.count(first):
            with contextlib.suppress(PeerGone):
                connection = await self._dial(self._managers[attempt % len(self._managers)])
                self.connections += 1
                async with contextlib.aclosing(connection.frames) as frames:
                    await frames.send(TasksHello())
                    while isinstance(changes := await frames.receive(UNDECODED), UndecodedChanges):
                        assigned.update(key for key, item in changes.items.items() if is_task(item))
                        task_status.started()
                        task_status = trio.TASK_STATUS_IGNORED


if __name__ == "__main__":
    nodes()
