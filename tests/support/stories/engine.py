"""Plays a story on one simulated engine."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import trio
import trio.testing

from engine.config.disk import DiskConfig
from engine.lib.errors import DriverError
from tests.simulation.checkers import settled
from tests.simulation.faults import Faults, SimulatedClock
from tests.simulation.lives import IMAGE, Answer, Lives
from tests.simulation.machine import Behaviour, Machine
from tests.simulation.simulation import MEMORY, determined


class World:
    """One engine on one machine, with only the faults of the test."""

    def __init__(self, lives: Lives, machine: Machine) -> None:
        self.lives, self.machine = lives, machine
        self.clock = SimulatedClock()

    async def ask(self, method: str, path: str, body: Any = None, *, status: int = 0) -> Answer:
        answer = await self.lives.ask(method, path, body)
        assert not status or answer.status == status, answer
        return answer

    async def create(self, name: str, behaviour: Behaviour = Behaviour(), **host: Any) -> None:  # noqa: B008 - frozen
        body = {"Image": IMAGE, "Cmd": behaviour.words, "ExposedPorts": {"80/tcp": {}}, "HostConfig": host}
        await self.ask("POST", f"/containers/create?name={name}", body, status=201)

    def state(self, name: str) -> Any:
        assert self.lives.engine is not None
        return self.lives.engine.store.views.containers.find(name)

    async def wait_until_settled(self) -> None:
        """Wait until everything has its outcome, and check that machine and log agree."""
        wrong: list[str] = ["nobody looked"]
        for _ in range(200):
            await trio.sleep(0.5)
            wrong = settled(self.lives.disk / "events.db", self.machine, self.clock.now_ns())
            if not wrong:
                return
        raise AssertionError(wrong)

    def refuse(self, verb: str, times: int = 1, *, after: bool = False) -> None:
        """Let the next calls of a driver's method fail, before or after their effect."""
        faults = self.lives._faults
        perform = faults.perform
        remaining = times

        async def refusing(gate: Any, called_verb: str, effect: Callable[[], Any], **options: Any) -> Any:
            nonlocal remaining
            if called_verb != verb or not remaining:
                return await perform(gate, called_verb, effect, **options)
            remaining -= 1
            if after:
                await perform(gate, called_verb, effect, **options)
            raise DriverError(verb, f"simulated fault of {verb}", errno=5)

        faults.perform = refusing  # type: ignore[method-assign, assignment]

    def hold(self, verb: str, *, after: bool = False, calls_before: int = 0) -> trio.Event:
        """Let the next call of a driver's method, or a later one, wait for the returned event, before or after its
        effect."""
        faults = self.lives._faults
        perform = faults.perform
        calls, go_on = 0, trio.Event()

        async def holding(gate: Any, called_verb: str, effect: Callable[[], Any], **options: Any) -> Any:
            nonlocal calls
            calls += called_verb == verb
            if called_verb != verb or calls != calls_before + 1:
                return await perform(gate, called_verb, effect, **options)
            if not after:
                await go_on.wait()
            done = await perform(gate, called_verb, effect, **options)
            await go_on.wait()
            return done

        faults.perform = holding  # type: ignore[method-assign, assignment]
        return go_on


def play(
    tmp_path: Path, story: Callable[[World], Awaitable[None]], disk: DiskConfig | None = None, **settings: Any
) -> None:
    """Run a story. `settings` are fields of `DaemonConfig`."""

    async def main() -> None:
        from random import Random

        clock = SimulatedClock()
        async with trio.open_nursery() as nursery:
            machine = Machine(Random(1), nursery, clock.now_ns)
            lives = Lives(tmp_path, Random(1), machine, Faults(Random(1)))
            lives.disk_config = disk or DiskConfig()
            lives.settings = settings
            async with trio.open_nursery() as engines:
                engines.start_soon(lives.run)
                await story(World(lives, machine))
                lives.stopping = True
                lives.stop()
            assert machine.violations == []
            machine.close()
            nursery.cancel_scope.cancel()

    assert MEMORY
    with determined(1):
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
