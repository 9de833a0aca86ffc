"""Logs of several managers in one process, with one seed: real files, real writers, a simulated network and clock.

`python -m tests.unit.raft.cluster SEED...` repeats seeds; `--count N [--first SEED]` runs many.

Clients call any manager while messages are delayed, lost and cut off, and managers are killed between any two steps,
with their files as they are at that moment. Then all faults end. Finally all logs must be equal by position and seal.
No acknowledged event may be missing or occur twice, and each client must have seen its own writes, and all writes
completed before its reads.
"""

import argparse
import contextlib
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import trio
import trio.testing

from engine.eventlog.write.application import LogOptions
from engine.lib.errors import DriverError
from engine.raft.cluster_log import ENTRY_BYTES, ClusterLog, Member
from engine.raft.core.messages import AnyMessage, PeerID
from engine.raft.node import NotLeaderError
from engine.raft.snapshots import Compaction
from tests.simulation.simulation import determined
from tests.support.models.counter import CAUSE, COUNTER, Add, SteppingClock, Totals

MEMORY = Path("/dev/shm")


class Wire:
    """The network interface of a manager's process: its transport and its calls."""

    def __init__(self, network: Network, me: PeerID) -> None:
        self.network, self.me = network, me
        self.alive = True

    def send(self, messages: Sequence[AnyMessage]) -> None:
        if self.alive:
            for message in messages:
                self.network.post(self, message)

    async def call(self, manager: PeerID, request: bytes) -> bytes:
        network = self.network
        await network.delay()
        other = network.up.get(manager)
        if other is None or not network.reaches(self.me, manager):
            raise NotLeaderError("call the leader", "it cannot be reached", retriable=True)
        answered: list[bytes] = []
        done = trio.Event()

        async def answer() -> None:
            answered.append(await other.log.answer(request))
            done.set()

        # As with a connection: if the other end dies, the outcome is unknown.
        other.nursery.start_soon(answer)
        while not done.is_set():
            with trio.move_on_after(0.05):
                await done.wait()
            if not other.wire.alive or not network.reaches(self.me, manager):
                raise DriverError("call the leader", "the connection was lost")
        await network.delay()
        return answered[0]


class Manager:
    """One process of a manager."""

    def __init__(self, wire: Wire, log: ClusterLog, totals: Totals, nursery: trio.Nursery) -> None:
        self.wire, self.log, self.totals, self.nursery = wire, log, totals, nursery


