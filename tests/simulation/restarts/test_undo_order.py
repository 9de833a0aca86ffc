"""The starts of an undo follow `depends_on`, in virtual time."""

from typing import Any

import pytest
import trio

from engine.aggregates.container import events as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.values.container.compose import DEPENDS_ON_LABEL, SERVICE_LABEL
from engine.aggregates.values.container.health import HealthStatus
from tests.simulation.machine import Behaviour
from tests.support.stories.restarts import HEALTHY, Site, tell

__all__ = ["tell"]


async def remove(site: Site, *names: str) -> None:
    for name in names:
        await site.world.ask("DELETE", f"/containers/{name}?force=1", status=204)


def test_an_undo_starts_containers_when_their_dependencies_are_ready(tell: Any) -> None:
    """Also through a completed job, and although they were last started in another order."""

    async def story(site: Site) -> None:
        await site.run("app", "migrate:service_completed_successfully:false", policy="no")
        await site.run("sidecar", policy="no", NetworkMode="container:app")
        await site.run("migrate", f"db:{HEALTHY}:false", policy="no", behaviour=Behaviour(after_s=0.1))
        await site.run("db", policy="no")
        await trio.sleep(5)
        await remove(site, "sidecar", "app", "migrate", "db")
        assert (await site.world.ask("POST", "/undo/restore", status=200)).json["Errors"] == []
        assert site.order(c.ContainerStartRequested, 3) == ["db", "app", "sidecar"]
        assert site.world.state("db").health.status is HealthStatus.HEALTHY
        assert site.status("db", "app", "sidecar") == {Status.RUNNING}

    tell(story)


def test_a_prune_leaves_a_container_that_an_undo_is_going_to_start(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db", policy="no")
        await site.run("app", f"db:{HEALTHY}:false", policy="no")
        await trio.sleep(5)
        await remove(site, "app", "db")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.world.ask, "POST", "/undo/restore")
            await trio.sleep(0.5)
            assert site.status("app") == {Status.EXITED}
            assert not (await site.world.ask("POST", "/containers/prune", status=200)).json["ContainersDeleted"]
        assert site.status("db", "app") == {Status.RUNNING}

    tell(story)


@pytest.mark.parametrize("retries", [1, 1000], ids=["unhealthy", "late"])
def test_an_undo_starts_what_ran_although_a_dependency_fails(tell: Any, retries: int) -> None:
    async def story(site: Site) -> None:
        await site.run("db", retries=retries, interval_s=20)
        for name in ("app", "worker"):
            await site.run(name, f"db:{HEALTHY}")
        await remove(site, "worker", "app", "db")
        site.failing.add("db")
        began = trio.current_time()
        assert (await site.world.ask("POST", "/undo/restore", status=200)).json["Errors"] == []
        assert 20 <= trio.current_time() - began < 310
        assert site.status("app", "worker") == {Status.RUNNING}

    tell(story)


def test_a_container_that_was_replaced_without_its_dependencies_keeps_them(tell: Any) -> None:
    """As with `compose up --no-deps`. A dependency on a service that is gone is dropped."""

    async def story(site: Site) -> None:
        await site.run("db", interval_s=20)
        await site.run("old", f"db:{HEALTHY}:false,gone:{HEALTHY}:false", labels={SERVICE_LABEL: "app"})
        await site.run("app")
        await remove(site, "old")
        assert site.world.state("app").config.labels[DEPENDS_ON_LABEL] == f"db:{HEALTHY}:false"
        await site.reboot()
        await trio.sleep(5)
        assert "waits for: db to be healthy" in site.why("app")

    tell(story)


def test_an_undo_starts_what_ran_beside_a_stopped_dependency(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db")
        await site.run("app", f"db:{HEALTHY}")
        await site.world.ask("POST", "/containers/db/stop", status=204)
        await remove(site, "app")
        assert (await site.world.ask("POST", "/undo/restore", status=200)).json["Errors"] == []
        assert (site.status("db"), site.status("app")) == ({Status.EXITED}, {Status.RUNNING})

    tell(story)


def test_the_next_engine_continues_the_wait_of_an_undo(tell: Any) -> None:
    async def story(site: Site) -> None:
        await site.run("db", retries=1000)
        await site.run("app", f"db:{HEALTHY}", policy="no")
        await site.run("alone")
        await remove(site, "alone", "app", "db")
        site.failing.add("db")
        with trio.move_on_after(20):
            await site.world.ask("POST", "/undo/restore")
        await site.reboot()
        await trio.sleep(20)
        assert (site.status("db", "alone"), site.status("app")) == ({Status.RUNNING}, {Status.EXITED})
        site.failing.clear()
        await trio.sleep(5)
        assert site.status("app") == {Status.RUNNING}

    tell(story)


@pytest.mark.slow
def test_a_shutdown_leaves_the_wait_to_the_next_engine(tell: Any) -> None:
    """That the shutdown stops the dependency does not start the container."""

    async def story(site: Site) -> None:
        await site.run("db", interval_s=30)
        await site.run("app", f"db:{HEALTHY}", policy="no")
        await remove(site, "app", "db")
        with trio.move_on_after(20):
            await site.world.ask("POST", "/undo/restore")
        runs = site.world.state("app").run
        await site.world.lives.engine.stop_containers()
        await trio.sleep(5)
        assert site.world.state("app").run == runs
        await site.reboot()
        await trio.sleep(40)
        assert site.status("db", "app") == {Status.RUNNING}

    tell(story)
