"""What the engine knows about a rollback beforehand, and says afterwards (docs/guides/updates.md and rollback.md)."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from typing import Any
from urllib.parse import quote

import pytest
import trio

from engine.aggregates.container.lifecycle import Status
from engine.operations.undo.requests import UndoOperations
from tests.simulation.drivers.storage import FREE_BYTES, REGISTRY
from tests.simulation.lives import IMAGE, EngineGoneError
from tests.simulation.machine import Behaviour
from tests.simulation.undo.shop import COMPOSE, FOLDER, VOLUME, Shop, body_of
from tests.support.rollback.machine import DAMAGED, ComposeFile
from tests.support.stories.rollbacks import DAY_S, ORDERS, roll_back, running, snapshot_sizes, tell
from tests.support.stories.updates import BAD, CRASHING, refusal, reports, up_without_a_snapshot

__all__ = ["tell"]

pytestmark = pytest.mark.slow
GOOD = replace(BAD, fault="")


async def causes(shop: Shop, kind: str, after_s: int = 5) -> list[str]:
    await trio.sleep(after_s)
    return [each["Cause"] for each in await shop.conditions(kind)]


async def start_other(shop: Shop, bind: str) -> None:
    await shop.world.create("other", Binds=[bind])
    await shop.world.ask("POST", "/containers/other/start", status=204)


async def backup(shop: Shop) -> Any:
    """Return the data of a snapshot of the project, or the error."""
    answer = await shop.world.ask("POST", "/snapshots/create?project=shop&name=backup")
    if answer.status != 200:
        return answer.json["message"]
    removed = (await shop.world.ask("DELETE", "/snapshots/@backup", status=200)).json["Snapshots"]
    return [reference.removesuffix("@backup") for reference in removed]


# -- folders that were moved -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("label", ["rollback", "rollback-with-data"])
def test_a_rollback_refuses_if_the_project_was_moved(tell: Any, label: str) -> None:
    async def story(shop: Shop) -> None:
        await shop.down()
        shop.source, shop.world.machine.folder_identities[FOLDER] = f"{FOLDER}-new", ""
        await shop.up(replace(CRASHING, on_failure=label))
        assert await refusal(shop)
        assert f"the folder {FOLDER} of shop-db-1 is gone" in (await roll_back(shop, status=409))["message"]
        assert shop.world.machine.folder_identities[FOLDER] == ""
        warnings = (await roll_back(shop, "accept-folders=1"))["Warnings"]
        assert f"container shop-db-1 binds {FOLDER}, which is gone; a start creates it empty" in warnings

    tell(story, has_folder=True)


@pytest.mark.parametrize(("identity", "problem"), [("", "is gone"), ("2", "is not the one on which it last started")])
def test_a_backup_fails_until_the_service_has_started_on_the_other_folder(
    tell: Any, identity: str, problem: str
) -> None:
    async def story(shop: Shop) -> None:
        shop.world.machine.folder_identities[FOLDER] = identity
        await shop.skip_time(1)
        assert f"the folder {FOLDER} of shop-db-1 {problem}" in await backup(shop)
        await shop.world.ask("POST", "/containers/shop-db-1/restart", status=204)
        assert await backup(shop) == [FOLDER]

    tell(story, has_folder=True)


@pytest.mark.parametrize("has_folder", [False, True])
def test_a_backup_has_the_data_of_a_pruned_container_or_fails(tell: Any, has_folder: bool) -> None:
    async def story(shop: Shop) -> None:
        shop.others["shop-job-1"] = body_of("job", binds=(f"{source}:/x",), labels={"ishmael.snapshot": "/x"})
        await shop.up(ComposeFile())
        shop.end("shop-job-1", 0)
        await trio.sleep(1)
        await shop.world.ask("POST", "/containers/prune", status=200)
        assert sorted(await backup(shop)) == [source, VOLUME]
        shop.world.machine.folder_identities[source] = ""
        await shop.world.ask("DELETE", "/volumes/extra")
        assert f"{source} of shop-job-1" in await backup(shop)

    source = "/srv/extra" if has_folder else "extra"
    tell(story)


def test_a_folder_that_can_no_longer_have_snapshots_does_not_prevent_the_rollback_of_its_update(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.start_errors = []
        shop.world.refuse("find folder", times=1000)
        await shop.up(BAD)
        assert "It was rolled back" in (await reports(shop))[0]

    tell(story, has_folder=True)


# -- the rehearsal -----------------------------------------------------------------------------------------------------


def test_another_user_of_the_data_is_a_condition_before_any_update_fails(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD)
        assert await causes(shop, "no_rollback", 70) == []
        await start_other(shop, f"{VOLUME}:/data")
        assert "container other uses volume shop_data; stop it" in (await causes(shop, "no_rollback"))[0]
        shop.world.lives.die()
        await shop.world.ask("GET", "/_ping")
        assert await causes(shop, "no_rollback")
        await shop.world.ask("POST", "/containers/other/stop", status=204)
        assert await causes(shop, "no_rollback") == []

    tell(story)


def test_a_lack_of_room_is_a_condition_before_any_update_fails(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD)
        shop.world.machine.foreign_bytes = FREE_BYTES - 3 * ORDERS // 2
        assert "its copies need up to 10.7" in (await causes(shop, "no_rollback"))[0]
        shop.world.machine.foreign_bytes = 0
        assert await causes(shop, "no_rollback") == []

    tell(story)


def test_a_label_without_marked_data_is_a_condition(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD)
        assert "no data to restore" in (await causes(shop, "no_rollback"))[0]
        assert "mark it with the label ishmael.snapshot" in (await causes(shop, "no_rollback", 300))[0]

    tell(story, is_marked=False)


# -- a container that mounts a folder above ----------------------------------------------------------------------------


@pytest.mark.parametrize("crashes_at", ["", "copy volumes", "restore folder"])
def test_a_container_above_the_folder_is_paused_for_the_restore(tell: Any, crashes_at: str) -> None:
    async def ask(shop: Shop) -> None:
        with suppress(EngineGoneError):
            warnings = (await roll_back(shop, "with-data=1"))["Warnings"]
            assert any("other is paused during the restore" in warning for warning in warnings)

    async def story(shop: Shop) -> None:
        await start_other(shop, "/srv:/stacks")
        await shop.up(ComposeFile(2, "damage"))
        go_on = shop.world.hold(crashes_at or "restore folder")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, shop)
            await trio.sleep(10)
            if crashes_at:
                assert shop.world.state("other").status is Status.PAUSED
                go_on = shop.world.hold("restore folder")
                shop.world.lives.die()
                await trio.sleep(10)
            assert (shop.world.state("other").status, shop.data) == (Status.PAUSED, DAMAGED)
            go_on.set()
        await trio.sleep(20)
        other = shop.world.state("other")
        assert (running(shop), other.status, other.run) == ((1, ORDERS), Status.RUNNING, 1)

    tell(story, has_folder=True)


@pytest.mark.parametrize("failures", [1, 2])
def test_a_container_above_the_folder_runs_on_after_a_restore_has_failed(tell: Any, failures: int) -> None:
    async def story(shop: Shop) -> None:
        await start_other(shop, "/srv:/stacks")
        await shop.up(ComposeFile(2, "damage"))
        shop.world.machine.failing_restores = failures
        await roll_back(shop, "with-data=1", 500)
        other = shop.world.state("other")
        assert (other.status, other.run, shop.data == DAMAGED) == (Status.RUNNING, 1, failures == 1)

    tell(story, has_folder=True)


def test_a_container_above_the_folder_with_an_open_file_prevents_the_restore(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await start_other(shop, "/srv:/stacks")
        await shop.up(ComposeFile(2, "damage"))
        shop.world.machine.open_files = {"/stacks/shop/data/db", "/stacks/shop/database"}
        assert "other has /stacks/shop/data/db mapped or open" in (await roll_back(shop, "with-data=1", 409))["message"]
        shop.world.machine.open_files = {"/stacks/shop/database"}
        await roll_back(shop, "with-data=1")

    tell(story, has_folder=True)


# -- what is said afterwards -------------------------------------------------------------------------------------------


def test_the_condition_has_the_warnings_and_the_place_of_the_newer_data(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.others["shop-cache-1"] = body_of("cache", binds=("unmarked:/db",))
        await shop.up(ComposeFile())
        await trio.sleep(60)
        await shop.up(BAD)
        (cause,) = await reports(shop)
        assert (
            "The newer data is in the snapshot @rollback-" in cause and "/db of shop-cache-1 is not restored" in cause
        )

    tell(story)


def test_forgetting_a_removed_project_names_the_snapshots_that_go(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "failed migration"))
        await shop.down()
        for query in ("dry-run=1", ""):
            (warning,) = (await shop.world.ask("POST", f"/undo/forget?all=1&{query}", status=200)).json["Warnings"]
            assert f"no longer keep {VOLUME}@deployment-1-" in warning
        await trio.sleep(5)
        assert await snapshot_sizes(shop) == []

    tell(story)


# -- interrupted updates -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("until", ["shop-db-1", "shop-app-1"])
def test_a_replaced_service_that_nobody_starts_is_an_error_until_it_is_started(tell: Any, until: str) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD, until=until)
        assert await causes(shop, "interrupted") == []
        assert "has replaced shop-app-1" in (await causes(shop, "interrupted", 15))[0]
        assert (await shop.world.ask("GET", "/health")).status == 503
        await shop.skip_time(DAY_S // 2)
        await shop.up(replace(GOOD, version=3), until=until)
        assert await causes(shop, "interrupted", 30)
        assert not shop.world.state("shop-app-1").has_been_started
        await shop.up(replace(GOOD, version=3))
        assert (await shop.world.ask("GET", "/health")).status == 200

    tell(story)


def test_an_update_is_not_interrupted_while_it_waits_or_if_the_service_was_down(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        go_on = shop.world.hold("copy volumes")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shop.up, ComposeFile(2, "slow migration"))
            assert await causes(shop, "interrupted", 40) == []
            go_on.set()
        assert await causes(shop, "interrupted", 40) == []
        await shop.up(ComposeFile(3))
        await shop.down()
        await trio.sleep(10)
        await shop.up(ComposeFile(4), start=False)
        assert await causes(shop, "interrupted", 40) == []

    tell(story)


# -- docker upgrade ----------------------------------------------------------------------------------------------------


async def advice(shop: Shop, version: int, *, retry: bool = False, **others: str) -> Any:
    hashes = {"db": "0", "migrate": str(version), "app": str(version), **others}
    services = {name: {"Hash": digest, "DependsOn": ["migrate", "db"]} for name, digest in hashes.items()}
    body = {"Services": services, "Retry": retry}
    return (await shop.world.ask("POST", "/deployments/shop/check", body, status=200)).json


async def reason_to_skip(shop: Shop, version: int, **others: Any) -> str:
    answer = await advice(shop, version, **others)
    return answer["Refusal"] or answer["Failure"]


def test_an_update_is_refused_if_a_trial_snapshot_fails(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.world.refuse("copy volumes")
        assert await reason_to_skip(shop, 1) == "", "nothing is copied if nothing is new"
        assert "the snapshot cannot be taken" in await reason_to_skip(shop, 2)
        assert (await reason_to_skip(shop, 2), await snapshot_sizes(shop), running(shop)) == ("", [], (1, ORDERS))

    tell(story)


def test_a_project_is_left_alone_after_a_stop_but_not_after_a_crash_or_an_interruption(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", "/containers/shop-app-1/stop", status=204)
        assert (await advice(shop, 2))["Leave"] == "shop-app-1 was stopped"
        await shop.world.ask("POST", "/containers/shop-db-1/stop", status=204)
        assert (await advice(shop, 2))["Leave"] == "shop is down"
        await shop.up(ComposeFile())
        await shop.up(ComposeFile(2), recreate=True, start=False)
        assert (await advice(shop, 2))["Leave"] == ""
        await shop.up(ComposeFile(3, "crash"))
        await shop.world.ask("POST", "/containers/shop-db-1/stop", status=204)
        assert (await advice(shop, 4))["Leave"] == ""

    tell(story)


def test_an_update_is_skipped_as_long_as_it_would_bring_back_what_has_failed(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ask, shop.app_image = shop.world.ask, f"{REGISTRY}/bad:1"
        await ask("POST", f"/images/create?fromImage={shop.app_image}", status=200)
        await shop.up(CRASHING)
        await reports(shop)
        assert "updated: app would get the version that was rolled back" in await reason_to_skip(shop, 2)
        await shop.skip_time(30 * DAY_S)
        assert await reason_to_skip(shop, 3) == await reason_to_skip(shop, 2, retry=True) == ""
        assert await reason_to_skip(shop, 2)
        await ask("POST", f"/images/{IMAGE}/tag?repo={REGISTRY}/bad&tag=1", status=201)
        assert await reason_to_skip(shop, 2) == ""

    tell(story)


def test_a_good_update_that_a_person_has_rolled_back_is_skipped(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2))
        await trio.sleep(60)
        await roll_back(shop)
        assert await reason_to_skip(shop, 2)

    tell(story)


def test_a_version_that_has_failed_is_held_back_whatever_else_is_new(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD)
        await shop.up(replace(CRASHING, version=3))
        assert "It was rolled back" in (await reports(shop))[0]
        await shop.up(GOOD)
        assert await reason_to_skip(shop, 3, sidecar="1")
        assert await reason_to_skip(shop, 3, db="1")
        assert await reason_to_skip(shop, 3, app="4") == ""

    tell(story)


def test_only_the_image_counts_for_a_service_that_shares_the_network_of_another(tell: Any) -> None:
    async def deploy(shop: Shop, image: str, behaviour: Behaviour, version: int) -> None:
        await shop.world.ask("POST", f"/images/{image}/tag?repo=client", status=201)
        body = body_of("client", behaviour, version=version) | {"Image": "client"}
        body["HostConfig"]["NetworkMode"] = f"container:{shop.world.state('shop-db-1').container_id}"
        shop.others["shop-client-1"] = body
        await shop.up(ComposeFile())
        await trio.sleep(70)

    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        await ask("POST", f"/images/create?fromImage={REGISTRY}/bad:1", status=200)
        await deploy(shop, IMAGE, Behaviour(), 1)
        await deploy(shop, f"{REGISTRY}/bad:1", Behaviour(after_s=0.01, code=1), 2)
        await roll_back(shop)
        assert await reason_to_skip(shop, 1, client="other")
        await ask("POST", f"/images/{IMAGE}/tag?repo=client", status=201)
        assert await reason_to_skip(shop, 1, client="other") == ""

    tell(story)


def test_an_update_that_a_person_has_deployed_after_all_is_not_skipped(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(CRASHING)
        await reports(shop)
        assert await reason_to_skip(shop, 2)
        await shop.up(GOOD)
        assert await reason_to_skip(shop, 2) == ""

    tell(story)


@pytest.mark.parametrize("fault", ["snapshot", "start"])
def test_an_update_that_the_host_has_failed_is_not_skipped(tell: Any, fault: str) -> None:
    async def story(shop: Shop) -> None:
        if fault == "snapshot":
            await up_without_a_snapshot(shop, GOOD)
        else:
            await shop.up(GOOD, until="shop-app-1")
            shop.world.machine.unstartable.add(shop.world.state("shop-app-1").container_id)
            await shop.world.ask("POST", "/containers/shop-app-1/start", status=500)
        assert "It was rolled back" in (await reports(shop))[0]
        assert await reason_to_skip(shop, 2) == ""

    tell(story)


def test_prunes_leave_what_a_rollback_in_progress_needs(tell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(shop: Shop) -> None:
        restore = UndoOperations.restore_records
        deleted = []

        async def prune_and_restore(*arguments: Any) -> Any:
            for kind, filters in (("networks", {}), ("volumes", {"all": ["1"]}), ("images", {"dangling": ["0"]})):
                answer = await shop.world.ask("POST", f"/{kind}/prune?filters={quote(json.dumps(filters))}")
                deleted.extend(answer.json[f"{kind.title()}Deleted"] or ())
            return await restore(*arguments)

        await shop.up(GOOD, recreate=True)
        monkeypatch.setattr(UndoOperations, "restore_records", prune_and_restore)
        await roll_back(shop)
        assert deleted == []

    tell(story)


def test_a_container_that_was_only_created_fails_an_upgrade_only_if_it_replaces_a_service(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        for service, stage in (("import", "good"), ("app", "failed")):
            await ask("POST", "/containers/create", body_of(service), status=201)
            assert (await ask("GET", "/deployments/shop/progress", status=200)).json["Stage"] == stage

    tell(story)


def test_a_project_is_still_left_alone_after_a_prune_has_removed_the_stopped_service(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", "/containers/shop-app-1/stop", status=204)
        await shop.world.ask("POST", "/containers/prune", status=200)
        assert (await advice(shop, 2))["Leave"] == "shop-app-1 was stopped"
        await shop.up(ComposeFile())
        assert (await advice(shop, 2))["Leave"] == ""

    tell(story)


def test_a_prune_does_not_end_an_outage(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.others["shop-web-1"] = body_of("web", labels={"ishmael.on-failed-update": "rollback"})
        await shop.up(ComposeFile())
        await shop.skip_time(300)
        shop.end("shop-web-1", 1)
        assert (outage := await causes(shop, "outage", 90))
        await shop.world.ask("POST", "/containers/prune", status=200)
        assert await causes(shop, "outage", 20) == outage
        await shop.up(ComposeFile())
        assert await causes(shop, "outage", 20) == []

    tell(story)


def test_an_update_is_refused_while_a_person_keeps_an_unchanged_service_paused(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", "/containers/shop-db-1/pause", status=204)
        assert "shop-db-1 is paused" in await reason_to_skip(shop, 2)
        assert await reason_to_skip(shop, 2, db="1") == ""
        await shop.world.ask("POST", "/containers/shop-db-1/unpause", status=204)
        go_on = shop.world.hold("copy changes")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(backup, shop)
            await trio.sleep(5)
            assert shop.world.state("shop-db-1").status is Status.PAUSED
            assert await reason_to_skip(shop, 1) == ""
            go_on.set()

    tell(story)


def test_a_stop_after_an_interrupted_update_keeps_the_project_stopped(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(GOOD, until="shop-app-1")
        await shop.skip_time(DAY_S // 2)
        assert (await advice(shop, 2))["Leave"] == ""
        await shop.world.ask("POST", "/containers/shop-db-1/stop", status=204)
        assert (await advice(shop, 2))["Leave"] == "shop is down"

    tell(story)


def test_a_project_that_is_stopped_to_update_only_a_dependency_is_left_alone(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        labels = {"ishmael.on-failed-update": "rollback", COMPOSE + "depends_on": "cache:service_started:true"}
        shop.others = {"shop-cache-1": body_of("cache"), "shop-web-1": body_of("web", labels=labels)}
        await shop.up(ComposeFile())
        for name in ("shop-web-1", "shop-cache-1"):
            await shop.world.ask("POST", f"/containers/{name}/stop", status=204)
            await trio.sleep(1)
        shop.others["shop-cache-1"] = body_of("cache", version=2)
        await shop.up(ComposeFile(), until="shop-web-1")
        assert (await advice(shop, 1))["Leave"] == "shop-web-1 was stopped"

    tell(story)
