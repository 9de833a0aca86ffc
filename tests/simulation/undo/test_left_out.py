"""A project with several applications, of which one is broken or stopped (docs/guides/updates.md)."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
import trio
from msgspec import structs

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import ReportUpgrade
from engine.aggregates.values.labels import SOURCE_LABEL, VERSION_LABEL
from engine.aggregates.values.upgrade import Findings, Hindrance, LeftOut
from tests.simulation.lives import CONFIG, image_of
from tests.simulation.machine import Behaviour
from tests.simulation.undo.shop import COMPOSE, Shop, body_of
from tests.support.images import digest
from tests.support.rollback.machine import ComposeFile
from tests.support.stories.rollbacks import DAY_S, ORDERS, running, tell
from tests.support.stories.updates import CRASHING, LABEL, reports

__all__ = ["tell"]

pytestmark = pytest.mark.slow
GOOD = replace(CRASHING, fault="")
SONARR = "shop-sonarr-1"
FAILING = Behaviour(after_s=0.01, code=1)


async def break_sonarr(shop: Shop, **options: Any) -> None:
    """Deploy a second labelled application, which needs the service `cache`, and let it fail after its verdict."""
    labels = {LABEL: "rollback", COMPOSE + "depends_on": "cache:service_started:false"}
    shop.others = {"shop-cache-1": body_of("cache"), SONARR: body_of("sonarr", labels=labels, **options)}
    await shop.up(GOOD)
    await shop.skip_time(300)
    shop.overrides[SONARR, False] = FAILING
    shop.end(SONARR, 1)
    await trio.sleep(5)


@pytest.mark.parametrize("restart", ["no", "always"])
def test_a_broken_application_has_no_vote_and_no_rollback_waits_for_it(tell: Any, restart: str) -> None:
    async def story(shop: Shop) -> None:
        await break_sonarr(shop, restart=restart)
        await shop.up(replace(GOOD, version=3))
        await shop.skip_time(400)
        assert set((await shop.verdicts()).values()) == {"good"}
        assert SONARR in (await shop.conditions("outage"))[0]["Cause"]

        await shop.up(replace(CRASHING, version=4))
        assert "It was rolled back" in (await reports(shop))[0]
        assert running(shop) == (3, ORDERS)

    tell(story)


def test_a_broken_application_votes_on_a_change_of_its_dependency(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await break_sonarr(shop)
        shop.others["shop-cache-1"] = body_of("cache", version=2)
        await shop.up(GOOD)
        assert "failed" in (await shop.verdicts()).values()

    tell(story)


def test_a_project_that_is_skipped_for_a_day_is_a_warning_unless_it_is_down(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ask = shop.world.ask

        async def warnings_after(seconds: int) -> list[str]:
            advice = await ask("POST", "/deployments/shop/check", {}, status=200)
            await ask("POST", "/deployments/shop/report", {"Findings": advice.json["Findings"]}, status=200)
            await shop.skip_time(seconds)
            return [each["Cause"] for each in await shop.conditions("no_upgrade")]

        shop.others[SONARR] = body_of("sonarr", labels={LABEL: "rollback"})
        await shop.up(ComposeFile())
        await shop.skip_time(300)
        await ask("POST", f"/containers/{SONARR}/stop", status=204)
        assert await warnings_after(DAY_S - 60) == []
        assert f"for over 24 hours, because {SONARR} was stopped" in (await warnings_after(60))[0]
        await shop.down()
        assert await shop.conditions("no_upgrade") == await warnings_after(2 * DAY_S) == []

    tell(story)


def message(shop: Shop) -> str:
    history = shop.world.lives.engine.store.views.deployments.get("project/shop")
    assert history is not None
    return "\n".join(history.report.lines)


def test_a_message_does_not_vouch_for_a_service_without_a_vote_and_tells_its_trouble_once(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for version in (1, 2):
            shop.others[SONARR] = body_of("sonarr", version=version)
            await shop.up(GOOD)
            await shop.skip_time(400)
        await trio.sleep(30)
        assert "not judged, for lack of the label ishmael.on-failed-update: sonarr (other settings)" in message(shop)
        assert "is good" not in message(shop)

        shop.end(SONARR, 1)
        await trio.sleep(30)
        told = message(shop)
        assert f"Not working: {SONARR} has exited with code 1" in told
        await shop.world.ask("POST", f"/containers/{SONARR}/start", status=204)
        await trio.sleep(90)
        assert message(shop) == told

    tell(story)


def test_unmarked_data_of_an_independent_service_is_named_before_and_after_a_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.others[SONARR] = body_of("sonarr", binds=("library:/library",))
        await shop.up(GOOD)
        await shop.skip_time(400)
        assert "/library of sonarr would not be rolled back" in (await shop.conditions("no_rollback"))[0]["Cause"]
        await shop.up(replace(CRASHING, version=3))
        await reports(shop)
        await trio.sleep(30)
        assert "the Compose file is not changed" in message(shop)
        assert "\nUnmarked data: /library of sonarr" in message(shop)
        assert message(shop).startswith("shop: Rolled back. ")
        assert "To do: Check the data that was not rolled back" in message(shop)

    tell(story)


@pytest.mark.parametrize(("held", "has_advice"), [("db", True), ("app", False)])
def test_a_held_database_that_blocks_its_application_needs_a_person(tell: Any, held: str, has_advice: bool) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD)
        findings = Findings(left_out=(LeftOut(service=held, reason=Hindrance.ROLLED_BACK, part=("app", "db")),))
        command = ReportUpgrade(scope="project/shop", at=1, failure="", findings=findings)
        await shop.world.lives.engine.store.log.execute(command, cause=Cause(actor="test", correlation="test"))
        await trio.sleep(30)
        assert "Not updated: app, db" in message(shop)
        assert ("To do: Name a version of db that works" in message(shop)) == has_advice

    tell(story)


@pytest.mark.parametrize(("worker_image", "is_held"), [("server:2", True), ("worker:2", True), ("worker:3", False)])
def test_a_release_that_is_held_back_goes_to_no_other_part(tell: Any, worker_image: str, is_held: bool) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("GET", "/_ping")
        for name in ("server:2", "worker:2", "worker:3"):
            config = json.dumps(json.loads(CONFIG) | {"author": name}).encode()
            shop.world.machine.blobs[digest(config)] = config
            add, *names = image_of(config, f"docker.io/library/{name}", shop.world.clock.now_ns())
            labels = {SOURCE_LABEL: "https://example.org/photos", VERSION_LABEL: name[-1]}
            await shop.world.lives.engine.store.report("test", "", structs.replace(add, labels=labels), *names)
        shop.others["shop-worker-1"] = body_of("worker")
        await shop.up(GOOD)
        await shop.skip_time(400)
        shop.app_image = "server:2"
        await shop.up(replace(CRASHING, version=3))
        assert "It was rolled back" in (await reports(shop))[0]

        services = {"app": {"Hash": "3", "Image": "server:2"}, "worker": {"Hash": "0", "Image": worker_image}}
        advice = await shop.world.ask("POST", "/deployments/shop/check", {"Services": services}, status=200)
        assert advice.json["Services"] == ([] if is_held else ["worker"])

    tell(story)
