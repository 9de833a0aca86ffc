"""Faults that simulations found, each as a small test that does not depend on seeds."""

import json
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from engine.aggregates.container.lifecycle import Status
from engine.planning.builder.requests import ArchiveBuild
from tests.simulation.disk import below
from tests.simulation.lives import IMAGE, EngineGoneError
from tests.simulation.machine import Behaviour
from tests.support.cancelling import cancel_everywhere
from tests.support.images import layer_of
from tests.support.parts.transfers import ignore, once
from tests.support.served_engine import CAUSE
from tests.support.stories.engine import World, play


def test_a_failed_cleanup_is_retried_before_the_start_failure_is_reported(tmp_path: Path) -> None:
    """Otherwise another container would get the port while the kernel still sends its traffic to this
    one."""

    async def story(world: World) -> None:
        await world.create("web", PortBindings={"80/tcp": [{"HostPort": "8080"}]})
        world.refuse("write folder")
        world.refuse("leave", times=3)
        await world.ask("POST", "/containers/web/start", status=500)
        assert world.machine.published == {}
        await world.ask("POST", "/containers/web/start", status=204)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_pause_that_fails_leaves_nothing_frozen(tmp_path: Path) -> None:
    """Some or all of the processes may be frozen when the freezer fails."""

    async def story(world: World) -> None:
        await world.create("web")
        await world.ask("POST", "/containers/web/start", status=204)
        world.refuse("freeze", after=True)
        await world.ask("POST", "/containers/web/pause", status=500)
        assert world.state("web").status is Status.RUNNING
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_refused_creation_leaves_no_key(tmp_path: Path) -> None:
    """Repeated requests with a name in use must not fill the key store."""

    async def story(world: World) -> None:
        await world.create("web")
        assert world.lives.engine is not None
        keys = set(world.lives.engine.store.vault.owners())
        body = {"Image": IMAGE, "Env": ["A=b"]}
        await world.ask("POST", "/containers/create?name=web", body, status=409)
        assert set(world.lives.engine.store.vault.owners()) == keys

    play(tmp_path, story)


def test_a_container_leaves_a_network_only_when_its_start_is_over(tmp_path: Path) -> None:
    """After a disconnect during a start, the address stayed allocated without an owner."""

    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        await world.create("web", NetworkMode="front")
        go_on = world.hold("join")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/containers/web/start")
            await trio.sleep(1)
            assert world.state("web").starting
            nursery.start_soon(world.ask, "POST", "/networks/front/disconnect", {"Container": "web"})
            await trio.sleep(1)
            go_on.set()
        assert world.state("web").endpoints == ()
        await world.ask("DELETE", "/networks/front", status=204)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_an_exit_during_a_connect_frees_the_addresses(tmp_path: Path) -> None:
    """The connect keeps the namespace alive, so the veths do not disappear by themselves."""

    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        await world.create("web")
        await world.ask("POST", "/containers/web/start", status=204)
        go_on = world.hold("join")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/networks/front/connect", {"Container": "web"})
            await trio.sleep(1)
            await world.ask("POST", "/containers/web/restart", status=204)
            go_on.set()
        await world.wait_until_settled()

    play(tmp_path, story)


