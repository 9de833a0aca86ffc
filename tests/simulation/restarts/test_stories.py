"""The order of starts, retries and restarts of unhealthy containers, in virtual time."""

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.container import events as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.values.container.health import HealthStatus
from engine.lib.clock import SECOND_NS
from engine.planning.container.start_order import RECORDED_MAX
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.container.policy_starts import PolicyStarts
from tests.simulation.drivers.runtime import SimulatedRuntime
from tests.simulation.explanations import listed_failures
from tests.simulation.machine import Behaviour
from tests.support.stories.engine import World, play
from tests.support.stories.restarts import HEALTHY, Site, tell

__all__ = ["tell"]  # fixtures

RESTART = {"ishmael.on-unhealthy": "restart"}


@pytest.mark.slow
@pytest.mark.parametrize("shutdown", [False, True])
def test_a_boot_follows_the_dependencies_through_a_completed_job(tell: Any, shutdown: bool) -> None:
    async def story(site: Site) -> None:
        await site.run("proxy", f"app:{HEALTHY}:false")
        await site.run("app", "migrate:service_completed_successfully:false", behaviour=Behaviour(linger_s=1))
        await site.run("migrate", f"db:{HEALTHY}:false", policy="no", behaviour=Behaviour(after_s=0.1))
        await site.run("db", Binds=["data:/data"])
        await site.run("alone")
        await trio.sleep(5)
        site.world.refuse("mount volume", times=7)
        await site.reboot(shutdown=shutdown)
        await trio.sleep(1)
        assert site.status("alone") == {Status.RUNNING}
        assert "waits for: db to be healthy" in site.why("app")
        await trio.sleep(60)
        assert site.order(c.ContainerStarted, 4) == ["alone", "db", "app", "proxy"]
        assert "start order: db, then app, then proxy" in site.why("proxy")
        assert "Its start had failed 7 times" in site.why("db")
        if shutdown:
            assert [name for name in site.order(c.ContainerExited, 4) if name != "alone"] == ["proxy", "app", "db"]
            assert "It was stopped after proxy." in site.why("app")

    tell(story)


