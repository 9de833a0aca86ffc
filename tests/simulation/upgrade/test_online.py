"""`docker upgrade --online` stops only what changes, and never takes the data back by itself."""

from typing import Any

import pytest
import trio

from tests.simulation.upgrade.compose import Service, changed
from tests.simulation.upgrade.shop import BAD, CRASH, DAMAGED, DAY_S, GOOD, MIGRATED, ORDERS, VOLUME, Shop


@pytest.mark.parametrize(("file", "exit_code", "running"), [(GOOD, 0, (2, MIGRATED)), (BAD, 3, (1, DAMAGED))])
def test_the_database_keeps_running_with_its_data(tell: Any, file: Any, exit_code: int, running: Any) -> None:
    async def story(shop: Shop) -> None:
        started_at = shop.state("db").started_at
        result = await shop.upgrade(file, Online=True)
        assert (result.exit_code, shop.running(), shop.state("db").started_at) == (exit_code, running, started_at)
        assert ORDERS in await shop.snapshots()

    tell(story)


@pytest.mark.parametrize("query", ["with-data=1", "with-data=1&to=2"])
def test_a_rollback_with_data_goes_to_the_failed_upgrade_and_not_to_an_earlier_one(tell: Any, query: str) -> None:
    async def story(shop: Shop) -> None:
        await shop.upgrade(GOOD)
        shop.data[VOLUME] = 300
        result = await shop.upgrade(changed(GOOD, "app", writes=0, behaviour=CRASH), Online=True)
        assert "`docker rollback --with-data --to 2 shop`" in result.message and "undoes all changes" in result.message
        await shop.restart_engine(down_s=30 * DAY_S)
        await trio.sleep(10)
        assert (await shop.roll_back(query)).exit_code == 0
        assert (shop.running()[0], await shop.history()) == (2, ["kept", "taken back"])

    tell(story, upgrades_kept=0)


@pytest.mark.parametrize(("query", "data"), [("", MIGRATED), ("with-data=1", ORDERS)])
def test_an_abort_takes_the_data_back_only_on_request(tell: Any, query: str, data: int) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking", Online=True) as result:
            await shop.roll_back(query)
        assert (result.exit_code, shop.running()) == (3, (1, data))

    tell(story)


@pytest.mark.parametrize("down_s", [0, DAY_S])
def test_a_restarted_engine_leaves_the_data(tell: Any, down_s: int) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking", Online=True) as result:
            await shop.restart_engine(down_s=down_s)
        assert (result.exit_code, shop.running()) == (3, (1, MIGRATED))

    tell(story)


def test_an_old_version_that_fails_on_the_present_data_is_an_error_with_a_way_out(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.overrides[shop.state("app").container_id] = CRASH
        result = await shop.upgrade(BAD, Online=True)
        assert (result.exit_code, shop.data[VOLUME]) == (4, DAMAGED) and "--with-data --to 1 shop" in result.message
        shop.overrides.clear()
        assert ((await shop.roll_back("with-data=1&to=1")).exit_code, shop.running()) == (0, (1, ORDERS))

    tell(story)


@pytest.mark.parametrize(("mounts", "is_stopped"), [((), False), (("uploads:/uploads",), True)])
def test_a_changed_service_is_stopped_for_the_snapshot_only_if_it_writes_data(
    tell: Any, mounts: tuple[str, ...], is_stopped: bool
) -> None:
    file = {"db": Service(mounts=(f"{VOLUME}:/data",)), "app": Service(mounts=mounts)}

    async def story(shop: Shop) -> None:
        def note_state(request: str) -> None:
            if "/containers/create" in request:
                were_alive.append(shop.state("app").alive)

        were_alive: list[bool] = []
        shop.on_request = note_state
        assert (await shop.upgrade(changed(file, "app"), Online=True)).exit_code == 0
        assert were_alive == [not is_stopped]

    tell(story, file)
