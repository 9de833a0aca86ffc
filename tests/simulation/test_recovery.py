"""What a start finds when the log and the machine disagree, and when the repair fails too."""

from pathlib import Path

import pytest
import trio

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.values.ids import scratch_id
from tests.simulation.lives import EngineGoneError
from tests.simulation.machine import Behaviour
from tests.support.stories.engine import World, play

STRANGER = "5" * 64


async def run_web(world: World) -> str:
    await world.create("web")
    await world.ask("POST", "/containers/web/start", status=204)
    return world.state("web").container_id


async def restart(world: World) -> None:
    world.lives.die()
    await world.ask("GET", "/_ping", status=200)


async def die_during(world: World, verb: str, path: str, body: object = None, *, after: bool) -> None:
    """Kill the engine before or after the effect of a request."""

    async def ask() -> None:
        with pytest.raises(EngineGoneError):
            await world.ask("POST", path, body)

    world.hold(verb, after=after)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.sleep(0.5)
        world.lives.die()


@pytest.mark.parametrize("exits", [False, True])
def test_a_container_whose_start_was_not_recorded_runs_once(tmp_path: Path, exits: bool) -> None:
    async def story(world: World) -> None:
        await world.create("web")
        await die_during(world, "start", "/containers/web/start", after=True)
        (process,) = world.machine.processes.values()
        if exits:
            world.machine.end(process, 3)
        await world.wait_until_settled()
        state = (await world.ask("GET", "/containers/web/json")).json["State"]
        expected = ("exited", 0, 3) if exits else ("running", process.pid, 0)
        assert (state["Status"], state["Pid"], state["ExitCode"]) == expected
        assert world.machine.begun == [process.key]

    play(tmp_path, story)


@pytest.mark.parametrize(("has_started", "exit_code"), [(False, 137), (True, 3)])
def test_an_exec_whose_start_was_interrupted_gets_an_exit_code(
    tmp_path: Path, has_started: bool, exit_code: int
) -> None:
    async def story(world: World) -> None:
        await run_web(world)
        command = {"Cmd": Behaviour(after_s=60, code=3).words}
        exec_id = (await world.ask("POST", "/containers/web/exec", command, status=201)).json["Id"]
        await die_during(world, "execute", f"/exec/{exec_id}/start", {"Detach": True}, after=has_started)
        assert (await world.ask("GET", f"/exec/{exec_id}/json")).json["Running"] is has_started
        await trio.sleep(61)
        assert (await world.ask("GET", f"/exec/{exec_id}/json")).json["ExitCode"] == exit_code
        assert len(world.machine.begun) == 1 + has_started

    play(tmp_path, story)


def test_an_exec_does_not_run_forever_after_a_reboot(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await run_web(world)
        exec_id = (await world.ask("POST", "/containers/web/exec", {"Cmd": Behaviour().words})).json["Id"]
        await world.ask("POST", f"/exec/{exec_id}/start", {"Detach": True}, status=200)
        world.lives.die()
        world.machine.reboot()
        inspected = (await world.ask("GET", f"/exec/{exec_id}/json")).json
        assert (inspected["Running"], inspected["ExitCode"]) == (False, 137)

    play(tmp_path, story)


def test_a_container_keeps_running_although_its_network_cannot_be_adopted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def story(world: World) -> None:
        container_id = await run_web(world)
        world.refuse("adopt")
        await restart(world)
        assert f"the sandbox of {container_id} could not be adopted" in caplog.text
        assert world.state("web").status is Status.RUNNING
        await world.ask("POST", "/containers/web/stop", status=204)
        await world.wait_until_settled()

    play(tmp_path, story)


@pytest.mark.slow
@pytest.mark.parametrize("frozen", [False, True])
def test_resources_that_belong_to_no_container_are_removed(tmp_path: Path, frozen: bool) -> None:
    """As after the restore of an older log. Files are removed only when they are named."""

    async def story(world: World) -> None:
        container_id = await run_web(world)
        machine = world.machine
        machine.frozen_can_die = False
        machine.spawn((STRANGER, 1, ""), Behaviour(), None)
        machine.freeze(STRANGER, frozen=frozen)
        machine.rootfs.add(STRANGER)
        machine.folders[STRANGER] = {}
        machine.cgroups.add("6" * 64)
        await restart(world)
        assert machine.rootfs == machine.folders.keys() == {container_id, STRANGER}
        await world.ask("POST", f"/drift/repair?confirm={STRANGER}", status=200)
        await world.wait_until_settled()
        assert [process.group for process in machine.processes.values()] == [container_id]
        assert machine.rootfs == machine.folders.keys() == machine.cgroups == {container_id}

    play(tmp_path, story)


def test_lost_data_is_reported_and_unknown_data_is_kept(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World) -> None:
        await run_web(world)
        await world.ask("POST", "/volumes/create", {"Name": "lost"}, status=201)
        world.machine.rootfs.clear()
        world.machine.volumes = {"unknown": False}
        await restart(world)
        assert world.machine.volumes.keys() == {"unknown"}
        assert world.state("web").status is Status.RUNNING
        for warning in ("its data is lost", "may contain user data", "it cannot be restored"):
            assert caplog.text.count(warning) == 1

    play(tmp_path, story)


@pytest.mark.parametrize(("failures", "is_left"), [(2, False), (3, True)])
def test_a_repair_is_tried_three_times_and_does_not_prevent_the_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, failures: int, is_left: bool
) -> None:
    async def story(world: World) -> None:
        await world.ask("GET", "/_ping", status=200)
        world.machine.rootfs.add(scratch_id(STRANGER))
        world.refuse("discard rootfs", times=failures)
        await restart(world)
        assert (scratch_id(STRANGER) in world.machine.rootfs) is is_left
        assert caplog.text.count("it cannot be repaired: simulated fault") == is_left
        await restart(world)
        assert world.machine.rootfs == set()

    play(tmp_path, story)
