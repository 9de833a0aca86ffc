"""The guarantees of docs/guides/rollback.md, each in one short history."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from engine.aggregates.container.lifecycle import Status
from engine.config.undo import UndoConfig
from engine.lib.clock import SECOND_NS
from tests.simulation.drivers.storage import FREE_BYTES
from tests.simulation.machine import Behaviour
from tests.simulation.undo.shop import COMPOSE, Shop, body_of
from tests.support.rollback.machine import DAMAGED, ComposeFile
from tests.support.stories.rollbacks import DAY_S, ORDERS, roll_back, running, snapshot_sizes, tell

__all__ = ["tell"]  # fixtures


def test_retries_prunes_and_a_full_disk_do_not_delete_the_target(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.world.machine.foreign_bytes = FREE_BYTES
        for version in (2, 3, 4):
            await shop.down()
            await shop.up(ComposeFile(version, "failed migration"))
        await shop.world.ask("POST", "/containers/prune", status=200)
        await shop.skip_time(30 * DAY_S)
        with trio.move_on_after(30):
            await shop.world.lives.engine.report_full_disk()
        assert "the rollback target of shop" in str((await shop.world.ask("GET", "/info")).json["Warnings"])
        assert await shop.verdicts() == {1: "good", 3: "failed", 4: "failed"}
        answer = await roll_back(shop, "with-data=1")
        assert [each["Failure"] for each in answer["Skipped"]] == ["shop-migrate-1 has exited with code 1"]
        assert running(shop) == (1, ORDERS)

    tell(story, deployments_kept=1, undo=UndoConfig(max_objects=1))


def test_a_second_rollback_restores_the_data_that_the_first_left_out_and_never_goes_forward(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "damage"))
        await trio.sleep(60)
        await roll_back(shop)
        assert running(shop) == (1, DAMAGED)
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, ORDERS)
        await roll_back(shop, status=404)
        shop.write(7)
        await shop.up(ComposeFile(3, "damage"))
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, 7)

    tell(story)


def test_the_remains_of_a_failed_update_do_not_become_the_target(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "failed migration"))
        for service in ("migrate", "app"):
            await shop.world.ask("DELETE", f"/containers/shop-{service}-1", status=204)
            await trio.sleep(70)
        await shop.up(ComposeFile(3, "failed migration"))
        await shop.down()
        await shop.skip_time(3 * DAY_S)
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_rollbacks_without_data_do_not_delete_the_data_that_the_first_left_out(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for version in (2, 3, 4):
            await shop.up(ComposeFile(version, "failed migration"))
            await roll_back(shop)
        for data in (DAMAGED, ORDERS):
            await roll_back(shop, "with-data=1")
            assert running(shop) == (1, data)

    tell(story, deployments_kept=0)


@pytest.mark.parametrize(("after_s", "version"), [(1, 1), (310, 2)])
def test_a_labelled_service_that_exits_without_an_error_is_not_a_job(tell: Any, after_s: int, version: int) -> None:
    async def story(shop: Shop) -> None:
        machine = shop.world.machine
        await shop.up(ComposeFile(2, on_failure="rollback"))
        await trio.sleep(after_s)
        machine.end(machine.find(shop.world.state("shop-app-1").container_id), 0)
        await trio.sleep(70)
        await shop.up(ComposeFile(3, "crash"))
        await shop.world.ask("POST", "/containers/shop-db-1/pause", status=204)
        await roll_back(shop)
        assert running(shop) == (version, ORDERS)
        assert shop.world.state("shop-db-1").status is Status.RUNNING

    tell(story)


def test_adding_and_removing_a_service_are_deployments(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for workers in (1, 0):
            await shop.up(ComposeFile(workers=workers))
            await trio.sleep(60)
        for verb in ("restore", "remove"):
            assert (await roll_back(shop))["Actions"] == [{"Verb": verb, "Object": "shop-worker-1"}]

    tell(story)


def test_forgetting_just_after_the_removal_of_a_service_leaves_a_target_without_it(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(workers=1))
        await trio.sleep(60)
        with shop.command():
            await shop.world.ask("DELETE", "/containers/shop-worker-1?force=1", status=204)
        with shop.command():
            await shop.world.ask("DELETE", "/deployments/shop", status=200)
        await trio.sleep(70)
        await shop.up(ComposeFile(2, "damage"))
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_an_update_that_was_just_rolled_back_stays_in_a_full_history(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for version in (2, 3, 4):
            await shop.up(ComposeFile(version))
            await trio.sleep(70)
        await shop.up(ComposeFile(5, "failed migration"))
        await roll_back(shop, "with-data=1")
        await trio.sleep(70)
        assert (await shop.verdicts())[5] == "failed"

    tell(story, deployments_kept=1)


def test_replaced_data_stays_for_seven_days_whatever_the_limit(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "damage"))
        await roll_back(shop, "with-data=1")
        await shop.skip_time(7 * DAY_S - 100)
        assert await snapshot_sizes(shop) == [DAMAGED]
        await trio.sleep(100)
        assert await snapshot_sizes(shop) == []

    tell(story, deployments_kept=0)


@pytest.mark.parametrize(("code", "error"), [(1, "has exited with code 1"), (0, "has exited")])
def test_a_rollback_whose_target_crashes_is_reverted_with_its_data(tell: Any, code: int, error: str) -> None:
    async def story(shop: Shop) -> None:
        machine, old_id = shop.world.machine, shop.world.state("shop-app-1").container_id
        await shop.up(ComposeFile(2, "damage"))
        spawn = machine.spawn

        def spawn_broken(key: Any, behaviour: Behaviour, namespace: Any) -> Any:
            shop.world.refuse("copy volumes")  # The way back must not need space.
            return spawn(key, Behaviour(after_s=2, code=code) if key[0] == old_id else behaviour, namespace)

        machine.spawn = spawn_broken
        message = (await roll_back(shop, "with-data=1", 500))["message"]
        assert f"the former containers and data are back: shop-app-1 {error} (--detach does not wait" in message
        assert running(shop) == (2, DAMAGED)
        assert list(await shop.verdicts()) == [1, 2]

    tell(story)


@pytest.mark.parametrize("undo", [True, False])
@pytest.mark.parametrize("label", ["/data", "all"])
def test_a_label_on_a_service_applies_to_the_update_that_adds_it(tell: Any, label: str, undo: bool) -> None:
    async def story(shop: Shop) -> None:
        assert await shop.verdicts() == ({1: "good"} if undo else {})
        shop.app_labels["ishmael.snapshot"] = label
        await shop.up(ComposeFile(2, "damage"))
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, ORDERS)

    tell(story, is_marked=False, undo=UndoConfig(enabled=undo))


def test_a_marked_project_is_rolled_back_although_undo_is_turned_off(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.down()
        await shop.up(ComposeFile(2, "damage"))
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, ORDERS)

    tell(story, undo=UndoConfig(enabled=False))


def test_an_undo_of_the_project_takes_the_place_of_its_deployment(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.down(volumes=True)
        await shop.up(ComposeFile())
        assert "its volumes were removed first" in (await roll_back(shop, "with-data=1", 409))["message"]
        assert "was removed and created again" in str((await roll_back(shop, "dry-run=1"))["Warnings"])
        await shop.world.ask("POST", "/undo/restore?replace=1", status=200)
        assert await shop.verdicts() == {1: "good", 2: "untried", 3: "good"}
        await shop.up(ComposeFile(2, "damage"))
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_each_rollback_of_a_single_container_goes_one_version_further_back(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for version in (2, 3):
            await shop.up(ComposeFile(version))
            await trio.sleep(60)
        job = shop.world.state("shop-migrate-1")
        for version in (2, 1):
            await roll_back(shop, name="shop-app-1")
            assert (running(shop), shop.world.state("shop-migrate-1")) == ((version, ORDERS), job)
        await roll_back(shop, status=404, name="shop-app-1")

    tell(story)


def test_clients_cannot_replace_containers_during_a_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(roll_back, shop)
            await trio.sleep(2)
            await shop.world.ask("POST", "/containers/shop-app-1/stop", status=409)
            await shop.world.ask("DELETE", "/containers/shop-app-1?force=1", status=409)
            await shop.world.ask("DELETE", "/deployments/shop", status=409)
            await roll_back(shop, status=409)

    tell(story)


def test_a_container_that_starts_on_the_restored_data_does_not_block_reverting_the_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "damage"))
        await shop.world.create("backup", Binds=["shop_data:/data"])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(roll_back, shop, "with-data=1", 500)
            await trio.sleep(2)
            await shop.world.ask("POST", "/containers/backup/start", status=204)
            await shop.world.ask("POST", "/containers/shop-app-1/kill", status=204)
        assert running(shop) == (2, DAMAGED) and shop.world.state("backup").alive

    tell(story)


def test_a_persistent_system_error_ends_the_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2))
        go_on = shop.world.hold("signal")
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(roll_back, shop, "", 500)
                await trio.sleep(1)
                shop.world.refuse("list kept volumes", times=1000)
                go_on.set()

    tell(story)


def test_a_snapshot_that_fails_after_scaling_down_is_not_repeated_at_once(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(workers=1))
        shop.world.refuse("copy changes")
        await shop.up(ComposeFile())
        assert list(await shop.verdicts()) == [1, 2]
        await trio.sleep(60)
        assert list(await shop.verdicts()) == [1, 2, 3]

    tell(story)


def test_a_removal_that_waits_for_the_disk_is_not_a_settled_change(tell: Any) -> None:
    """`compose down` removes services in parallel, so one request can see another's uncommitted removal."""

    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2))
        engine, job = shop.world.lives.engine, shop.world.state("shop-migrate-1")
        with shop.command():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(shop.world.ask, "DELETE", "/containers/shop-migrate-1")
                while engine.store.newest(job.container_id) == job:
                    await trio.lowlevel.checkpoint()
                assert await engine._reactors.deployments._record_change("project/shop", None) is None
            await shop.down()
        assert list(await shop.verdicts()) == [1, 2]

    tell(story)