def test_published_ports_lead_to_the_same_endpoint_after_a_restart_of_the_engine(tmp_path: Path) -> None:
    """They have moved to a network that was connected later and sorts before the others."""

    async def story(world: World) -> None:
        for name in ("front", "back"):
            await world.ask("POST", "/networks/create", {"Name": name}, status=201)
        await world.create("web", NetworkMode="front", PortBindings={"80/tcp": [{"HostPort": "8080"}]})
        await world.ask("POST", "/containers/web/start", status=204)
        await world.ask("POST", "/networks/back/connect", {"Container": "web"}, status=200)
        published = dict(world.machine.published)
        world.lives.die()
        await world.ask("GET", "/containers/json", status=200)
        assert world.machine.published == published
        await world.ask("POST", "/networks/front/disconnect", {"Container": "web"}, status=200)
        assert world.machine.published == published != {}
        await world.ask("POST", "/networks/back/disconnect", {"Container": "web"}, status=200)
        assert world.machine.published == {}
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_restart_concurrent_with_a_stop_is_answered_and_leaves_the_container_running(tmp_path: Path) -> None:
    """The later stop replaced the restart, and the client of the restart waited without end."""

    async def story(world: World) -> None:
        await world.create("web", Behaviour(on_term=None))
        await world.ask("POST", "/containers/web/start", status=204)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(world.ask, "POST", "/containers/web/restart?t=9", status=204))
            await trio.sleep(0.1)
            nursery.start_soon(partial(world.ask, "POST", "/containers/web/stop?t=1", status=204))
        assert world.state("web").status is Status.RUNNING
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_start_concurrent_with_a_disconnect_keeps_no_address_on_that_network(tmp_path: Path) -> None:
    """A start that was composed before the disconnect kept an address without an owner."""

    async def story(world: World) -> None:
        await world.create("web")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/networks/bridge/disconnect", {"Container": "web"})
            nursery.start_soon(world.ask, "POST", "/containers/web/start")
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_network_that_could_not_be_recreated_at_engine_start_is_created_later(tmp_path: Path) -> None:
    """After a reboot, one failure left the network without its bridge until the next restart."""

    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        world.lives.die()
        world.machine.reboot()
        world.refuse("create network", times=5)
        world.refuse("mend networks", times=100)
        await world.ask("GET", "/containers/json", status=200)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_stop_that_waits_for_a_start_does_not_hold_up_the_end_of_the_engine(tmp_path: Path) -> None:
    """It continues without its client, but not without its engine."""

    async def story(world: World) -> None:
        await world.create("web")
        faults = world.lives._faults
        faults.on, faults.slow, faults.refuse, faults.lie = True, 1.0, 0.0, 0.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unanswered, world, "POST", "/containers/web/start")
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(unanswered, world, "POST", "/containers/web/stop")
            await trio.testing.wait_all_tasks_blocked()
            world.lives.stop()
        faults.on = False
        await world.wait_until_settled()

    play(tmp_path, story)


async def unanswered(world: World, method: str, path: str) -> None:
    with pytest.raises(EngineGoneError):
        await world.ask(method, path)


def test_a_stop_continues_after_its_client_disconnects(tmp_path: Path) -> None:
    """Also while it waits for a start."""

    async def story(world: World) -> None:
        await world.create("web")
        faults = world.lives._faults
        faults.on, faults.slow, faults.refuse, faults.lie = True, 1.0, 0.0, 0.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/containers/web/start")
            await trio.testing.wait_all_tasks_blocked()
            with trio.move_on_after(0.0001):
                await world.ask("POST", "/containers/web/stop")
        faults.on = False
        await world.wait_until_settled()
        assert world.state("web").status is Status.EXITED

    play(tmp_path, story)


def test_a_shared_namespace_outlives_its_owner_without_the_owners_interface(tmp_path: Path) -> None:
    """The next container got the address while the sharing container still used it."""

    async def story(world: World) -> None:
        await world.create("web")
        await world.ask("POST", "/containers/web/start", status=204)
        for name, owner in (("log", "web"), ("app", "log")):
            body = {"Image": IMAGE, "HostConfig": {"NetworkMode": f"container:{owner}"}}
            await world.ask("POST", f"/containers/create?name={name}", body, status=201)
            await world.ask("POST", f"/containers/{name}/start", status=204)
        for name in ("log", "web"):
            await world.ask("POST", f"/containers/{name}/kill", status=204)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_network_that_can_not_be_made_leaves_no_bridge(tmp_path: Path) -> None:
    """An engine created the bridge and died, the next one failed to create the network, and the bridge had no
    owner until the one after that."""

    async def story(world: World) -> None:
        await world.ask("GET", "/networks", status=200)  # the default networks exist
        world.refuse("create network", after=True)
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=500)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_pause_that_comes_too_late_does_not_freeze_the_next_run(tmp_path: Path) -> None:
    """The container ended during the pause, and its policy started it again."""

    async def story(world: World) -> None:
        await world.create("web", RestartPolicy={"Name": "always"})
        await world.ask("POST", "/containers/web/start", status=204)
        go_on = world.hold("freeze")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/containers/web/pause")
            await trio.testing.wait_all_tasks_blocked()
            first = world.machine.find(world.state("web").container_id)
            assert first is not None
            world.machine.end(first, 1)
            await trio.sleep(5)
            go_on.set()
        await world.wait_until_settled()
        assert (world.state("web").status, world.state("web").run) == (Status.RUNNING, 2)

    play(tmp_path, story)


