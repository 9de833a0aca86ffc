"""When published ports are held, and for how long, in virtual time."""

from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.container.events import ContainerPortsHeld
from tests.simulation.checkers import history
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.support.stories.engine import World, play

SERVER = Behaviour(linger_s=4)


async def run_web(world: World, label: str | None = "true", behaviour: Behaviour = SERVER, **host: Any) -> None:
    bindings = {"80/tcp": [{"HostPort": "8080"}, {"HostPort": ""}], "53/udp": [{"HostPort": "5353"}]}
    body = {
        "Image": IMAGE,
        "Cmd": behaviour.words,
        "Labels": {} if label is None else {"ishmael.hold-ports": label},
        "HostConfig": {"PortBindings": bindings, **host},
    }
    await world.ask("POST", "/containers/create?name=web", body, status=201)
    await world.ask("POST", "/containers/web/start", status=204)


def reasons(world: World) -> list[str]:
    events = (recorded.event for recorded in history(world.lives.disk / "events.db"))
    return [event.reason.value for event in events if isinstance(event, ContainerPortsHeld)]


@pytest.mark.parametrize(("label", "duration_s"), [("true", 30), ("1m30s", 90)])
def test_a_port_is_held_from_before_the_signal_until_its_time_after_the_exit(
    tmp_path: Path, label: str, duration_s: int
) -> None:
    """Only the TCP port whose number the user chose."""

    async def story(world: World) -> None:
        await run_web(world, label)
        assert not world.machine.held_until
        go_on = world.hold("hold ports", after=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/containers/web/stop")
            await trio.sleep(1)
            assert world.machine.is_held(8080)
            assert [process.signals for process in world.machine.processes.values()] == [[]]
            go_on.set()
        assert set(world.machine.held_until) == {("0.0.0.0", 8080), ("::", 8080)}
        await trio.sleep(duration_s - 1)
        assert world.machine.is_held(8080)
        await trio.sleep(2)
        assert not world.machine.is_held(8080)
        assert reasons(world) == ["stopping", "stopped"]

    play(tmp_path, story)


@pytest.mark.parametrize("label", [None, "false"])
def test_no_port_is_held_unless_a_hold_is_requested(tmp_path: Path, label: str | None) -> None:
    async def story(world: World) -> None:
        await run_web(world, label)
        await world.ask("POST", "/containers/web/restart", status=204)
        assert not world.machine.held_until and reasons(world) == []

    play(tmp_path, story)


@pytest.mark.parametrize(("policy", "expected"), [("no", []), ("always", ["restarting"])])
def test_an_exit_is_held_only_for_a_restart_and_not_in_a_crash_loop(
    tmp_path: Path, policy: str, expected: list[str]
) -> None:
    async def story(world: World) -> None:
        await run_web(world, behaviour=Behaviour(after_s=1, code=1), RestartPolicy={"Name": policy})
        await trio.sleep(40)
        assert not world.machine.is_held(8080)
        assert reasons(world) == expected

    play(tmp_path, story)


def test_a_forced_removal_holds_the_port_and_the_next_container_gets_it(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await run_web(world)
        await world.ask("DELETE", "/containers/web?force=1", status=204)
        assert world.machine.is_held(8080)
        await run_web(world, None)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_hold_that_fails_is_not_recorded_and_does_not_prevent_the_stop(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await run_web(world)
        world.refuse("hold ports", times=2)
        await world.ask("POST", "/containers/web/stop", status=204)
        assert (world.state("web").exit_code, reasons(world)) == (143, [])

    play(tmp_path, story)


def test_an_exit_that_cannot_be_recorded_does_not_prolong_the_hold(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await run_web(world, behaviour=Behaviour(after_s=20), RestartPolicy={"Name": "always"})
        world.refuse("leave", times=100)
        await trio.sleep(25)
        assert world.machine.is_held(8080)
        await trio.sleep(30)
        assert not world.machine.is_held(8080)
        world.lives._faults.__dict__.pop("perform")

    play(tmp_path, story)


@pytest.mark.slow
@pytest.mark.parametrize("label", ["yes", "", "30", "10ms", "-5s", "3m"])
def test_an_invalid_label_is_refused(tmp_path: Path, label: str) -> None:
    async def story(world: World) -> None:
        body = {"Image": IMAGE, "Labels": {"ishmael.hold-ports": label}}
        answer = await world.ask("POST", "/containers/create", body, status=400)
        assert "use true, false, or a duration from 1s to 2m" in answer.json["message"]

    play(tmp_path, story)