@pytest.mark.slow
def test_the_time_limit_begins_anew_after_a_power_failure(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db")
        await site.run("app", f"db:{HEALTHY}")
        site.failing.add("db")
        await site.reboot()
        await trio.sleep(200)
        await site.reboot(down_s=3600)
        await trio.sleep(290)
        assert site.status("app") == {Status.RESTARTING}
        await trio.sleep(20)
        assert "started anyway: db did not become healthy within the time limit" in site.why("app")

    tell(story)


@pytest.mark.slow
@pytest.mark.parametrize("power_fails", [False, True])
def test_a_start_that_was_interrupted_waits_for_its_dependencies_again(tell: Any, power_fails: bool) -> None:
    async def story(site: Site) -> None:
        await site.run("db")
        await site.run("app", f"db:{HEALTHY}", PortBindings={"80/tcp": [{"HostPort": "8080"}]})
        await site.reboot()
        await trio.sleep(1)
        site.world.hold("join", after=True)
        await trio.sleep(5)
        assert site.world.state("app").starting
        site.failing.add("db")
        await trio.sleep(5)
        if power_fails:
            await site.reboot()
        else:
            site.world.lives.die()
        await trio.sleep(60)
        assert "waits for: db to be healthy" in site.why("app")
        site.failing.clear()
        await trio.sleep(5)
        assert site.status("app") == {Status.RUNNING}

    tell(story)


def test_cycles_and_missing_or_stopped_dependencies_delay_nothing(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("hen", f"egg:{HEALTHY}")
        await site.run("egg", f"hen:{HEALTHY}")
        await site.run("db", policy="no")
        await site.run("app", f"db:{HEALTHY},cache:service_started")
        await site.reboot(shutdown=True)
        await trio.sleep(1)
        assert site.status("hen", "egg", "app") == {Status.RUNNING}
        assert "started anyway: egg also depends on it" in site.why("hen")
        assert "started anyway: db was stopped; cache did not exist" in site.why("app")

    tell(story)


@pytest.mark.slow
def test_the_wait_for_a_shared_namespace_has_no_time_limit_unlike_that_for_shared_volumes(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("vpn", PortBindings={"80/tcp": [{"HostPort": "8080"}]})
        await site.run("client", NetworkMode="container:vpn")
        await site.run("backup", VolumesFrom=["vpn:ro"], NetworkMode="host")
        site.world.refuse("join", times=16)
        await site.reboot()
        await trio.sleep(290)
        assert site.status("vpn", "client", "backup") == {Status.RESTARTING}
        await trio.sleep(300)
        assert site.order(c.ContainerStarted, 3) == ["backup", "vpn", "client"]
        assert site.events(c.ContainerStartFailed, "client") == []

    tell(story)


@pytest.mark.slow
def test_a_users_start_or_stop_overrides_the_wait_for_dependencies(tell: Any) -> None:
    async def story(site: Site) -> None:
        for name in ("db", "first", "second"):
            await site.run(name, "" if name == "db" else f"db:{HEALTHY}")
        site.failing.add("db")
        await site.reboot()
        await trio.sleep(5)
        for verb in ("first/restart", "first/restart", "second/stop"):
            with trio.fail_after(5):
                await site.world.ask("POST", f"/containers/{verb}", status=204)
        site.failing.clear()
        await trio.sleep(400)
        assert (site.status("first"), site.status("second")) == ({Status.RUNNING}, {Status.EXITED})

    tell(story)


def test_docker_start_does_not_wait_for_dependencies(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db")
        await site.run("app", f"db:{HEALTHY}")
        site.failing.add("db")
        await site.reboot()
        await trio.sleep(5)
        await site.world.ask("POST", "/containers/app/start", status=204)
        assert site.status("app") == {Status.RUNNING}

    tell(story)


def test_docker_start_right_after_a_boot_does_not_answer_that_the_container_runs(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The start by the policy is scheduled, but the engine has not looked at the dependencies yet."""

    async def not_yet(*_: object) -> None:
        await trio.sleep_forever()

    async def story(site: Site) -> None:
        await site.run("db")
        await site.run("app", f"db:{HEALTHY}")
        monkeypatch.setattr(PolicyStarts, "restart", not_yet)
        await site.reboot(shutdown=True)
        await trio.sleep(5)
        await site.world.ask("POST", "/containers/app/start", status=204)
        assert site.status("app") == {Status.RUNNING}

    tell(story)


def test_docker_start_between_retries_reports_the_error_and_does_not_end_them(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("vpn", Binds=["data:/data"])
        await site.run("client", NetworkMode="container:vpn")
        site.world.refuse("mount volume", times=10)
        await site.reboot()
        await trio.sleep(20)
        await site.world.ask("POST", "/containers/vpn/start", status=500)
        await site.world.ask("POST", "/containers/client/start", status=409)
        await trio.sleep(200)
        assert site.status("vpn", "client") == {Status.RUNNING}

    tell(story)


@pytest.mark.slow
def test_a_wait_for_many_dependencies_is_recorded_once(tell: Any) -> None:
    async def story(site: Site) -> None:
        jobs = {f"job{number}": Behaviour(after_s=100 + number) for number in range(RECORDED_MAX + 3)}
        for name, behaviour in jobs.items():
            await site.run(name, policy="on-failure", behaviour=behaviour, NetworkMode="none", interval_s=1000)
        await site.run("app", ",".join(f"{name}:service_completed_successfully" for name in jobs))
        await site.reboot()
        await trio.sleep(150)
        assert (site.status("app"), len(site.events(c.ContainerStartDeferred))) == ({Status.RUNNING}, 1)

    tell(story)


def test_a_dependent_that_does_not_end_delays_a_shutdown_only_for_a_while(tell: Any) -> None:
    async def story(site: Site) -> None:
        names = [f"layer{number}" for number in range(6)]
        for name, below in zip(names, ("", *names), strict=False):
            await site.run(name, below and f"{below}:service_started", behaviour=Behaviour(on_term=None))
        with trio.fail_after(41):
            await site.world.lives.engine.stop_containers()
        assert site.status(*names) == {Status.EXITED}

    tell(story)


@pytest.mark.slow
@pytest.mark.parametrize("shutdown", [False, True])
def test_start_retries_do_not_count_against_the_policy_and_a_manual_start_is_not_retried(
    tell: Any, shutdown: bool
) -> None:
    async def story(site: Site) -> None:
        await site.run("db", policy="on-failure:1", Binds=["data:/data"])
        site.world.refuse("mount volume", times=6)
        await site.reboot(shutdown=shutdown)
        await trio.sleep(60)
        assert (site.status("db"), site.world.state("db").restart_count) == ({Status.RUNNING}, 0 if shutdown else 1)
        assert "Its start had failed 6 times" in site.why("db")
        await site.world.ask("POST", "/containers/db/stop", status=204)
        await trio.sleep(60)
        site.world.refuse("mount volume")
        await site.world.ask("POST", "/containers/db/start", status=500)
        await trio.sleep(60)
        assert site.status("db") == {Status.EXITED}

    tell(story)


def test_retries_become_rarer_after_their_delay_has_reached_a_minute(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db", Binds=["data:/data"])
        site.world.refuse("mount volume", times=13)
        await site.reboot()
        await trio.sleep(400)
        delays_ms = [recorded.event.delay_ms for recorded in site.events(c.ContainerRestartScheduled)]
        assert delays_ms[-5:] == [51_200, 60_000, 61_000, 62_000, 63_000]

    tell(story)


def test_a_port_that_another_container_has_taken_is_tried_again(tell: Any) -> None:
    async def story(site: Site) -> None:
        ports = {"80/tcp": [{"HostPort": "8080"}]}
        await site.run("db")
        await site.run("web", f"db:{HEALTHY}", PortBindings=ports)
        await site.reboot()
        await site.world.create("other", PortBindings=ports)
        await site.world.ask("POST", "/containers/other/start", status=204)
        await trio.sleep(10)
        assert "is in use by container other" in site.why("web")
        await site.world.ask("POST", "/containers/other/stop", status=204)
        await trio.sleep(30)
        assert site.status("web") == {Status.RUNNING}

    tell(story)


@pytest.mark.slow
def test_the_delays_of_restarts_grow_across_crashes_and_begin_anew_after_a_healthy_run(tell: Any) -> None:
    async def story(site: Site) -> None:
        site.failing |= {"app", "unlabelled"}
        await site.run("app", labels=RESTART)
        await site.run("unlabelled")
        await trio.sleep(20)
        delay = "restarted for that 2 times in a row. The engine restarts it when it has been unhealthy for 20 seconds"
        assert delay in site.why("app")
        site.world.lives.die()
        await trio.sleep(60)
        times = [recorded.event.at for recorded in site.events(c.ContainerStopRequested, "app")]
        assert [round((later - earlier) / SECOND_NS) for earlier, later in pairwise(times)] == [12, 22, 42]
        site.failing.discard("app")
        await trio.sleep(700)
        site.failing.add("app")
        await trio.sleep(3)
        assert [one.event.unhealthy_restart for one in site.events(c.ContainerStopRequested)] == [1, 2, 3, 4, 1]
        newer, older = (text for text in listed_failures(site.world) if "The engine restarted app" in text)
        assert ("times in a row" in newer, "That has happened 4 times in a row" in older) == (False, True)

    tell(story)


def test_a_reload_reaches_a_container_that_has_long_been_unhealthy(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        site = Site(world)
        site.failing.add("app")
        await site.run("app")
        await trio.sleep(45)
        engine = site.world.lives.engine
        await engine.reload(replace(engine.config, on_unhealthy="restart"))
        await trio.sleep(1)
        assert site.world.state("app").restart_count == 1

    play(tmp_path, story)


def test_a_container_that_stays_unhealthy_adds_few_events_and_its_restart_has_the_last_probe(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db", interval_s=20)
        site.failing.add("db")
        await trio.sleep(25)
        site.failing.add("app")
        await site.run("app", f"db:{HEALTHY}", labels=RESTART, interval_s=20)
        await trio.sleep(1010)
        streaks = [recorded.event.failing_streak for recorded in site.events(c.ContainerHealthReported, "app")]
        assert streaks == [*range(1, 11), 20, 40]
        health = (await site.world.ask("GET", "/containers/app/json")).json["State"]["Health"]
        assert (health["FailingStreak"], len(health["Log"])) == (50, 5)
        assert "at least 40 health checks in a row failed" in site.why("app")
        site.failing.discard("db")
        await trio.sleep(30)
        assert "because it was unhealthy: 51 health checks in a row failed" in site.why("app")
        site.failing.clear()

    tell(story)


@pytest.mark.slow
@pytest.mark.parametrize("recovers", [False, True])
def test_no_restart_while_a_dependency_is_unhealthy(tell: Any, recovers: bool) -> None:
    async def story(site: Site) -> None:
        await site.run("db")
        await site.run("app", f"db:{HEALTHY}", labels=RESTART)
        site.failing.add("db")
        await trio.sleep(5)
        site.failing.add("app")
        await trio.sleep(100)
        assert "does not restart it while it lacks a healthy db" in site.why("app")
        site.failing -= {"db", "app"} if recovers else {"db"}
        await trio.sleep(8)
        assert site.world.state("app").restart_count == (0 if recovers else 1)
        assert "start order" not in site.why("app")

    tell(story)


def test_a_start_is_tried_again_if_the_linked_container_crashes_meanwhile(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(site: Site) -> None:
        async def until_db_has_crashed(*_: object) -> None:
            while site.world.state("app").run == 2 and site.status("db") == {Status.RUNNING}:
                await trio.sleep(0.01)

        await site.run("db", behaviour=Behaviour(after_s=5, code=1))
        await site.run("app", Links=["db:db"])
        monkeypatch.setattr(ContainerStorage, "wait_for_uploads", until_db_has_crashed)
        await site.reboot()
        await trio.sleep(30)
        assert "Cannot link" in site.events(c.ContainerStartFailed, "app")[0].event.error
        assert site.status("app") == {Status.RUNNING}
        await site.world.ask("POST", "/containers/db/stop", status=204)

    tell(story)


def test_a_removed_link_no_longer_holds_up_a_restart(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db")
        await site.run("app", labels=RESTART, Links=["db:db"])
        site.failing |= {"db", "app"}
        await trio.sleep(30)
        assert site.world.state("app").run == 1
        await site.world.ask("DELETE", "/containers/app/db?link=1", status=204)
        await trio.sleep(30)
        site.failing.clear()
        assert site.world.state("app").run > 1

    tell(story)


def test_no_restart_while_a_dependency_is_becoming_unhealthy(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db", retries=10, labels=RESTART)
        await site.run("app", f"db:{HEALTHY}", retries=2, labels=RESTART)
        await trio.sleep(5)
        site.failing |= {"db", "app"}
        await trio.sleep(15)
        assert site.events(c.ContainerStopRequested) == []

    tell(story)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["failed probes", "pause"])
@pytest.mark.parametrize("recovers", [False, True])
def test_one_more_probe_decides_after_a_dependency_was_in_trouble_but_not_unhealthy(
    tell: Any, trouble: str, recovers: bool
) -> None:
    async def story(site: Site) -> None:
        await site.run("db", retries=100, interval_s=1)
        await site.run("app", f"db:{HEALTHY}", labels=RESTART, interval_s=10)
        await trio.sleep(15)
        site.failing |= {"db", "app"} if trouble == "failed probes" else {"app"}
        if trouble == "pause":
            await site.world.ask("POST", "/containers/db/pause", status=204)
        await trio.sleep(7)
        site.failing -= {"db", "app"} if recovers else {"db"}
        if trouble == "pause":
            await site.world.ask("POST", "/containers/db/unpause", status=204)
        await trio.sleep(15)
        assert site.world.state("app").restart_count == (0 if recovers else 1)
        site.failing.clear()

    tell(story)


@pytest.mark.slow
@pytest.mark.parametrize("interruption", ["crash", "power", "stop", "kill"])
def test_a_restart_survives_a_crash_but_not_a_users_stop(tell: Any, interruption: str) -> None:
    async def story(site: Site) -> None:
        site.failing.add("app")
        await site.run("app", policy="no", behaviour=Behaviour(on_term=None), labels=RESTART)
        await trio.sleep(5)
        site.failing.clear()
        if interruption == "crash":
            site.world.lives.die()
        elif interruption == "power":
            await site.reboot()
        else:
            await site.world.ask("POST", f"/containers/app/{interruption}", status=204)
        await trio.sleep(60)
        state = site.world.state("app")
        assert (state.run, state.alive) == ((1, False) if interruption in ("stop", "kill") else (2, True))

    tell(story)


def test_containers_in_a_shared_network_are_restarted_in_order_once_its_owner_runs_again(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("vpn", policy="unless-stopped")
        await site.run("client", labels=RESTART, NetworkMode="container:vpn")
        await site.run("sidecar", labels=RESTART, NetworkMode="container:client")
        await site.run("unlabelled", NetworkMode="container:vpn")
        await site.world.ask("POST", "/containers/vpn/stop", status=204)
        site.world.lives.die()
        await trio.sleep(30)
        assert site.events(c.ContainerStopRequested, "client") == []
        assert "does not restart it while it lacks a healthy vpn" in site.why("client")
        await site.world.ask("POST", "/containers/vpn/start", status=204)
        await trio.sleep(60)
        assert site.order(c.ContainerStarted, 4) == ["unlabelled", "vpn", "client", "sidecar"]
        assert "because it had lost its network when vpn stopped" in site.why("sidecar")
        assert "unlabelled is running, but it lost its network" in site.why("unlabelled")
        assert any("unlabelled" in failure for failure in listed_failures(site.world))

    tell(story)


def test_a_container_whose_network_owner_was_removed_keeps_running_until_an_undo(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("vpn")
        await site.run("client", labels=RESTART, NetworkMode="container:vpn")
        await site.world.ask("DELETE", "/containers/vpn?force=1", status=204)
        await trio.sleep(30)
        assert site.events(c.ContainerStopRequested, "client") == []
        await site.world.ask("POST", "/undo/restore?name=vpn", status=200)
        await trio.sleep(30)
        assert site.order(c.ContainerStarted, 4) == ["vpn", "client", "vpn", "client"]

    tell(story)


def test_no_network_is_lost_with_the_hosts_network_or_the_middle_of_a_chain_or_a_reboot(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("vpn")
        for name, mode in (("agent", "host"), ("client", "container:vpn")):
            await site.run(name, NetworkMode=mode)
            await site.run(f"{name}-sidecar", NetworkMode=f"container:{name}")
            await site.world.ask("POST", f"/containers/{name}/restart", status=204)
        await trio.sleep(5)
        await site.reboot()
        await trio.sleep(30)
        assert site.events(c.ContainerNetworkLost) == []

    tell(story)


def test_a_restart_for_a_lost_network_waits_if_the_owner_stops_again(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("vpn")
        await site.run("client", behaviour=Behaviour(on_term=None), labels=RESTART, NetworkMode="container:vpn")
        await site.world.ask("POST", "/containers/vpn/restart", status=204)
        await trio.sleep(3)
        assert site.world.state("client").stop is not None
        await site.world.ask("POST", "/containers/vpn/stop", status=204)
        await trio.sleep(1000)
        assert "waits for: vpn to run" in site.why("client")
        await site.world.ask("POST", "/containers/vpn/start", status=204)
        await trio.sleep(5)
        assert (site.world.state("client").alive, site.world.state("client").run) == (True, 2)

    tell(story)


@pytest.mark.parametrize("verbs", [["pause"], ["pause", "unpause"]], ids=["paused", "unpaused"])
def test_a_probe_that_a_pause_has_interrupted_does_not_count(tell: Any, verbs: list[str]) -> None:
    async def story(site: Site) -> None:
        await site.run("db", retries=1, interval_s=20)
        await trio.sleep(25)
        go_on = site.world.hold("execute")
        await trio.sleep(20)
        site.failing.add("db")
        for verb in verbs:
            await site.world.ask("POST", f"/containers/db/{verb}", status=204)
        go_on.set()
        await trio.sleep(15)
        assert site.world.state("db").health.status is HealthStatus.HEALTHY

    tell(story)


@pytest.mark.parametrize(("server_s", "shutdown_s"), [(6, 6), (1000, 12)])
def test_a_shutdown_waits_a_while_for_a_slow_log_server(
    tell: Any, monkeypatch: pytest.MonkeyPatch, server_s: int, shutdown_s: int
) -> None:
    async def story(site: Site) -> None:
        await site.run("web")
        began = trio.current_time()
        monkeypatch.setattr(SimulatedRuntime, "drained", lambda *_: trio.sleep_until(began + server_s))
        await site.world.lives.engine.stop_containers()
        assert trio.current_time() - began == pytest.approx(shutdown_s, abs=1)

    tell(story)
