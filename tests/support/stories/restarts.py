"""A simulated host whose containers depend on each other."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Event, Recorded
from engine.lib.clock import SECOND_NS
from tests.simulation.checkers import history
from tests.simulation.explanations import explained
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.restarts.checkers import decisions
from tests.support.stories.engine import World, play

HEALTHY = "service_healthy"


class Site:
    """A Compose project. The probes of the containers in `failing` fail."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.failing: set[str] = set()
        self._names: dict[str, str] = {}
        spawn = world.machine.spawn

        def spawn_with_probes(key: Any, behaviour: Behaviour, namespace: Any) -> Any:
            probe = Behaviour(after_s=0.01, code=int(self._names.get(key[0]) in self.failing))
            return spawn(key, probe if key[2] else behaviour, namespace)

        world.machine.spawn = spawn_with_probes  # type: ignore[method-assign]

    async def run(
        self,
        name: str,
        depends_on: str = "",
        *,
        policy: str = "always",
        behaviour: Behaviour | None = None,
        labels: dict[str, str] | None = None,
        retries: int = 1,
        interval_s: int = 2,
        **host: Any,
    ) -> None:
        compose = {"project": "site", "service": name, "config-hash": "1", "depends_on": depends_on}
        policy, _, attempts = policy.partition(":")
        body = {
            "Image": IMAGE,
            "Cmd": (behaviour or Behaviour()).words,
            "Labels": {f"com.docker.compose.{key}": value for key, value in compose.items()} | (labels or {}),
            "Healthcheck": {
                "Test": ["CMD", "probe"],
                "Interval": interval_s * SECOND_NS,
                "Timeout": SECOND_NS,
                "Retries": retries,
            },
            "HostConfig": {"RestartPolicy": {"Name": policy, "MaximumRetryCount": int(attempts or 0)}, **host},
        }
        created = await self.world.ask("POST", f"/containers/create?name={name}", body, status=201)
        self._names[created.json["Id"]] = name
        await self.world.ask("POST", f"/containers/{name}/start", status=204)

    async def reboot(self, *, shutdown: bool = False, down_s: int = 0) -> None:
        lives = self.world.lives
        if shutdown:
            await lives.engine.stop_containers()
        lives.die()
        self.world.machine.reboot()
        type(self.world.clock).set_by_ns += down_s * SECOND_NS
        await self.world.ask("GET", "/_ping")

    def events(self, kind: type[Event], name: str = "") -> list[Recorded]:
        events = history(self.world.lives.disk / "events.db")
        return [one for one in events if isinstance(one.event, kind) and name in ("", self._names[one.key])]

    def order(self, kind: type[Event], count: int) -> list[str]:
        return [self._names[recorded.key] for recorded in self.events(kind)[-count:]]

    def status(self, *names: str) -> set[Status]:
        return {self.world.state(name).status for name in names}

    def why(self, name: str) -> str:
        return explained(self.world, name)


Story = Callable[[Site], Awaitable[None]]


@pytest.fixture
def tell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Story], None]:
    """Play a story, and check its log and the state at its end."""
    monkeypatch.setattr("tests.simulation.faults.SimulatedClock.set_by_ns", 0)

    def tell(story: Story) -> None:
        async def checked(world: World) -> None:
            await story(Site(world))
            await world.wait_until_settled()
            assert decisions(history(world.lives.disk / "events.db")) == []

        play(tmp_path, checked)

    return tell
