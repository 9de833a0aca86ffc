"""The machines of a simulated swarm: each runs the real composition, and can be frozen, killed, or lose its power.

Every task knows its machine by a context variable. Disks fail per transaction here; torn writes are simulated with one
engine (tests/simulation/disk.py).
"""

import contextlib
import functools
import math
import operator
import shutil
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar, copy_context
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import trio
from msgspec.structs import replace

from engine.api.http.app import EngineApp
from engine.api.routes import networks, volumes
from engine.api.routes.container import lifecycle
from engine.api.routes.swarm import nodes, secrets, services, swarm
from engine.api.routes.system import diagnosis
from engine.builder.facade import Builder
from engine.config.daemon import DaemonConfig
from engine.daemon.engine import Engine
from engine.daemon.reactors import Loaders
from engine.eventlog.fingerprint import fingerprint_of
from engine.lib.errors import Rejected
from engine.planning.swarm.membership import SwarmStatus
from engine.raft.storage import ClusterRecorder
from engine.swarm.manager import high_water_mark
from engine.swarm.manager.manager import Manager
from engine.swarm.node.membership import Membership
from tests.simulation.drivers.all_drivers import HOST_PROFILE, simulated_drivers
from tests.simulation.drivers.host import SimulatedHost
from tests.simulation.drivers.peers import SimulatedPeers, Switch
from tests.simulation.faults import Faults, SimulatedClock
from tests.simulation.lives import Answer, Lives
from tests.simulation.machine import Machine

CURRENT: ContextVar[Host | None] = ContextVar("host", default=None)


class Host(Lives):
    """One machine of a swarm.

    Attributes:
        down_s: How long its engine stays down after it has ended.
        disk_s: The mean time of work in a thread.
    """

    def __init__(self, root: Path, number: int, switch: Switch, nursery: trio.Nursery) -> None:
        self.name, self.address, self.clock = f"host{number}", f"10.9.0.{number}", SimulatedClock()
        (root / self.name).mkdir()
        random = Random(switch.random.random())
        self.machine = Machine(random, nursery, self.clock.now_ns)
        self.machine.address = self.address
        super().__init__(root / self.name, random, self.machine, Faults(random))
        self._switch = switch
        self.peers = SimulatedPeers(switch, self.address, self.clock)
        self.down_s = self.disk_s = 0.0
        self._down = trio.CancelScope()
        self.frozen: dict[trio.lowlevel.Task, tuple[float, int]] | None = None
        """The tasks that are held back, each with the time at which it became runnable, and its serial number."""
        self.dies_at = ""
        """`before` or `after` the next commit of the cluster's log."""

    async def run(self) -> None:
        CURRENT.set(self)
        while not self.stopping:
            await self._life()
            assert not self.peers.ends, f"{self.name} has left connections open"
            with trio.CancelScope() as self._down:
                await trio.sleep(self.down_s)

    def _compose(self) -> Engine:
        self.peers = SimulatedPeers(self._switch, self.address, self.clock)
        drivers = simulated_drivers(self._machine, self._gate, self._faults)
        drivers = replace(drivers, peers=self.peers, host=SimulatedHost(self.name))
        return Engine(
            DaemonConfig(data_root=str(self.disk)),
            drivers,
            HOST_PROFILE,
            self.clock,
            self._entropy,
            Loaders(builder=lambda: Builder, swarm=lambda: Membership),
        )

    async def ask(self, method: str, path: str, body: Any = None) -> Answer:
        token = CURRENT.set(self)
        try:
            return await super().ask(method, path, body)
        finally:
            CURRENT.reset(token)

    @property
    def status(self) -> SwarmStatus:
        return self.engine._reactors.swarm.status if self.engine and self.up.is_set() else SwarmStatus()

    @property
    def manager(self) -> Manager | None:
        with contextlib.suppress(Rejected):
            return self.engine._reactors.swarm.manager if self.engine and self.up.is_set() else None
        return None

    # -- faults --------------------------------------------------------------------------------------------------------

    def _leave(self, ways: Mapping[str, Callable[[Path, Path], object]]) -> None:
        cluster = self.disk / "cluster"
        self.peers.die()
        self.thaw()
        super()._leave({**ways, high_water_mark.FILE: shutil.copy})
        if cluster.exists():
            lost = () if "views.db" in ways else ("views.db*", "*.new")
            shutil.copytree(cluster, self.disk / "cluster", ignore=shutil.ignore_patterns("*-shm", *lost))

    def stay_down(self) -> None:
        """Kill the engine, and do not start it before `heal`."""
        self.down_s = math.inf
        self.die()

    async def stay_off(self) -> None:
        """Cut the power, and return when the engine has ended. It starts again at `heal`."""
        self.down_s = math.inf
        self.cut_power()
        await trio.sleep(0.1)

    async def reboot_at(self, address: str) -> None:
        """Cut the power, and start again with another address."""
        await self.stay_off()
        self.address = self.machine.address = address
        self.heal()

    def snapshot(self, folder: str = "") -> Callable[[], None]:
        """Copy the data root, or a folder of it. Return a function that puts the copy back while the host is off."""
        original, copy = self.disk / folder, Path(tempfile.mkdtemp(dir=self.disk.parent))
        shutil.copytree(original, copy, ignore=shutil.ignore_patterns("*-shm"), dirs_exist_ok=True)

        def restore() -> None:
            shutil.rmtree(self.disk / folder)
            shutil.copytree(copy, self.disk / folder)

        return restore

    def cut_power(self) -> None:
        """Files that were not synced are lost, and no connection is closed."""
        if self._scope is not None and not self.dying:
            self.peers.die(silently=True)
            self.die(views_lost=True)
            self.machine.reboot()

    async def stop_in_order(self) -> None:
        engine = self.engine
        if engine is not None and self.up.is_set():
            self.thaw()
            await engine._reactors.swarm.stop()
            if engine is self.engine:
                self.stop()

    def fill_disk(self, *, full: bool = True) -> None:
        self._faults.disk.full = full

    def freeze(self) -> None:
        """SIGSTOP: no task of this machine runs, but its connections stay open."""
        runner = _runner()
        if not isinstance(runner.runq, _RunQueue):
            runner.runq = _RunQueue(runner.runq)
        self.frozen = self.frozen or {}

    def thaw(self) -> None:
        waiting, self.frozen = self.frozen, None
        _runner().runq.extend(waiting or ())

    async def starve(self, step_s: float) -> None:
        """Until cancelled, let each step of a task take this long on average, as with a tiny share of a processor."""
        self.freeze()
        try:
            while True:
                await trio.sleep(self._random.expovariate(1 / step_s))
                if self.frozen:
                    task = min(self.frozen, key=self.frozen.__getitem__)
                    del self.frozen[task]
                    deque.append(_runner().runq, task)
        finally:
            self.thaw()

    async def take_turns(self, turns: int) -> None:
        """Wait as long as a task of this machine needs for some steps. The caller may be on another machine."""
        done = trio.Event()

        async def step() -> None:
            for _ in range(turns - 1):
                await trio.lowlevel.checkpoint()
            done.set()

        context = copy_context()
        context.run(CURRENT.set, self)
        trio.lowlevel.spawn_system_task(step, context=context)
        await done.wait()

    def heal(self) -> None:
        self.down_s, self.disk_s, self.dies_at = 0.0, 0.0, ""
        self.fill_disk(full=False)
        self._down.cancel()
        self.thaw()

    def reach(self, moment: str) -> None:
        if self.dies_at == moment:
            self.dies_at = ""
            self._random.choice((self.die, self.cut_power))()


