"""Interrupted upgrades, held versions, and `docker rollback` (docs/reference/upgrades.md)."""

from dataclasses import replace
from typing import Any

import pytest
import trio

from engine.config.undo import UndoConfig
from tests.simulation.machine import Behaviour
from tests.simulation.upgrade.compose import HEALTHY, STARTED, Service, changed
from tests.simulation.upgrade.shop import (
    BAD,
    CRASH,
    DAMAGED,
    DAY_S,
    FOLDER,
    GOOD,
    MIGRATED,
    OBSERVATION_S,
    ORDERS,
    SHOP,
    VOLUME,
    Shop,
    shop_file,
)

MIGRATING = changed(GOOD, "migrate", writes=MIGRATED, behaviour=Behaviour(after_s=5))
THIRD = changed(GOOD, "app", writes=MIGRATED + 1)
SKIPPED = "was rolled back before"


async def interrupt(shop: Shop, how: str) -> None:
    if how in ("client", "Compose"):
        (shop.client if how == "client" else shop.command).cancel()
    else:
        await shop.restart_engine(reboot=how == "host")


@pytest.mark.parametrize("how", ["client", "Compose", "engine", "host"])
def test_an_interrupted_upgrade_is_rolled_back_and_held_back_only_the_second_time(tell: Any, how: str) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        for _ in range(2):
            async with shop.upgrading(MIGRATING, "starting") as result:
                await trio.sleep(2)
                assert shop.data[VOLUME] == MIGRATED
                await interrupt(shop, how)
            assert (result.exit_code, await shop.ps(), shop.running()) == (3, before, (1, ORDERS))
            assert "was interrupted" in result.message
        assert SKIPPED in (await shop.upgrade(MIGRATING)).message

    tell(story)