def test_an_engine_that_cannot_pause_takes_the_snapshot_before_the_database_starts(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", "/containers/shop-db-1/stop", status=204)
        await shop.up(ComposeFile(2, "damage"))
        await roll_back(shop, "with-data=1")
        assert running(shop) == (1, ORDERS)

    tell(story, cgroup_driver="none")


def test_messages_do_not_call_a_folder_a_volume(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2))
        await shop.world.create("backup", Binds=[f"{shop.source}:/data"])
        await shop.world.ask("POST", "/containers/backup/start", status=204)
        assert f"folder {shop.source}" in (await roll_back(shop, "with-data=1", 409))["message"]
        shop.world.refuse("copy volumes")
        assert f"has no snapshot of {shop.source}" in (await roll_back(shop))["Warnings"][-1]

    tell(story, has_folder=True)


def test_a_project_that_is_imported_from_docker_is_one_deployment(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ask, names = shop.world.ask, ("db", "web")
        progress = {"unfinished": "migrate", "reserved": [f"container {name}" for name in names]}
        await ask("POST", "/imports/progress", progress, status=200)
        image = shop.world.state("shop-app-1").image_id
        earlier = {"started_at": 1, "finished_at": DAY_S * SECOND_NS, "manually_stopped": True}
        origin = {"image": image, "created_at": 1, "earlier": earlier, "mounts": [], "networks": {}}
        for name in names:
            body = body_of(name, labels={COMPOSE + "project": "wiki"}) | {"Origin": origin}
            body["HostConfig"]["LogConfig"] = {"Type": "json-file"}
            await ask("POST", f"/imports/container?name=importing-{name}", body, status=201)
            await ask("POST", f"/containers/importing-{name}/rename?name={name}", status=204)
            await shop.skip_time(1)
            await ask("POST", "/imports/progress", {"unfinished": "migrate", "released": [f"container {name}"]})
        for name in names:
            await ask("POST", f"/containers/{name}/start", status=204)
        assert [row["Verdict"] for row in (await ask("GET", "/deployments/wiki")).json] == ["good"]

    tell(story)


def test_another_start_takes_no_snapshot_while_an_old_container_is_still_being_replaced(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        for service in ("added", "app"):
            await ask("POST", f"/containers/create?name=new-{service}", body_of(service, version=2), status=201)
        await shop.world.create("backup", Binds=["shop_data:/data"])
        await ask("POST", "/containers/backup/start", status=204)
        shop.write(7)
        await ask("DELETE", "/containers/shop-app-1?force=1", status=204)
        await ask("POST", "/containers/backup/restart", status=204)
        assert await snapshot_sizes(shop) == [7]

    tell(story)