def test_a_repeated_start_that_fails_earlier_releases_the_resources_of_the_first_attempt(tmp_path: Path) -> None:
    """It was interrupted after its port was published, and could not open its namespace the second time."""

    async def story(world: World) -> None:
        await world.create("web", PortBindings={"80/tcp": [{"HostPort": "8080"}]})
        world.hold("start")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unanswered, world, "POST", "/containers/web/start")
            await trio.testing.wait_all_tasks_blocked()
            assert world.machine.published
            world.refuse("open sandbox")
            world.lives.die()
        await world.wait_until_settled()
        assert (world.state("web").status, world.machine.published) == (Status.CREATED, {})

    play(tmp_path, story)


def test_a_late_kill_result_does_not_thaw_the_next_run(tmp_path: Path) -> None:
    """A frozen process is thawed after a kill. Here the next process was paused by a user."""

    async def story(world: World) -> None:
        await world.create("web")
        await world.ask("POST", "/containers/web/start", status=204)
        go_on = world.hold("signal", after=True)
        await world.ask("POST", "/containers/web/kill", status=204)
        await trio.sleep(1)
        await world.ask("POST", "/containers/web/start", status=204)
        await world.ask("POST", "/containers/web/pause", status=204)
        go_on.set()
        await world.wait_until_settled()
        assert world.state("web").status is Status.PAUSED

    play(tmp_path, story)


def test_a_volume_that_is_removed_while_its_creation_fails_leaves_no_directory(tmp_path: Path) -> None:
    """A failed creation may have created the directory anyway."""

    async def story(world: World) -> None:
        world.refuse("create volume", times=9, after=True)
        creation = world.hold("create volume")
        async with trio.open_nursery() as clients:
            clients.start_soon(partial(world.ask, "POST", "/volumes/create", {"Name": "logs"}, status=500))
            await trio.sleep(0.05)
            await world.ask("DELETE", "/volumes/logs", status=204)
            creation.set()
        await world.wait_until_settled()

    play(tmp_path, story)


@pytest.mark.parametrize("calls_before", [0, 1])
def test_a_volume_that_is_removed_while_it_is_made_leaves_no_directory(tmp_path: Path, calls_before: int) -> None:
    """Both the request and the reactor create it. The removal must win over the later one."""

    async def story(world: World) -> None:
        creation = world.hold("create volume", calls_before=calls_before)
        removed = world.hold("remove volume", after=True)
        async with trio.open_nursery() as clients:
            clients.start_soon(partial(world.ask, "POST", "/volumes/create", {"Name": "logs"}))
            await trio.sleep(1)
            clients.start_soon(partial(world.ask, "DELETE", "/volumes/logs", status=204))
            await trio.sleep(1)
            creation.set()
            await trio.sleep(1)
            removed.set()
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_volume_that_is_removed_before_it_is_made_needs_no_directory_removed(tmp_path: Path) -> None:
    """The disk may refuse to remove a directory that should not have been created."""

    async def story(world: World) -> None:
        creation = world.hold("create volume")
        async with trio.open_nursery() as clients:
            clients.start_soon(partial(world.ask, "POST", "/volumes/create", {"Name": "logs"}, status=201))
            await trio.sleep(1)
            await world.ask("DELETE", "/volumes/logs", status=204)
            world.refuse("remove volume", times=9)
            creation.set()
        assert world.machine.volumes == {}
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_manual_start_leaves_a_pending_restart_to_the_policy_and_docker_restart_resets_the_delay(
    tmp_path: Path,
) -> None:
    """As in moby, a container that waits for its restart counts as running. `docker restart` resets the policy's
    delay."""

    async def story(world: World) -> None:
        await world.create("web", Behaviour(after_s=0.01, code=1), RestartPolicy={"Name": "on-failure"})
        await world.ask("POST", "/containers/web/start", status=204)
        while world.state("web").restart_delay_ms < 6400:
            await trio.sleep(0.05)
        before = world.state("web")
        assert before.status is Status.RESTARTING
        await world.ask("POST", "/containers/web/start", status=304)
        assert world.state("web") == before
        await trio.sleep(6.5)
        assert world.state("web").restart_count == before.restart_count + 1
        await world.ask("POST", "/containers/web/restart", status=204)
        await trio.sleep(0.05)
        assert (world.state("web").restart_count, world.state("web").restart_delay_ms) == (1, 100)
        await world.ask("DELETE", "/containers/web?force=1", status=204)

    play(tmp_path, story)