def test_the_engine_checks_alone_if_the_client_ends_after_up(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking") as result:
            shop.client.cancel()
        assert (result.exit_code, shop.running()) == (0, (2, MIGRATED)) and "shop was updated" in result.message

    tell(story)


@pytest.mark.parametrize("options", [{}, {"NoRollback": True}])
def test_docker_rollback_aborts_an_upgrade_with_its_data(tell: Any, options: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking", **options) as result:
            assert (await shop.roll_back()).exit_code == 3
        assert (result.exit_code, shop.running()) == (3, (1, ORDERS))

    tell(story)


def test_no_data_goes_back_if_nothing_new_has_started(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        def kill_compose(request: str) -> None:
            if "/rename" in request:
                shop.data["pages"] = ORDERS + 1
                shop.command.cancel()

        before, shop.on_request = await shop.ps(), kill_compose
        result = await shop.upgrade(GOOD)
        assert (result.exit_code, await shop.ps(), shop.data["pages"]) == (3, before, ORDERS + 1)
        assert "No data was rolled back" in result.message

    tell(story)


def test_a_snapshot_that_fails_leaves_the_old_version_running(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        shop.world.refuse("copy changes")
        result = await shop.upgrade(GOOD)
        assert (result.exit_code, await shop.ps(), shop.running()) == (3, before, (1, ORDERS))
        assert (await shop.upgrade(GOOD)).exit_code == 0

    tell(story)


@pytest.mark.parametrize(
    ("down_s", "reboot", "options", "expected"),
    [
        (3000, False, {}, (3, (1, ORDERS))),
        (4000, False, {}, (4, (2, MIGRATED))),
        (DAY_S, True, {}, (3, (1, ORDERS))),
        (0, False, {"NoRollback": True}, (4, (2, MIGRATED))),
    ],
)
def test_a_new_engine_rolls_back_unless_the_new_version_has_run_for_an_hour(
    tell: Any, down_s: int, reboot: bool, options: Any, expected: Any
) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking", **options) as result:
            await shop.restart_engine(down_s=down_s, reboot=reboot)
        assert (result.exit_code, shop.running()) == expected
        await shop.stop("wiki")

    tell(story)


def test_only_the_version_that_has_failed_is_held_back(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        file = changed(BAD, "wiki")
        assert (await shop.upgrade(file)).exit_code == 3
        result = await shop.upgrade(file)
        assert result.exit_code == 1 and "was updated: wiki" in result.message and SKIPPED in result.message

    tell(story)


def test_a_version_that_has_failed_only_with_its_dependency_is_not_held_back(tell: Any) -> None:
    file = {"db": Service(), "app": Service(depends_on={"db": STARTED})}
    new_app = changed(file, "app")

    async def story(shop: Shop) -> None:
        async with shop.upgrading(changed(new_app, "db", behaviour=CRASH), "checking") as result:
            shop.crash("app", for_good=True)
        assert result.exit_code == 3 and "db has exited with code 1" in result.message
        assert "was updated: app" in (await shop.upgrade(new_app)).message

    tell(story, file)


def test_a_failure_outside_the_changed_parts_holds_back_only_the_second_time(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for _ in range(2):
            async with shop.upgrading(GOOD, "checking") as result:
                shop.crash("wiki", for_good=True)
                while await shop.history() == ["checking"]:
                    await trio.sleep(0.2)
                shop.overrides.clear()
            assert result.exit_code == 3 and "wiki has exited with code 1" in result.message
        assert SKIPPED in (await shop.upgrade(GOOD)).message

    tell(story)


def test_the_image_of_a_version_that_has_failed_goes_to_no_other_service(tell: Any) -> None:
    file = {"app": Service(image="app"), "worker": Service(image="app")}

    async def story(shop: Shop) -> None:
        old = await shop.add_image("app", "1")
        await shop.install(file)
        await shop.add_image("app", "2")
        bad = changed(file, "app", behaviour=CRASH)
        assert [(await shop.upgrade(bad)).exit_code for _ in range(2)] == [3, 1]
        assert shop.state("worker").image_id == old

    tell(story, {})


def test_a_later_rollback_restores_the_data_only_if_it_is_asked_to(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.upgrade(GOOD)
        await shop.upgrade(THIRD)
        assert ((await shop.roll_back()).exit_code, shop.running()[0]) == (0, 2)
        shop.data[VOLUME] = DAMAGED
        assert ((await shop.roll_back("with-data=1")).exit_code, shop.running()) == (0, (2, MIGRATED))
        assert DAMAGED in await shop.snapshots()
        assert SKIPPED in (await shop.upgrade(THIRD)).message
        assert ((await shop.roll_back("with-data=1")).exit_code, shop.running()) == (0, (1, ORDERS))
        assert await shop.history() == ["taken back", "taken back"]
        assert (await shop.roll_back()).exit_code == 1

    tell(story)


def test_a_rollback_needs_force_if_others_have_replaced_containers(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        await shop.upgrade(GOOD)
        await shop.up(changed(GOOD, "wiki"))
        assert "use --force" in (await shop.roll_back()).output
        await shop.upgrade(changed(THIRD, "wiki"))
        assert "use --force" in (await shop.roll_back("to=1")).output
        assert ((await shop.roll_back("to=1&force=1")).exit_code, await shop.ps()) == (0, before)

    tell(story)


def test_a_rollback_goes_to_before_the_first_of_the_failures_that_were_left_in_place(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for file in (BAD, changed(BAD, "app")):
            assert (await shop.upgrade(file, NoRollback=True)).exit_code == 4
        assert ((await shop.roll_back("with-data=1")).exit_code, shop.running()) == (0, (1, ORDERS))

    tell(story)


@pytest.mark.parametrize("cleanup", ["prune", "down"])
def test_a_rollback_finds_what_it_needs_after_a_month_and_a_cleanup(tell: Any, cleanup: str) -> None:
    async def story(shop: Shop) -> None:
        await shop.add_image("app", "1")
        await shop.up(file := changed(SHOP, "app", image="app"))
        await shop.add_image("app", "2")
        before = await shop.ps()
        await shop.upgrade(changed(file, "app", writes=DAMAGED))
        await shop.restart_engine(down_s=30 * DAY_S)
        await trio.sleep(OBSERVATION_S)
        if cleanup == "down":
            await shop.down()
        for kind in ("containers", "networks", "volumes", "images"):
            await shop.world.ask("POST", f"/{kind}/prune", status=200)
        result = await shop.roll_back("with-data=1")
        assert (result.exit_code, await shop.ps(), shop.data[VOLUME]) == (0, before, ORDERS), result.output

    tell(story)


def test_old_upgrades_and_replaced_data_expire_and_forget_removes_the_rest(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        for file in (GOOD, THIRD, changed(THIRD, "app", writes=DAMAGED, behaviour=CRASH)):
            await shop.upgrade(file)
        await shop.restart_engine(down_s=6 * DAY_S)
        await trio.sleep(3)
        assert (await shop.history(), await shop.snapshots()) == (["kept"], [ORDERS, ORDERS, MIGRATED, DAMAGED])
        await shop.restart_engine(down_s=2 * DAY_S)
        await trio.sleep(3)
        assert await shop.snapshots() == [ORDERS, MIGRATED]
        await shop.world.ask("DELETE", "/upgrades/shop", status=200)
        assert (await shop.history(), await shop.snapshots()) == ([], [])

    tell(story, upgrades_kept=0)


def test_a_project_is_rolled_back_although_undo_is_turned_off(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        assert ((await shop.upgrade(BAD)).exit_code, shop.running()) == (3, (1, ORDERS))
        assert (await shop.upgrade(GOOD)).exit_code == 0
        await trio.sleep(OBSERVATION_S)
        assert ((await shop.roll_back("with-data=1")).exit_code, shop.running()) == (0, (1, ORDERS))

    tell(story, undo=UndoConfig(enabled=False))


def test_a_folder_that_was_exchanged_needs_accept_folders_and_stays_as_it_is(tell: Any) -> None:
    file = shop_file(FOLDER)

    async def story(shop: Shop) -> None:
        await shop.upgrade(changed(file, "app", writes=MIGRATED))
        shop.world.machine.folder_identities[FOLDER] = "2"
        assert "--accept-folders" in (await shop.roll_back("with-data=1")).output
        assert (await shop.roll_back("with-data=1&accept-folders=1")).exit_code == 0
        assert shop.running(FOLDER) == (1, MIGRATED)

    tell(story, file)


def test_a_rollback_starts_in_order_and_runs_neither_a_finished_job_nor_a_stopped_service(tell: Any) -> None:
    db = Service(mounts=("data:/data",), is_healthy=True)
    file = {"db": db, "app": Service(depends_on={"db": HEALTHY}), "backup": SHOP["migrate"], "wiki": SHOP["wiki"]}
    file["backup"] = replace(file["backup"], depends_on={})

    async def story(shop: Shop) -> None:
        await shop.stop("wiki")
        assert (await shop.upgrade(changed(file, "app", behaviour=CRASH))).exit_code == 3
        assert shop.state("app").started_at > shop.state("db").started_at + 3 * 10**9
        assert (shop.state("backup").run, shop.state("wiki").run) == (1, 1)

    tell(story, file)


def test_a_rollback_starts_a_container_whose_stop_has_outlasted_the_engine(tell: Any) -> None:
    file = {"app": Service(restart="no", behaviour=Behaviour(linger_s=25))}

    async def story(shop: Shop) -> None:
        async with shop.upgrading(changed(file, "app"), "stopping") as result:
            await trio.sleep(1)
            await shop.restart_engine()
        assert result.exit_code == 3 and shop.state("app").alive, result.output

    tell(story, file, default_stop_timeout_s=60)


def test_a_shutdown_leaves_a_rollback_to_the_next_engine(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        async with shop.upgrading(BAD, "rolling back") as result:
            await trio.sleep(3)
            await shop.world.lives.engine.stop_containers()
            await trio.sleep(5)
            await shop.restart_engine(reboot=True)
        assert (result.exit_code, await shop.ps(), shop.running()) == (3, before, (1, ORDERS)), result.output

    tell(story)


@pytest.mark.parametrize("options", [{}, {"NoRollback": True}])
def test_a_shutdown_during_the_check_is_no_failure_of_the_new_version(tell: Any, options: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking", **options) as result:
            await shop.world.lives.engine.stop_containers()
            await trio.sleep(5)
            await shop.restart_engine(reboot=True)
        assert "The engine or the host has restarted" in result.message
        await trio.sleep(2 * OBSERVATION_S)
        assert ((await shop.upgrade(GOOD)).exit_code, shop.running()) == (0, (2, MIGRATED))

    tell(story)


def test_after_an_hour_without_an_engine_the_services_that_were_stopped_are_started(tell: Any) -> None:
    file = changed(SHOP, "db", writes=MIGRATED)

    async def story(shop: Shop) -> None:
        shop.overrides[shop.state("migrate").container_id] = Behaviour(after_s=5)
        async with shop.upgrading(file, "starting") as result:
            await trio.sleep(2)
            assert not shop.state("app").alive
            await shop.restart_engine(down_s=4000)
        assert (result.exit_code, shop.running()) == (4, (1, MIGRATED)) and "over an hour" in result.message

    tell(story)


def test_an_abort_that_comes_while_the_upgrade_is_being_kept_does_not_report_a_success(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.world.machine.folder_identities["/srv/new"] = ""
        async with shop.upgrading(GOOD | {"new": Service(mounts=("/srv/new:/new",))}, "checking"):
            keeping = shop.world.hold("find folder")
            await trio.sleep(2 * OBSERVATION_S)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(release, keeping)
                result = await shop.roll_back()
        assert (result.exit_code, shop.running()) in ((3, (1, ORDERS)), (1, (2, MIGRATED))), result.output

    async def release(event: trio.Event) -> None:
        await trio.sleep(1)
        event.set()

    tell(story)


@pytest.mark.parametrize("file", [GOOD, BAD], ids=["the old version", "the failed version"])
def test_undo_starts_no_version_that_an_upgrade_or_its_rollback_has_removed(tell: Any, file: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.upgrade(file)
        before = await shop.ps(), shop.running()
        for query in ("", "replace=1", "replace=1&name=shop"):
            answer = await shop.world.ask("POST", f"/undo/restore?{query}", status=409)
            assert "`docker rollback shop` takes an upgrade back" in answer.json["message"]
            assert "--replace" not in answer.json["message"]
        assert (await shop.ps(), shop.running()) == before

        name = shop.state("app").name
        await shop.world.ask("POST", f"/containers/{name}/stop", status=204)
        answer = await shop.world.ask("POST", f"/undo/restore?name={name}&as=look", status=200)
        assert "look is not started" in " ".join(answer.json["Warnings"])
        await shop.restart_engine(reboot=True)
        await trio.sleep(OBSERVATION_S)
        assert not shop.world.state("look").alive

    tell(story)
