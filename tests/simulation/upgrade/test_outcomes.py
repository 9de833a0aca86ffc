"""The exit codes of `docker upgrade`, its messages, and the conditions `upgrade` and `failing`."""

from typing import Any

import pytest
import trio

from tests.simulation.upgrade.compose import STARTED, Service, changed
from tests.simulation.upgrade.shop import (
    BAD,
    CRASH,
    DAMAGED,
    GOOD,
    MIGRATED,
    OBSERVATION_S,
    ORDERS,
    SHOP,
    TIMEOUT_S,
    VOLUME,
    Shop,
)

WARNING, ERROR = ["upgrade warning"], ["upgrade error"]


def test_a_good_version_is_kept(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        result = await shop.upgrade(GOOD)
        assert (result.exit_code, shop.running(), await shop.conditions()) == (0, (2, MIGRATED), [])
        assert result.message == "shop was updated: app (new settings).\nTo do: nothing.\nMore: docker why shop"
        assert "The snapshot covers: pages, shop_data." in result.output

    tell(story)


def test_a_bad_version_is_rolled_back_with_its_data_and_skipped_until_there_is_another(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        result = await shop.upgrade(BAD)
        assert (result.exit_code, await shop.ps(), shop.running()) == (3, before, (1, ORDERS))
        assert "app has exited with code 1" in result.message and "What was written between" in result.message
        assert (
            "The new version of app was rolled back, but a plain `docker compose up` would deploy it again"
            in result.message
        )
        assert (await shop.conditions(), await shop.snapshots()) == (WARNING, [ORDERS, DAMAGED])

        runs = shop.state("app").run
        result = await shop.upgrade(BAD)
        assert (result.exit_code, shop.state("app").run, await shop.conditions()) == (1, runs, WARNING)
        assert "was rolled back before" in result.message
        assert (await shop.upgrade(BAD, Retry=True)).exit_code == 3
        assert ((await shop.upgrade(GOOD)).exit_code, await shop.conditions()) == (0, [])

    tell(story)


@pytest.mark.parametrize(("file", "options"), [(SHOP, {}), (GOOD, {"DryRun": True}), (GOOD, {"Only": ["wiki"]})])
def test_a_run_without_a_change_starts_and_stops_nothing(tell: Any, file: Any, options: Any) -> None:
    async def story(shop: Shop) -> None:
        before = [shop.state(name) for name in SHOP]
        assert (await shop.upgrade(file, **options)).exit_code == 0
        assert ([shop.state(name) for name in SHOP], await shop.snapshots(), await shop.conditions()) == (
            before,
            [],
            [],
        )

    tell(story)


def test_a_project_without_containers_is_not_started(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.down()
        assert ((await shop.upgrade(GOOD)).exit_code, await shop.ps(), await shop.conditions()) == (1, {}, [])

    tell(story)


def test_a_changed_service_that_is_still_broken_is_kept_with_a_warning(tell: Any) -> None:
    file = {"app": Service(is_healthy=False)}

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(file, "app"))
        assert (result.exit_code, await shop.history()) == (1, ["kept"])
        assert "As before the upgrade, app is unhealthy" in result.message and "To do: nothing" not in result.message
        assert "upgrade warning" in await shop.conditions()

    tell(story, file)


@pytest.mark.parametrize("remedy", ["repair", "compose up", "compose down", "upgrade", "rollback"])
def test_a_failure_that_is_left_in_place_is_an_error_until_it_is_over(tell: Any, remedy: str) -> None:
    async def story(shop: Shop) -> None:
        result = await shop.upgrade(BAD, NoRollback=True)
        assert (result.exit_code, shop.data[VOLUME], await shop.history()) == (4, DAMAGED, ["failed"])
        assert "docker rollback --with-data shop" in result.message
        await shop.restart_engine()
        assert (await shop.upgrade(BAD)).exit_code == 4
        assert "upgrade error" in await shop.conditions()
        if remedy == "repair":
            shop.overrides[shop.state("app").container_id] = Service().behaviour
            await trio.sleep(2 * TIMEOUT_S)
        elif remedy == "compose up":
            await shop.up(GOOD)
        elif remedy == "compose down":
            await shop.down()
        else:
            result = await (shop.upgrade(GOOD) if remedy == "upgrade" else shop.roll_back("with-data=1"))
            assert result.exit_code == 0, result
        assert not [condition for condition in await shop.conditions() if condition.startswith("upgrade")]

    tell(story)


def test_the_restored_data_stays_if_the_old_version_does_not_work_either(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        shop.world.machine.unstartable.add(shop.state("app").container_id)
        result = await shop.upgrade(BAD)
        assert (result.exit_code, shop.data[VOLUME], await shop.conditions()) == (4, ORDERS, ERROR)
        assert "the old version does not work" in result.message
        assert (await shop.ps())["shop-app-1"][0] == before["shop-app-1"][0]
        assert shop.state("db").alive and shop.state("wiki").alive

    tell(story)


def test_a_message_names_the_service_that_failed_first_and_the_data_that_was_left_out(tell: Any) -> None:
    vpn = Service(mounts=("keys:/keys",))
    labels = {"ishmael.snapshot": "-/media"}
    file = {
        "vpn": vpn,
        "app": Service(network_of="vpn", depends_on={"vpn": STARTED}, mounts=("/tv:/media",), labels=labels),
    }

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(file, "vpn", behaviour=CRASH))
        lines = result.message.splitlines()
        assert (result.exit_code, lines[1]) == (3, "vpn has exited with code 1.")
        assert (
            "This data was left out of the snapshot, so it was not restored: /tv." in lines
            and "To do: nothing." not in lines
        )
        assert len(result.message) < 900

    tell(story, file)


def test_compose_up_is_not_judged_and_undo_brings_back_what_it_has_replaced(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        await shop.up(BAD)
        await trio.sleep(OBSERVATION_S)
        assert (shop.data[VOLUME], await shop.snapshots(), await shop.conditions()) == (DAMAGED, [], [])
        assert "docker undo --replace" in (await shop.roll_back()).output
        await shop.world.ask("POST", "/undo/restore?replace=1&name=shop", status=200)
        assert await shop.ps() == before

    tell(story)


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        (Service(behaviour=CRASH), ["failing warning"]),
        (Service(is_healthy=False), ["failing warning"]),
        (Service(behaviour=CRASH, restart="no"), []),
        (Service(is_healthy=False, restart="no"), []),
    ],
)
def test_a_container_with_a_policy_that_keeps_failing_is_a_warning(tell: Any, service: Service, expected: Any) -> None:
    async def story(shop: Shop) -> None:
        assert await shop.conditions() == []
        await trio.sleep(2 * TIMEOUT_S)
        assert await shop.conditions() == expected
        await shop.stop("app")
        assert await shop.conditions() == []

    tell(story, {"app": service})


def test_one_crash_is_no_condition(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.crash("app")
        await trio.sleep(2 * TIMEOUT_S)
        assert await shop.conditions() == []

    tell(story)


@pytest.mark.parametrize("is_orderly", [True, False], ids=["shutdown", "power cut"])
def test_a_reboot_raises_no_condition(tell: Any, is_orderly: bool) -> None:
    async def story(shop: Shop) -> None:
        await shop.upgrade(GOOD)
        if is_orderly:
            await shop.world.lives.engine.stop_containers()
            await trio.sleep(2 * TIMEOUT_S)
            assert await shop.conditions() == []
        await shop.restart_engine(down_s=3600, reboot=True)
        for _ in range(10):
            assert await shop.conditions() == []
        assert shop.running() == (2, MIGRATED)

    tell(story)


def test_a_project_with_a_crashing_service_is_not_called_up_to_date(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.crash("wiki", for_good=True)
        await trio.sleep(3)
        result = await shop.upgrade(SHOP)
        assert (
            result.exit_code == 1
            and "shop has no new version to deploy.\nwiki is crashing.\nTo do: Repair wiki." in result.message
        )
        assert (await shop.upgrade(GOOD, Only=["app"])).exit_code == 0

    tell(story)


def test_an_update_that_waits_behind_a_held_back_service_is_named(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        file = changed(SHOP, "db", behaviour=CRASH)
        assert "`docker volume create -o from=" in (await shop.upgrade(file)).message
        message = (await shop.upgrade(changed(file, "app"))).message
        assert "app (new settings) is blocked, because it can only be deployed together with db." in message
        assert "pin db to the image version that is running now." in message

    tell(story)


def test_a_job_stays_held_back_when_its_container_is_removed(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        file = changed(SHOP, "migrate", behaviour=CRASH)
        await shop.upgrade(file)
        await shop.world.ask("DELETE", "/containers/shop-migrate-1", status=204)
        assert "migrate was rolled back before" in (await shop.upgrade(file)).message
        assert (await shop.upgrade(file, Retry=True)).exit_code == 3

    tell(story)
