"""Updates of projects with sidecars, helpers and jobs (docs/guides/updates.md), each rule in one short history."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import trio

from engine.aggregates.catalog import DEPLOYMENT
from engine.aggregates.deployment import RollbackRequested, Verdict
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.undo.shop import COMPOSE, VOLUME, Shop, body_of
from tests.support.rollback.machine import DAMAGED, ComposeFile
from tests.support.stories.rollbacks import ORDERS, roll_back, running, tell
from tests.support.stories.updates import BAD, CRASHING, LABEL, events, refusal, reports

__all__ = ["tell"]

pytestmark = pytest.mark.slow
GOOD = replace(BAD, fault="")
SIDECAR, BACKUP = "shop-sidecar-1", "shop-backup-1"
FAILING = Behaviour(after_s=0.01, code=1)
NO_TRIGGER = "the labelled service is new, or neither it nor a dependency is changed"


async def add(shop: Shop, service: str, behaviour: Behaviour = Behaviour(), **options: Any) -> None:  # noqa: B008
    """Add a service to version 1, and wait until that deployment is good."""
    shop.others[f"shop-{service}-1"] = body_of(service, behaviour, **options)
    await shop.up(ComposeFile())
    await trio.sleep(60)
    assert set((await shop.verdicts()).values()) == {"good"}


async def verdict(shop: Shop) -> str:
    return list((await shop.verdicts()).values())[-1]


@pytest.mark.parametrize(("method", "path"), [("POST", "/stop"), ("DELETE", "?force=1")])
def test_stopping_or_removing_a_sidecar_does_not_prevent_the_rollback(tell: Any, method: str, path: str) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "sidecar")
        await shop.up(GOOD)
        await shop.world.ask(method, f"/containers/{SIDECAR}{path}", status=204)
        await trio.sleep(20)
        shop.overrides["shop-app-1", False] = FAILING
        shop.end("shop-app-1", 1)
        with trio.fail_after(60):
            await shop.world.lives.engine.store.pump.until(DEPLOYMENT, "project/shop", lambda now: now.is_responding)
        shop.overrides.clear()
        assert "It was rolled back" in (await reports(shop))[0]

    tell(story)


@pytest.mark.parametrize("recreate", [False, True])
def test_a_sidecar_that_was_already_failing_is_named_and_prevents_nothing(tell: Any, recreate: bool) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "sidecar", has_check=True, binds=(f"{VOLUME}:/data",))
        shop.overrides[SIDECAR, True] = FAILING
        await trio.sleep(10)
        await shop.up(GOOD, recreate=recreate)
        await shop.skip_time(300)
        await shop.up(replace(BAD, version=3), recreate=recreate)
        assert f"{SIDECAR} has become unhealthy" in (await reports(shop))[0]
        assert running(shop) == (2, ORDERS)

    tell(story)


def test_a_failing_backup_job_causes_no_rollback_and_a_completed_one_is_not_run_again(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "backup", Behaviour(after_s=1), binds=(f"{VOLUME}:/data",))
        shop.overrides[BACKUP, False] = FAILING
        await shop.up(GOOD, recreate=True)
        await shop.skip_time(300)
        assert await verdict(shop) == "good"
        shop.overrides.clear()
        await shop.up(GOOD)
        await shop.up(replace(BAD, version=3))
        runs = shop.world.state(BACKUP).run
        assert "It was rolled back" in (await reports(shop))[0]
        assert (running(shop), shop.world.state(BACKUP).run) == ((2, ORDERS), runs)

    tell(story)


def test_the_label_counts_only_for_its_own_service(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "sidecar")
        shop.others[SIDECAR] = body_of("sidecar", FAILING, version=2)
        await shop.up(GOOD)
        assert await reports(shop) == []
        for _ in range(4):
            shop.end("shop-app-1", 1)
            await trio.sleep(1)
        assert "shop-app-1 has exited with code 1. It was rolled back" in (await reports(shop))[0]

    tell(story)


def test_the_failure_of_a_member_and_that_of_its_deployment_become_visible_together(tell: Any) -> None:
    """In between, the engine would report that it does not roll the update back."""

    async def story(shop: Shop) -> None:
        log, verdicts = shop.world.lives.engine.store.log, []
        execute = log.execute

        async def observed(*commands: Any, **options: Any) -> Any:
            result = await execute(*commands, **options)
            current = log.newest(DEPLOYMENT, "project/shop").current
            verdicts.extend(current.verdict for member in current.members if member.failure)
            return result

        log.execute = observed
        await shop.up(CRASHING)
        assert set(verdicts) == {Verdict.FAILED}

    tell(story)


def test_a_new_service_that_fails_is_only_reported(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.others[SIDECAR] = body_of("sidecar", FAILING, labels={LABEL: "rollback-with-data"})
        await shop.up(ComposeFile())
        assert await refusal(shop) == NO_TRIGGER

    tell(story)


def test_renaming_a_failed_service_is_no_repair(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "sidecar")
        for service, behaviour in (("sidecar", FAILING), ("renamed", Behaviour())):
            shop.others = {f"shop-{service}-1": body_of(service, behaviour, version=2)}
            await shop.up(ComposeFile())
        await trio.sleep(120)
        assert await verdict(shop) == "untried"

    tell(story)


def test_a_return_to_the_old_settings_is_not_good_while_the_old_version_crashes(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "crash"))
        shop.overrides["shop-app-1", False] = FAILING
        await shop.up(ComposeFile())
        await trio.sleep(80)
        assert await verdict(shop) == "failed"

    tell(story, dependency_timeout_s=80)


@pytest.mark.parametrize(
    ("bind", "waits"), [(f"{VOLUME}:/data", True), (f"{VOLUME}:/data:ro", True), ("other:/data", False)]
)
def test_an_automatic_rollback_stops_no_job(tell: Any, bind: str, waits: bool) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "backup", Behaviour(after_s=1), binds=(bind,))
        shop.overrides[BACKUP, False] = Behaviour()
        await shop.up(BAD)
        job = shop.world.state(BACKUP)
        (cause,) = await reports(shop)
        assert cause.endswith(f"The rollback waits for the end of {BACKUP}") == waits
        assert (shop.world.state(BACKUP), shop.data) == (job, DAMAGED if waits else ORDERS)
        shop.end(BACKUP, 0)
        assert "It was rolled back" in (await reports(shop))[0]
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_a_rollback_waits_for_compose_run(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        body = body_of("backup", binds=(f"{VOLUME}:/data",), labels={COMPOSE + "oneoff": "True"})
        await shop.world.ask("POST", "/containers/create?name=run", body, status=201)
        await shop.world.ask("POST", "/containers/run/start", status=204)
        await shop.up(BAD)
        assert (await reports(shop))[0].endswith("waits for the end of run")
        assert await shop.conditions("no_rollback") == []
        shop.end("run", 0)
        assert "It was rolled back" in (await reports(shop))[0]

    tell(story)


@pytest.mark.parametrize(("down_s", "status"), [(30, 200), (200, 500)])
def test_a_restored_service_may_crash_until_the_timeout(tell: Any, down_s: int, status: int) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "web", restart="always")
        shop.others["shop-web-1"] = body_of("web", restart="always", version=2)
        await shop.up(ComposeFile())
        shop.overrides["shop-web-1", False] = FAILING
        async with trio.open_nursery() as nursery:
            nursery.start_soon(roll_back, shop, "", status)
            await trio.sleep(down_s)
            shop.overrides.clear()

    tell(story, dependency_timeout_s=100)


def test_a_new_replica_of_an_unchanged_service_causes_no_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await add(shop, "web", labels={LABEL: "rollback"}, has_check=True)
        shop.others["shop-web-2"] = body_of(
            "web", labels={LABEL: "rollback", COMPOSE + "container-number": "2"}, has_check=True
        )
        shop.overrides["shop-web-2", False] = FAILING
        await shop.up(ComposeFile())
        await trio.sleep(60)
        assert (await verdict(shop), events(shop, RollbackRequested)) == ("failed", [])

    tell(story)


def test_another_name_for_the_same_image_is_no_change(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD)
        await shop.skip_time(300)
        await shop.world.ask("POST", f"/images/{IMAGE}/tag?repo=pinned", status=201)
        shop.app_image, shop.overrides = "pinned", {("shop-app-1", False): FAILING}
        await shop.up(GOOD, recreate=True)
        assert await refusal(shop) == NO_TRIGGER

    tell(story)


@pytest.mark.parametrize("is_pruned", [False, True])
@pytest.mark.parametrize("fate", ["created", "failed", "stopped"])
def test_a_rollback_does_not_run_a_job_of_an_inactive_profile(tell: Any, fate: str, is_pruned: bool) -> None:
    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        job = "shop-import-1"
        shop.inactive.add(job)
        await ask("POST", f"/containers/create?name={job}", body_of("import", binds=(f"{VOLUME}:/data",)), status=201)
        await shop.up(GOOD)
        if fate != "created":
            await ask("POST", f"/containers/{job}/start", status=204)
        if fate == "stopped":
            await ask("POST", f"/containers/{job}/stop", status=204)
        shop.end(job, 1)
        await trio.sleep(1)
        await shop.skip_time(300)
        if is_pruned:
            await ask("POST", "/containers/prune", status=200)
        await shop.up(replace(BAD, version=3))
        (cause,) = await reports(shop)
        assert not shop.world.state(job).alive
        assert f"{job} is left stopped" in cause
        assert running(shop) == (2, ORDERS)

    tell(story)


@pytest.mark.parametrize("is_ended_by_rollback", [False, True])
def test_a_second_rollback_to_a_deployment_does_not_run_a_job_that_had_failed_in_it(
    tell: Any, is_ended_by_rollback: bool
) -> None:
    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        await add(shop, "import", binds=(f"{VOLUME}:/data",))
        job = "shop-import-1"
        del shop.others[job]
        shop.inactive.add(job)
        shop.end(job, 1)
        await trio.sleep(1)
        await shop.skip_time(300)
        target = max(await shop.verdicts())
        if is_ended_by_rollback:
            await ask("POST", "/deployments/shop/rollback?with-data=1", status=200)
        else:
            await shop.up(ComposeFile(version=2))
        for _ in range(2):  # Each starts all other services again.
            await ask("POST", f"/deployments/shop/rollback?to={target}&with-data=1", status=200)
            assert not shop.world.state(job).alive

    tell(story)


def test_a_rollback_to_a_failed_deployment_does_not_run_the_failed_job_again(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.others[BACKUP] = body_of("backup", FAILING)
        await shop.up(ComposeFile())
        await shop.skip_time(300)
        failed = max(await shop.verdicts())
        await roll_back(shop)
        outcome = await roll_back(shop, f"to={failed}")
        assert f"{BACKUP} is left stopped, as it was in that deployment" in outcome["Warnings"]
        assert shop.world.state(BACKUP).run == 1

    tell(story)


def test_a_rollback_to_a_failed_deployment_warns_if_a_service_needs_the_failed_job(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "failed migration"))
        await roll_back(shop)
        plan = await roll_back(shop, "to=2&dry-run=1")
        assert (
            "shop-migrate-1 had failed in that deployment and runs again, so it may change the data" in plan["Warnings"]
        )

    tell(story)


@pytest.mark.parametrize(("services", "pause_s"), [(["worker", "app"], 0), (["worker", "app", "db"], 90), (["db"], 90)])
def test_a_rollback_starts_what_was_stopped_for_the_update_or_is_needed(
    tell: Any, services: list[str], pause_s: int
) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(replace(GOOD, workers=1))
        await shop.skip_time(300)
        await shop.stop(*services)
        await trio.sleep(pause_s)
        await shop.up(replace(GOOD, version=3, workers=1), start=False)
        await roll_back(shop)
        assert all(shop.world.state(f"shop-{service}-1").alive for service in services)

    tell(story)


def test_a_rollback_does_not_run_a_job_that_each_update_only_creates(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        job = "shop-import-1"
        shop.inactive.add(job)
        for version in (2, 3):
            await shop.world.ask("DELETE", f"/containers/{job}")
            await shop.world.ask("POST", f"/containers/create?name={job}", body_of("import"), status=201)
            await shop.up(replace(GOOD, version=version))
            await shop.skip_time(300)
        await roll_back(shop)
        assert not shop.world.state(job).has_been_started

    tell(story)