class Network:
    """Managers by their Raft members, and the network between them."""

    def __init__(self, root: Path, seed: int = 0, *, faults: bool = False) -> None:
        self.root = root
        self.random = random.Random(seed)
        self.faults = faults
        """Whether messages and commands are processed while a manager writes."""
        self.up: dict[PeerID, Manager] = {}
        self.cut: frozenset[PeerID] = frozenset()
        self.compaction: dict[int, Compaction] = {}
        self.lives = 0
        self._folders: dict[PeerID, Path] = {}
        self._last: dict[tuple[PeerID, PeerID], float] = {}
        self.nursery: trio.Nursery  # of all tasks

    def reaches(self, source: PeerID, other: PeerID) -> bool:
        return (source in self.cut) == (other in self.cut)

    async def delay(self) -> None:
        await trio.sleep(self.random.uniform(0.0005, 0.02 if self.faults else 0.001))

    def post(self, wire: Wire, message: AnyMessage) -> None:
        pair = (message.sender, message.to)
        lost = self.faults and self.random.random() < 0.01
        slow = self.random.expovariate(100) if self.faults else 0.0
        at = max(trio.current_time() + 0.0005 + slow, self._last.get(pair, 0.0) + 1e-6)
        self._last[pair] = at
        self.nursery.start_soon(self._deliver, wire, message, self.up.get(message.to), at, lost)

    async def _deliver(self, wire: Wire, message: AnyMessage, to: Manager | None, at: float, lost: bool) -> None:
        await trio.sleep_until(at)
        if to is not None and not lost and to.wire.alive and wire.alive and self.reaches(message.sender, message.to):
            to.log.node.receive(message)
            return
        for source, other in ((message.sender, message.to), (message.to, message.sender)):
            if source in self.up:
                self.up[source].log.node.lost(other)

    # -- lives ---------------------------------------------------------------------------------------------------------

    async def start(self, member: int, *, found: bool = False) -> Manager:
        """Start a manager with the files of its last process."""
        me = PeerID(member)
        folder = self._folders.setdefault(me, self.root / f"{me}")
        folder.mkdir(parents=True, exist_ok=True)
        return await self.nursery.start(self._live, me, folder, found)

    async def _live(self, me: PeerID, folder: Path, is_founder: bool, *, task_status: Any) -> None:
        self.lives += 1
        wire, totals = Wire(self, me), Totals()
        log = ClusterLog(
            folder,
            Member(
                id=me,
                transport=wire,
                calls=wire,
                draw=self.random.randrange,
                bootstrap=is_founder,
                compaction=lambda: self.compaction.get(me, Compaction()),
            ),
            deciders=[COUNTER],
            clock=SteppingClock(1_700_000_000_000_000_000 + self.random.randrange(10**12)),
            projections=[totals],
            options=LogOptions(queue_bytes=ENTRY_BYTES),
        )
        async with log.running():
            async with trio.open_nursery() as nursery:
                self.up[me] = manager = Manager(wire, log, totals, nursery)
                task_status.started(manager)
                await trio.sleep_forever()

    def folder(self, member: int) -> Path:
        """Return the folder of the next process."""
        return self._folders[PeerID(member)]

    def kill(self, member: int) -> None:
        """Kill the process, as with SIGKILL. The next one has the files as they are now."""
        me = PeerID(member)
        manager = self.up.pop(me)
        manager.wire.alive = False
        folder = self.root / f"{me}-{self.lives}-{trio.current_time():.6f}"
        shutil.copytree(self._folders[me], folder)
        self._folders[me] = folder
        manager.nursery.cancel_scope.cancel()
        for other in self.up.values():
            other.log.node.lost(me)

    async def stop(self, member: int) -> None:
        """Stop in order: leadership is transferred first."""
        manager = self.up[PeerID(member)]
        await manager.log.node.hand_over()
        self.kill(member)

    async def leader(self) -> Manager:
        """Return the current leader, which may decide."""
        while True:
            for manager in self.up.values():
                if manager.log.node.may_decide and manager.log.node.term == max(
                    manager.log.node.term for manager in self.up.values()
                ):
                    return manager
            await trio.sleep(0.01)

    async def found(self, size: int) -> list[Manager]:
        """Create a cluster with this many managers, which join one by one."""
        first = await self.start(1, found=True)
        await self.leader()
        for member in range(2, size + 1):
            await self.start(member)
            await self.join(first, PeerID(member))
        return list(self.up.values())

    async def join(self, leader: Manager, peer: PeerID) -> None:
        await leader.log.add_learner(peer)
        while not leader.log.node.caught_up(peer):
            await trio.sleep(0.01)
        await leader.log.promote(peer)

    async def settle(self) -> None:
        """Wait until all running managers have the same log."""
        with trio.fail_after(60):
            while len({manager.log.application.position for manager in self.up.values()}) > 1 or not any(
                manager.log.node.may_decide for manager in self.up.values()
            ):
                await trio.sleep(0.05)
            await trio.sleep(1)


@contextlib.asynccontextmanager
async def network(root: Path, seed: int = 0, *, faults: bool = False):
    network = Network(root, seed, faults=faults)
    async with trio.open_nursery() as nursery:
        network.nursery = nursery
        yield network
        nursery.cancel_scope.cancel()


class Clients:
    """They add to one counter, and read it."""

    def __init__(self, net: Network) -> None:
        self.net = net
        self.asked = self.acknowledged = self.unknown = 0

    async def call(self, *, reads: bool) -> None:
        manager = self.net.random.choice(list(self.net.up.values()))
        log, before = manager.log, self.acknowledged
        try:
            if reads:
                await log.read_index()
            else:
                self.asked += 1
                await log.execute(Add(name="all"), cause=CAUSE)
                self.acknowledged += 1
        except DriverError:
            self.unknown += not reads
            return
        if not manager.wire.alive:
            return  # its client has lost the connection
        seen = log.application.state(COUNTER, "all").total
        least = before + (not reads)
        assert least <= seen <= self.asked, f"a {'read' if reads else 'write'} saw {seen} of at least {least}"


