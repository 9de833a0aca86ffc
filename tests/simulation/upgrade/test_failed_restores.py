"""What follows when a folder cannot be overwritten (docs/guides/snapshots.md)."""

from contextlib import suppress
from typing import Any

import pytest
import trio

from engine.aggregates.catalog import SNAPSHOT
from engine.aggregates.values.volume.folders import Folder
from engine.lib.errors import DriverError
from engine.reactors.volume.snapshots import SWAP_RETRY_DELAYS_S
from tests.simulation.drivers.snapshots import HALF_RESTORED
from tests.simulation.lives import EngineGoneError
from tests.simulation.upgrade.compose import changed
from tests.simulation.upgrade.shop import BAD, DAMAGED, DAY_S, FOLDER, ORDERS, VOLUME, Shop, shop_file

REPAIRED = 7
UNDONE = "The project is back as it was before the rollback."
WITH_DATA = "with-data=1"


async def damage(shop: Shop, source: str = VOLUME) -> None:
    """Install a project, and upgrade it to a version that works, but damages the data."""
    file = shop_file(source)
    del file["wiki"]
    await shop.install(file)
    assert (await shop.upgrade(changed(file, "app", writes=DAMAGED))).exit_code == 0


async def errors(shop: Shop) -> list[dict[str, str]]:
    await trio.sleep(30)
    conditions = (await shop.world.ask("GET", "/health")).json["Conditions"]
    return [condition for condition in conditions if condition["Severity"] == "error"]


def test_a_rollback_whose_restore_fails_returns_to_the_former_state(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop, FOLDER)
        shop.world.machine.failing_restores = 1
        answer = await shop.roll_back(WITH_DATA)
        assert answer.exit_code == 1 and UNDONE in answer.message
        assert shop.running(FOLDER) == (2, DAMAGED)
        assert HALF_RESTORED in await shop.snapshots()

    tell(story, {})


def test_a_failed_upgrade_whose_restore_fails_stays_in_place_as_an_error(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.world.refuse("swap snapshot", SWAP_ATTEMPTS * 2)
        result = await shop.upgrade(BAD)
        assert (result.exit_code, shop.data[VOLUME], await shop.history()) == (4, DAMAGED, ["failed"])
        assert "To do: First fix the problem that made the rollback fail." in result.message
        assert "upgrade error" in await shop.conditions()
        assert ((await shop.roll_back(WITH_DATA)).exit_code, shop.running()) == (0, (1, ORDERS))

    tell(story)


@pytest.mark.slow
def test_a_folder_whose_restore_failed_is_left_alone_until_the_user_requests_a_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop, FOLDER)
        shop.world.machine.failing_restores = 2
        assert "could not be undone" in (await shop.roll_back(WITH_DATA)).output
        shop.data[FOLDER] = REPAIRED
        await shop.restart_engine(down_s=30 * DAY_S)
        (condition,) = (condition for condition in await errors(shop) if condition["Kind"] != "upgrade")
        assert (condition["Kind"], condition["Subject"]) == ("restore", FOLDER)
        assert "operation not permitted" in condition["Cause"] and "docker snapshot restore" in condition["Remedy"]
        assert shop.data[FOLDER] == REPAIRED
        assert DAMAGED in await shop.snapshots()
        await shop.roll_back(WITH_DATA)
        assert shop.running(FOLDER) == (1, ORDERS)
        assert REPAIRED in await shop.snapshots()
        assert await errors(shop) == []

    tell(story, {})


async def ask(shop: Shop) -> None:
    with suppress(EngineGoneError):
        await shop.roll_back(WITH_DATA)


def test_a_restore_that_continues_after_a_crash_saves_what_the_host_has_written_meanwhile(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop, FOLDER)
        shop.world.hold("restore folder")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, shop)
            await trio.sleep(30)
            shop.world.hold("restore folder").set()
            shop.world.lives.die()
            shop.data[FOLDER] = REPAIRED
        await shop.world.ask("GET", "/_ping")
        await trio.sleep(30)
        assert shop.running(FOLDER) == (1, ORDERS)
        assert {DAMAGED, REPAIRED} <= set(await shop.snapshots())
        assert "-resumed" in (await shop.world.ask("GET", "/upgrades/shop/outcome")).body.decode()

    tell(story, {})


def test_a_restore_that_fails_after_a_crash_fails_the_rollback_and_keeps_its_snapshot(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop, FOLDER)
        shop.world.hold("restore folder")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, shop)
            await trio.sleep(30)
            go_on = shop.world.hold("restore folder")
            shop.world.machine.failing_restores = 1
            shop.world.lives.die()
        await shop.world.ask("GET", "/_ping")
        store = shop.world.lives.engine.store
        restore = store.views.snapshots.holding([Folder(FOLDER)])
        go_on.set()
        await store.pump.until(SNAPSHOT, restore.reference, lambda state: state.error)
        source = restore.spec.source.removeprefix(FOLDER)
        await shop.world.ask("DELETE", f"/snapshots/{source}?folder={FOLDER}", status=409)
        await trio.sleep(30)
        assert await shop.history() == ["kept"]
        assert shop.running(FOLDER) == (2, DAMAGED)

    tell(story, {})


def test_a_rollback_whose_restore_would_fail_stops_nothing(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop, FOLDER)
        before = shop.world.state("shop-db-1")
        shop.world.refuse("rehearse restore")
        assert f"cannot restore {FOLDER}@" in (await shop.roll_back(WITH_DATA)).output
        assert shop.world.state("shop-db-1") == before

    tell(story, {})