def _runner() -> Any:
    return trio._core._run.GLOBAL_RUN_CONTEXT.runner  # type: ignore[attr-defined]


class _RunQueue(deque[trio.lowlevel.Task]):
    """Replaces trio's queue of runnable tasks, and holds back those of frozen machines."""

    def append(self, task: trio.lowlevel.Task) -> None:
        host = task.context.get(CURRENT)
        if host is not None and host.frozen is not None:
            # trio wakes the waiters of an event in the order of a set, which no seed determines.
            host.frozen[task] = (trio.current_time(), task._counter)
        else:
            super().append(task)


class _OfCurrentEngine:
    """Stands for a part of the `Backends` of whichever engine got the request."""

    def __init__(self, path: str) -> None:
        self._find = operator.attrgetter(f"engine._backends.{path}")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._find(CURRENT.get()), name)

    def __call__(self) -> Any:
        return self._find(CURRENT.get())()


@functools.cache
def _shared_app() -> EngineApp:
    """All engines share one table of routes, because compiling it takes longer than the rest of a start."""
    current: Any = _OfCurrentEngine
    access, clock, nursery, settings = map(current, ("swarm", "store.clock", "nursery", "settings"))
    app = EngineApp()
    for blueprint in (
        swarm.blueprint(access, current("settings.config")),
        nodes.blueprint(access, clock),
        secrets.blueprint(access, clock, current("store.entropy")),
        services.blueprint(access, clock, nursery, _no_port_warnings),
        networks.blueprint(current("networks"), current("connections"), current("store.views")),
        volumes.blueprint(current("volumes"), access, data_root="/var/lib/ishmael"),
        lifecycle.blueprint(
            current("containers"),
            current("container_pruner"),
            current("creation"),
            current("checkpoints"),
            current("refusals"),
            settings,
        ),
        diagnosis.blueprint(current("store"), settings, current("conditions")),
    ):
        app.register_blueprint(blueprint)
    return app


_fingerprint = functools.cache(fingerprint_of)


@contextlib.contextmanager
def on_hosts(random: Random) -> Iterator[None]:
    """Put the threads and the cluster logs of this process on their simulated machines during the block."""
    transaction = ClusterRecorder._transaction

    @contextlib.contextmanager
    def faulty_transaction(self: ClusterRecorder, operation: str) -> Iterator[Any]:
        host = CURRENT.get()
        with transaction(self, operation) as cursor:
            yield cursor
            host._faults.disk.check_room()
            host.reach("before")
        host.reach("after")

    async def in_thread(function: Any, *arguments: Any, **_: Any) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        host = CURRENT.get()
        if host is None or not host.disk_s:
            return function(*arguments)
        with trio.CancelScope(shield=True):
            await trio.sleep(random.random() * host.disk_s)
            result = function(*arguments)
            await trio.sleep(random.random() * host.disk_s)
        return result

    async def lacks_space(_path: Path) -> bool:
        await trio.lowlevel.checkpoint()
        return CURRENT.get()._faults.disk.full

    with (
        patch("engine.swarm.agent.host_watch._lacks_space", lacks_space),
        patch.object(ClusterRecorder, "_transaction", faulty_transaction),
        patch("trio.to_thread.run_sync", in_thread),
        patch("engine.daemon.engine.create_app", lambda *_: _shared_app()),
        patch("engine.eventlog.derived.snapshots.fingerprint_of", _fingerprint),
        patch("engine.eventlog.write.recorder.WAL_BYTES", 0),
    ):
        yield


async def _no_port_warnings(_spec: object) -> list[str]:
    """A simulated host has no firewall."""
    return []
