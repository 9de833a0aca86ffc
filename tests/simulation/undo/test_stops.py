"""Who has stopped a container decides what is interrupted, and what a rollback starts (docs/guides/updates.md)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import pytest
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import Activity, ReportMembers
from engine.operations.deployments import history
from tests.simulation.lives import CLIENT_PID, client_process
from tests.simulation.undo.shop import COMPOSE, NETWORK, Shop, body_of
from tests.support.rollback.machine import ComposeFile
from tests.support.stories.rollbacks import DAY_S, ORDERS, roll_back, running, tell
from tests.support.stories.updates import BAD, LABEL, reports

__all__ = ["tell"]

pytestmark = pytest.mark.slow
WEB = "shop-web-1"


async def add_web(shop: Shop, labels: dict[str, str] | None = None) -> None:
    """Add `cache`, and `web`, which depends on it. `up` starts them after everything else has been replaced."""
    labels = {COMPOSE + "depends_on": "cache:service_started:true", **(labels or {})}
    shop.others = {"shop-cache-1": body_of("cache"), WEB: body_of("web", labels=labels)}
    await shop.up(ComposeFile())
    await shop.skip_time(400)


async def interruption(shop: Shop) -> str:
    await trio.sleep(30)
    return "".join(each["Cause"] for each in await shop.conditions("interrupted"))


async def reason_to_leave(shop: Shop) -> str:
    return (await shop.world.ask("POST", "/deployments/shop/check", {}, status=200)).json["Leave"]


@pytest.mark.parametrize("grace_s", [0, 600])
def test_a_dependent_that_compose_has_stopped_is_interrupted_until_a_person_stops_something(
    tell: Any, grace_s: int
) -> None:
    async def story(shop: Shop) -> None:
        await add_web(shop, {LABEL: "rollback"})
        with shop.command():
            await shop.stop("web")
            assert await reason_to_leave(shop) == f"{WEB} was stopped"
            await trio.sleep(grace_s)
            shop.others["shop-cache-1"] = body_of("cache", version=2)
            await shop.up(ComposeFile(), until=WEB)
        assert f"has stopped {WEB}" in await interruption(shop)
        await shop.skip_time(DAY_S)
        shop.others["shop-cache-1"] = body_of("cache", version=3)
        await shop.up(ComposeFile(), until=WEB)
        assert (f"has stopped {WEB}" in await interruption(shop), await reason_to_leave(shop)) == (True, "")
        await shop.stop("cache")
        assert (await interruption(shop), await reason_to_leave(shop)) == ("", f"{WEB} was stopped")

    tell(story)


def test_two_local_processes_with_one_trace_id_are_two_commands(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await add_web(shop, {LABEL: "rollback"})
        client_process.set((CLIENT_PID + 100, "pipeline"))
        await shop.stop("web")
        client_process.set((CLIENT_PID + 101, "pipeline"))
        shop.others["shop-cache-1"] = body_of("cache", version=2)
        await shop.up(ComposeFile(), until=WEB)
        assert (await interruption(shop), await reason_to_leave(shop)) == ("", f"{WEB} was stopped")

    tell(story)


def test_ctrl_c_in_an_attached_up_is_a_stop_by_a_person(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        with shop.command():
            await shop.up(ComposeFile(2))
            await shop.stop("app", "db")
        assert (await interruption(shop), await reason_to_leave(shop)) == ("", "shop is down")

    tell(story)


def test_a_stop_for_a_network_is_an_interruption_from_the_first_disconnection(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        with shop.command():
            await shop.stop("app", "db")
            assert (await interruption(shop), await reason_to_leave(shop)) == ("", "shop is down")
            await shop.world.ask("POST", f"/networks/{NETWORK}/disconnect", {"Container": "shop-db-1"}, status=200)
        assert ("shop-app-1" in await interruption(shop), await reason_to_leave(shop)) == (True, "")

    tell(story)


@pytest.mark.parametrize("is_by_update", [True, False])
def test_a_rollback_starts_a_stopped_service_only_if_the_update_has_stopped_it(tell: Any, is_by_update: bool) -> None:
    async def story(shop: Shop) -> None:
        await add_web(shop)
        del shop.others[WEB]
        shop.inactive.add(WEB)
        if not is_by_update:
            await shop.stop("web")
        with shop.command():
            if is_by_update:
                await shop.stop("web")
                await trio.sleep(600)
            await shop.up(BAD)
        (cause,) = await reports(shop)
        assert (shop.world.state(WEB).alive, f"{WEB} is left stopped" not in cause) == (is_by_update, is_by_update)

    tell(story)


def test_a_rollback_starts_a_stopped_service_that_the_update_has_started(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await add_web(shop)
        await shop.stop("web")
        await shop.up(BAD)
        await reports(shop)
        assert (running(shop), shop.world.state(WEB).alive) == ((1, ORDERS), True)

    tell(story)


@pytest.mark.parametrize("code", [0, 1])
def test_a_job_that_has_ended_just_before_the_update_is_not_run_again(tell: Any, code: int) -> None:
    async def story(shop: Shop) -> None:
        await add_web(shop)
        shop.end(WEB, code)
        await trio.sleep(0.5)
        del shop.others[WEB]
        shop.inactive.add(WEB)
        await shop.up(BAD)
        await reports(shop)
        assert (running(shop), shop.world.state(WEB).run) == ((1, ORDERS), 1)

    tell(story)


def test_a_rollback_starts_a_single_container_that_had_crashed(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ids = []
        for _ in range(2):
            await shop.world.ask("DELETE", "/containers/single?force=1")
            await shop.world.create("single")
            await shop.world.ask("POST", "/containers/single/start", status=204)
            await trio.sleep(70)
            ids.append(shop.world.state("single").container_id)
            shop.end("single", 1)
            await trio.sleep(70)
        await roll_back(shop, name="single")
        assert (shop.world.state("single").container_id, shop.world.state("single").alive) == (ids[0], True)

    tell(story)


@pytest.mark.parametrize("was_long_down", [True, False])
def test_a_target_of_version_0_5_starts_what_that_version_would(
    tell: Any, monkeypatch: pytest.MonkeyPatch, was_long_down: bool
) -> None:
    """It has recorded all members as services, and `down_since` for those without which the others had run on."""

    async def story(shop: Shop) -> None:
        await add_web(shop)
        await shop.stop("web")
        del shop.others[WEB]
        shop.inactive.add(WEB)
        store = shop.world.lives.engine.store
        down_since = shop.world.state(WEB).finished_at if was_long_down else None
        members = [
            msgspec.structs.replace(each, activity=Activity.SERVICE, down_since=down_since)
            if each.name == WEB
            else each
            for each in store.views.deployments.get("project/shop").current.members
        ]
        report = ReportMembers(scope="project/shop", members=tuple(members))
        await store.log.execute(report, cause=Cause(actor="test", correlation="0.5"))
        with monkeypatch.context() as patch:
            patch.setattr(history, "as_it_ends", lambda ending, *_: ending.current)
            await shop.up(replace(BAD, on_failure=""))
        await roll_back(shop)
        assert shop.world.state(WEB).alive != was_long_down

    tell(story)