SWAP_ATTEMPTS = len(SWAP_RETRY_DELAYS_S) + 1


async def stop_and_restore(shop: Shop, query: str = "") -> str:
    """Restore the snapshot of the last update, and return the answer."""
    for row in await shop.containers():
        await shop.world.ask("POST", f"/containers/{row['Id']}/stop")
    name = (await shop.world.ask("GET", "/upgrades/shop")).json[0]["Snapshots"][0]["Name"]
    return (await shop.world.ask("POST", f"/snapshots/restore?snapshot=@{name}&{query}")).body.decode()


@pytest.mark.parametrize("after", [False, True], ids=["before the exchange", "after the exchange"])
def test_a_swap_that_keeps_failing_is_taken_back(tell: Any, after: bool) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop)
        shop.world.refuse("swap snapshot", SWAP_ATTEMPTS, after=after)
        answer = await shop.roll_back(WITH_DATA)
        assert answer.exit_code == 1 and UNDONE in answer.message
        assert shop.running() == (2, DAMAGED)

        snapshots = await shop.snapshots()
        shop.world.refuse("swap snapshot", SWAP_ATTEMPTS, after=after)
        assert "which is unchanged" in await stop_and_restore(shop)
        assert (shop.data[VOLUME], await shop.snapshots()) == (DAMAGED, snapshots)
        await shop.world.ask("POST", "/containers/shop-db-1/start", status=204)

    tell(story, {})


def test_a_volume_that_cannot_be_swapped_back_is_closed_until_a_restore_succeeds(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop)
        shop.world.refuse("swap snapshot", 2 * SWAP_ATTEMPTS)
        assert "could not be undone" in (await shop.roll_back(WITH_DATA)).output
        await shop.restart_engine(down_s=60)
        assert await shop.conditions() == ["restore error", "upgrade error"]
        await shop.world.ask("POST", "/containers/shop-db-1/start", status=500)
        await shop.roll_back(WITH_DATA)
        assert shop.running() == (1, ORDERS)
        assert DAMAGED in await shop.snapshots()
        assert await errors(shop) == []

    tell(story, {})


@pytest.mark.parametrize("source", [VOLUME, FOLDER])
def test_a_restore_can_discard_the_present(tell: Any, source: str) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop, source)
        shop.world.refuse("copy volumes", times=100)
        answer = await shop.roll_back(WITH_DATA)
        assert ("--discard-present" in answer.output) == (source == FOLDER)
        assert shop.running(source) == (2, DAMAGED)
        shop.world.machine.failing_restores = 1
        assert "is incomplete" in await stop_and_restore(shop, "discard-present=1")
        await shop.world.ask("POST", "/containers/shop-db-1/start", status=500)
        assert '"FormerData":null' in await stop_and_restore(shop, "discard-present=1")
        assert (shop.data[source], await shop.snapshots()) == (ORDERS, [ORDERS])
        await shop.world.ask("POST", "/containers/shop-db-1/start", status=204)

    tell(story, {})


def test_replaced_data_expires_by_a_step_of_the_clock_only_after_a_day(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop)
        await shop.roll_back(WITH_DATA)
        await shop.world.ask("DELETE", "/upgrades/shop", status=200)
        shop.world.lives.engine.store.clock.set_by_ns = 30 * DAY_S * 10**9
        for elapsed_s, is_kept in ((0, True), (DAY_S, False)):
            trio.lowlevel.current_clock().jump(elapsed_s)
            await shop.world.ask("POST", "/containers/shop-db-1/restart", status=204)  # Any event has it look again.
            await trio.sleep(10)
            assert (DAMAGED in await shop.snapshots()) == is_kept

    tell(story, {})


def test_a_rollback_that_cannot_stop_one_container_starts_the_others_again(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await damage(shop)
        runtime = shop.world.lives.engine._drivers.runtime
        send_signal = runtime.signal

        async def refuse_for_the_database(container_id: str, number: int) -> None:
            if container_id == shop.world.state("shop-db-1").container_id:
                raise DriverError("signal", "permission denied")
            await send_signal(container_id, number)

        runtime.signal = refuse_for_the_database
        answer = await shop.roll_back(WITH_DATA)
        assert "shop-db-1 is still being stopped" in answer.output
        assert shop.running() == (2, DAMAGED)
        assert "stuck error" in await shop.conditions()
        runtime.signal = send_signal

    tell(story, {})


def test_a_rollback_overwrites_a_volume_that_is_a_mount_and_takes_a_failure_back(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.world.machine.mounted_volumes.add(VOLUME)
        await damage(shop)
        shop.world.machine.failing_restores = 1
        answer = await shop.roll_back(WITH_DATA)
        assert answer.exit_code == 1 and UNDONE in answer.message
        assert shop.running() == (2, DAMAGED)
        await shop.roll_back(WITH_DATA)
        assert shop.running() == (1, ORDERS)
        assert not shop.world.machine.swapped

    tell(story, {})


def test_the_data_of_a_protected_volume_is_not_discarded(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        await ask("POST", "/volumes/create", {"Name": "safe", "Labels": {"ishmael.keep": "true"}}, status=201)
        await ask("POST", "/snapshots/create?of=safe&name=one", status=200)
        shop.world.machine.file_bytes["safe"] = REPAIRED
        await ask("POST", "/snapshots/restore?snapshot=safe@one&discard-present=1", status=403)
        assert shop.world.machine.file_bytes["safe"] == REPAIRED

    tell(story, {})