@pytest.mark.slow
def test_a_build_that_is_cancelled_anywhere_leaves_no_address_and_no_process(tmp_path: Path) -> None:
    store = layer_of({"Dockerfile": f"FROM {IMAGE}\nRUN {json.dumps(Behaviour(after_s=0.01).words)}\n".encode()})
    build = ArchiveBuild(options={"filename": "Dockerfile", "no-cache": ""})

    async def story(world: World) -> None:
        await world.ask("GET", "/networks", status=200)
        assert world.lives.engine is not None
        builds = await world.lives.engine._reactors.builds.load()
        assert (
            await cancel_everywhere(
                lambda: builds.build_archive(build, once(store), ignore, CAUSE), world.wait_until_settled
            )
            > 8
        )

    play(tmp_path, story)


def test_an_engine_start_drops_cache_results_that_depend_on_a_step_that_an_interrupted_build_ran_again(
    tmp_path: Path,
) -> None:
    command = json.dumps(Behaviour(after_s=10).words)
    store = layer_of({"Dockerfile": f"FROM {IMAGE}\nCOPY f /f\nRUN {command}\n".encode(), "f": b"text"})

    async def die_in_the_process(world: World) -> None:
        await trio.sleep(5)
        world.lives.die()

    async def story(world: World) -> None:
        await world.ask("POST", "/build?t=built", store, status=200)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(die_in_the_process, world)
            with pytest.raises(EngineGoneError):
                await world.ask("POST", "/build?t=built&nocache=1", store)
        await world.wait_until_settled()

    play(tmp_path, story)


async def fail_on_a_full_disk(world: World, after_s: float, path: str, body: bytes | None = None) -> None:
    """Fill the disk during a request, and free it after the response."""
    disk = world.lives._faults.disk
    with below(disk):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", path, body)
            await trio.sleep(after_s)
            disk.full = True
    disk.full = False


def test_a_build_whose_end_finds_the_disk_full_ends_when_there_is_room(tmp_path: Path) -> None:
    command = json.dumps(Behaviour(after_s=10).words)
    store = layer_of({"Dockerfile": f"FROM {IMAGE}\nRUN {command}\n".encode()})

    async def story(world: World) -> None:
        await world.ask("GET", "/networks", status=200)
        await fail_on_a_full_disk(world, 5, "/build?t=built", store)
        await world.wait_until_settled()

    play(tmp_path, story)


def test_a_container_whose_commit_finds_the_disk_full_runs_again_when_there_is_room(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.create("web")
        await world.ask("POST", "/containers/web/start", status=204)
        go_on = world.hold("prepare rootfs")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_on_a_full_disk, world, 5, "/commit?container=web")
            await trio.sleep(6)
            go_on.set()
        await world.wait_until_settled()
        inspected = await world.ask("GET", "/containers/web/json", status=200)
        assert inspected.json["State"]["Status"] == "running"

    play(tmp_path, story)


def test_a_commit_during_a_snapshot_reads_a_paused_container(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.create("db", Binds=["data:/data"])
        await world.ask("POST", "/containers/db/start", status=204)
        world.refuse("prepare rootfs")  # The simulation has no layers to commit.
        end_snapshot, end_commit = world.hold("copy changes"), world.hold("prepare rootfs")
        async with trio.open_nursery() as nursery:
            for path in ("/snapshots/create?of=db&name=one", "/commit?container=db"):
                nursery.start_soon(world.ask, "POST", path)
                await trio.sleep(2)
            end_snapshot.set()
            await trio.sleep(2)
            status_during_commit = world.state("db").status
            end_commit.set()
        await world.wait_until_settled()
        assert (status_during_commit, world.state("db").status) == (Status.PAUSED, Status.RUNNING)

    play(tmp_path, story)


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("/containers/db/exec", {"Cmd": Behaviour().words}, 201),
        ("/exec/{Id}/start", {"Detach": True}, 200),
        ("/containers/db/start", None, 304),
    ],
)
def test_a_request_waits_for_the_pause_of_a_snapshot(tmp_path: Path, path: str, body: object, status: int) -> None:
    async def story(world: World) -> None:
        await world.create("db", Binds=["data:/data"])
        await world.ask("POST", "/containers/db/start", status=204)
        created = await world.ask("POST", "/containers/db/exec", {"Cmd": Behaviour().words}, status=201)
        end_snapshot = world.hold("copy changes")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/snapshots/create?of=db&name=one")
            await trio.sleep(2)
            nursery.start_soon(partial(world.ask, "POST", path.format(**created.json), body, status=status))
            await trio.sleep(2)
            assert world.state("db").status is Status.PAUSED
            end_snapshot.set()
        assert [row["Name"] for row in (await world.ask("GET", "/snapshots")).json] == ["one"]

    play(tmp_path, story)
