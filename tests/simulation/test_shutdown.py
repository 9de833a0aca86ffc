"""The order in which an engine stops its parts."""

from contextlib import nullcontext
from pathlib import Path
from random import Random

import pytest
import trio
from msgspec.structs import replace

from engine.builder.facade import Builder
from engine.config.daemon import DaemonConfig
from engine.daemon.engine import Engine
from engine.daemon.reactors import Loaders
from engine.lib.concurrency.background import running_service
from engine.swarm.node.membership import Membership
from tests.simulation.drivers.all_drivers import HOST_PROFILE, simulated_drivers
from tests.simulation.faults import Faults, Gate, SeededEntropy, SimulatedClock
from tests.simulation.machine import Machine


class SlowInspector:
    """A driver with a background task, and with a call that notices a cancellation late."""

    def __init__(self) -> None:
        self.called = trio.Event()
        self.history: list[str] = []

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()
        try:
            await trio.sleep_forever()
        finally:
            self.history.append("closed")

    async def wait_for_change(self) -> None:
        self.called.set()
        try:
            await trio.sleep_forever()
        finally:
            for _ in range(100):
                await trio.lowlevel.cancel_shielded_checkpoint()
            self.history.append("used")


@pytest.mark.parametrize("ending", ["return", "error", "cancellation"])
async def test_drivers_are_closed_after_the_tasks_that_use_them(tmp_path: Path, ending: str) -> None:
    inspector = SlowInspector()
    faults = Faults(Random(1))
    faults.on = False

    async with trio.open_nursery() as nursery:
        simulated = simulated_drivers(Machine(Random(1), nursery, SimulatedClock().now_ns), Gate(), faults)
        engine = Engine(
            DaemonConfig(data_root=str(tmp_path)),
            replace(simulated, running=lambda: running_service(inspector.run), watching_inspector=inspector),
            HOST_PROFILE,
            SimulatedClock(),
            SeededEntropy(Random(1)),
            Loaders(builder=lambda: Builder, swarm=lambda: Membership),
        )
        failure = pytest.RaisesGroup(InterruptedError, flatten_subgroups=True)
        with failure if ending == "error" else nullcontext():
            async with engine.running():
                await inspector.called.wait()
                if ending == "error":
                    raise InterruptedError
                if ending == "cancellation":
                    nursery.cancel_scope.cancel()
                    await trio.sleep_forever()

    assert inspector.history == ["used", "closed"]