class Simulation:
    """One seed."""

    def __init__(self, seed: int, root: Path) -> None:
        self.seed, self.root = seed, root
        self.events = self.lives = self.unknown = 0

    async def main(self) -> None:
        async with network(self.root, self.seed) as net:
            draw = net.random
            size = draw.choice((1, 3, 3, 3, 5))
            for member in range(1, size + 1):
                net.compaction[member] = Compaction(segment_events=draw.randrange(16, 24), kept_entries=0)
            await net.found(size)
            net.faults = True
            clients = Clients(net)
            async with trio.open_nursery() as nursery:
                for _ in range(draw.randrange(20, 60)):
                    for _ in range(draw.randrange(4)):
                        nursery.start_soon(partial(clients.call, reads=draw.random() < 0.4))
                    await trio.sleep(draw.expovariate(5))
                    await self.trouble(net, size)
                net.faults, net.cut = False, frozenset()
                for member in range(1, size + 1):
                    if PeerID(member) not in net.up:
                        await net.start(member)
            await net.settle()
            self.check(net, clients, size)
            self.events, self.lives, self.unknown = clients.asked, net.lives, clients.unknown

    async def trouble(self, net: Network, size: int) -> None:
        draw = net.random
        match draw.randrange(12):
            case 0 if len(net.up) > 1:
                net.kill(draw.choice(list(net.up)))
            case 1 if len(net.up) > 1:
                net.kill((await self.some_leader(net)).log.id)
            case 9:  # the power fails, for all of them
                for member in list(net.up):
                    net.kill(member)
                for member in draw.sample(range(1, size + 1), size // 2 + 1):
                    await net.start(member)
            case 2 | 3:
                net.cut = frozenset(draw.sample(sorted(net.up), draw.randrange(len(net.up))))
            case 4 | 5:
                net.cut = frozenset()
            case 6 | 7 | 8:
                for member in range(1, size + 1):
                    if PeerID(member) not in net.up:
                        await net.start(member)
                        break

    async def some_leader(self, net: Network) -> Manager:
        return next(
            (manager for manager in net.up.values() if manager.log.node.may_decide), next(iter(net.up.values()))
        )

    def check(self, net: Network, clients: Clients, size: int) -> None:
        managers = list(net.up.values())
        assert len(managers) == size
        heads = {
            (manager.log.application.position, manager.log.application._recorder.chain_hash) for manager in managers
        }
        assert len(heads) == 1, f"logs differ: {heads}"
        total = managers[0].log.application.position
        least, most = clients.acknowledged, clients.acknowledged + clients.unknown
        assert least <= total <= most, f"{total} events, acknowledged {least}, not known {clients.unknown}"
        for manager in managers:
            assert manager.log.application.state(COUNTER, "all").total == total
            assert manager.totals.totals.get("all", 0) == total
            events, of_first = (member.log.application.read(0, total) for member in (manager, managers[0]))
            assert events == of_first, "the managers' events or their times differ"
            assert len(manager.log.node.configuration.voters) == size


def run(seed: int) -> tuple[Simulation, str]:
    with tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None, prefix="ishmael-cluster-") as root:
        simulation = Simulation(seed, Path(root))
        wrong = ""
        try:
            with determined(seed), slow_threads(random.Random(seed)):
                trio.run(simulation.main, clock=trio.testing.MockClock(autojump_threshold=0))
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt):
                raise
            wrong = "; ".join(causes(error))
    return simulation, wrong


@contextlib.contextmanager
def slow_threads(draw: random.Random) -> Iterator[None]:
    """Replace threads: their work runs a little later, at once."""
    before = trio.to_thread.run_sync

    async def later(function: Any, *arguments: Any, **_: Any) -> Any:
        await trio.sleep(draw.expovariate(100))
        return function(*arguments)

    trio.to_thread.run_sync = later
    try:
        yield
    finally:
        trio.to_thread.run_sync = before


def causes(error: BaseException) -> list[str]:
    if isinstance(error, BaseExceptionGroup):
        return [message for cause in error.exceptions for message in causes(cause)]
    return [f"{type(error).__name__}: {error}"]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.unit.raft.cluster", description=__doc__.split("\n")[0])
    parser.add_argument("seed", nargs="*", type=int)
    parser.add_argument("--count", type=int, default=0)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    started_at, failed, events, lives, unknown = time.process_time(), 0, 0, 0, 0
    seeds = arguments.seed or range(arguments.first, arguments.first + arguments.count)
    for seed in seeds:
        simulation, wrong = run(seed)
        events, lives, unknown = events + simulation.events, lives + simulation.lives, unknown + simulation.unknown
        if wrong:
            failed += 1
            print(f"seed {seed}: {wrong}", flush=True)
    print(
        f"{len(seeds)} seeds, {time.process_time() - started_at:.0f} s of processor time: "
        f"{lives} lives, {events} writes, {unknown} of unknown outcome; {failed} failed"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
