"""Which data `docker upgrade` saves and restores, and for which it refuses (docs/reference/upgrades.md)."""

import re
from dataclasses import replace
from typing import Any

import pytest
import trio

from engine.aggregates.catalog import UPGRADE
from tests.simulation.machine import Behaviour
from tests.simulation.upgrade.compose import Service, changed
from tests.simulation.upgrade.shop import BAD, CRASH, DAMAGED, FOLDER, GOOD, JOB, ORDERS, SHOP, VOLUME, Shop, shop_file

LABEL = "ishmael.snapshot"


def service(*mounts: str, label: str = "") -> Service:
    return Service(mounts=mounts, labels={LABEL: label} if label else {})


@pytest.mark.parametrize(
    ("app", "other", "covered"),
    [
        (service("one:/a", "/srv/two:/b", "three:/c:ro"), service("four:/d"), "/srv/two, four, one"),
        (service("/srv/a:/a"), service("/srv/a/b:/b"), "/srv/a"),
        (service("one:/a", "/srv/file:/b"), service(), "/srv/file, one"),
        (service("one:/a", "two:/b", label="-/b"), service("two:/c"), "one"),
        (service("one:/a"), service("two:/a", label="-/a"), "one"),
        (service("/srv/a:/a", label="-/a"), service("/srv/a/b:/b"), "/srv/a/b"),
    ],
)
def test_the_data_is_what_the_project_can_write(tell: Any, app: Service, other: Service, covered: str) -> None:
    file = {"app": app, "other": other}

    async def story(shop: Shop) -> None:
        shop.world.machine.single_files.add("/srv/file")
        result = await shop.upgrade(changed(file, "app"))
        assert result.exit_code == 0 and f"The snapshot covers: {covered}.\n" in result.output
        rows = (await shop.world.ask("GET", "/snapshots")).json
        assert ", ".join(sorted(row["Volume"] for row in rows)) == covered

    tell(story, file)


def test_the_data_of_a_service_that_does_not_change_goes_back_too(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(BAD, "checking") as result:
            shop.data["pages"] = DAMAGED
        assert (result.exit_code, shop.data["pages"], shop.state("wiki").alive) == (3, ORDERS, True)
        assert "although they were not updated: wiki" in result.message
        assert shop.world.lives.engine.store.log.state(UPGRADE, "shop").outcome.is_urgent

    tell(story)


@pytest.mark.parametrize(("is_online", "status", "run"), [(False, "exited", 2), (True, "paused", 1)])
def test_the_other_writers_are_stopped_for_the_snapshot(tell: Any, *, is_online: bool, status: str, run: int) -> None:
    file = SHOP | {"proxy": Service()}

    async def story(shop: Shop) -> None:
        copying = shop.world.hold("copy changes")
        async with shop.upgrading(changed(file, "app"), "stopping", Online=is_online) as result:
            await trio.sleep(2)
            ps = await shop.ps()
            assert (ps["shop-wiki-1"][1], ps["shop-proxy-1"][1]) == (status, "running")
            copying.set()
        assert (result.exit_code, (await shop.ps())["shop-wiki-1"][1]) == (0, "running")
        assert (shop.state("wiki").run, shop.state("proxy").run) == (run, 1)

    tell(story, file)


def test_the_first_copy_is_made_while_the_services_run(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        copying = shop.world.hold("copy volumes", after=True)
        async with shop.upgrading(GOOD, "stopping"):
            await trio.sleep(5)
            assert (await shop.ps())["shop-db-1"][1] == "running"
            shop.data[VOLUME] = ORDERS + 1
            copying.set()
        assert await shop.snapshots() == [ORDERS, ORDERS + 1]

    tell(story)


@pytest.mark.parametrize("source", ["uploads", "/srv/uploads"])
def test_data_that_did_not_exist_is_empty_after_a_rollback(tell: Any, source: str) -> None:
    async def story(shop: Shop) -> None:
        shop.world.machine.folder_identities[source] = ""
        result = await shop.upgrade(SHOP | {"new": Service(mounts=(f"{source}:/a",), writes=DAMAGED, behaviour=CRASH)})
        assert (result.exit_code, shop.data[source]) == (3, 0)
        assert DAMAGED in await shop.snapshots()

    tell(story)


def test_a_volume_that_only_a_hook_writes_goes_back(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        hook = Service(mounts=("schema:/schema",), writes=DAMAGED, behaviour=JOB)
        shop.data["schema"] = ORDERS
        result = await shop.upgrade(changed(reader, "app", hook=hook, behaviour=CRASH))
        assert (result.exit_code, shop.data["schema"]) == (3, ORDERS)

    reader = {"app": Service(mounts=("schema:/schema:ro",))}
    tell(story, reader)


def test_no_container_starts_on_data_that_the_upgrade_does_not_know(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", "/volumes/create", {"Name": "unknown"}, status=201)
        shop.data["unknown"] = ORDERS
        await trio.sleep(1)
        file = changed(SHOP, "app", host={"Binds": [f"{VOLUME}:/data", "unknown:/unknown"]})
        result = await shop.upgrade(file)
        assert (result.exit_code, shop.running()) == (3, (1, ORDERS))
        assert "would write to unknown, which is not covered by the snapshot" in result.message

    tell(story)


def test_what_a_hook_has_written_goes_back(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        hook = replace(SHOP["migrate"], writes=DAMAGED, behaviour=Behaviour(after_s=1, code=1))
        result = await shop.upgrade(changed(SHOP, "app", hook=hook))
        assert (result.exit_code, shop.running()) == (3, (1, ORDERS))
        assert "a `pre_start` hook of app has exited with code 1" in result.message

    tell(story)


@pytest.mark.parametrize(
    ("source", "obstacle", "remedies"),
    [
        (VOLUME, "size", ["/data", "-/data"]),
        (FOLDER, "size", ["/data", "-/data"]),
        (FOLDER, "Compose file", ["/data", "-/data"]),
        (FOLDER, "share", ["-/data"]),
        (VOLUME, "other user", ["-/data"]),
    ],
)
def test_a_refusal_changes_nothing_and_each_label_that_it_prints_works_at_once(
    tell: Any, source: str, obstacle: str, remedies: list[str]
) -> None:
    file = shop_file(source)
    options = {"Files": [f"{FOLDER}/compose.yaml"] if obstacle == "Compose file" else []}

    async def story(shop: Shop) -> None:
        shop.data[source] = 2000 if obstacle == "size" else ORDERS
        shop.world.machine.shares.update([source] if obstacle == "share" else [])
        if obstacle == "other user":
            await shop.world.create("backup", Binds=[f"{source}:/data"])
            await shop.world.ask("POST", "/containers/backup/start", status=204)
        before = [shop.state(name) for name in file]
        result = await shop.upgrade(changed(file, "wiki"), **options)
        assert (result.exit_code, await shop.conditions()) == (1, ["upgrade warning"])
        assert [shop.state(name) for name in file] == before
        assert "only media, downloads and caches" in result.message
        found = re.findall(rf"ive (\w+) the label `{LABEL}: (\S+)`", result.message)
        assert [label for _, label in found] == remedies
        for name, label in found:
            assert (await shop.upgrade(changed(file, name, labels={LABEL: label}), **options)).exit_code == 0

    tell(story, file, folder_snapshot_bytes_max=1000)


def test_a_lack_of_room_for_the_snapshot_and_its_restore_refuses_the_run(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        shop.world.machine.snapshot_room_bytes = 3 * ORDERS
        result = await shop.upgrade(GOOD)
        assert (result.exit_code, shop.running()) == (1, (1, ORDERS)) and "Free space" in result.message

    tell(story)


def test_a_container_above_the_folder_is_no_reason_to_refuse_and_runs_on(tell: Any) -> None:
    file = shop_file(FOLDER)

    async def story(shop: Shop) -> None:
        await shop.world.create("monitor", Binds=["/srv:/host"])
        await shop.world.ask("POST", "/containers/monitor/start", status=204)
        result = await shop.upgrade(changed(file, "app", writes=DAMAGED, behaviour=CRASH))
        assert (result.exit_code, shop.running(FOLDER)) == (3, (1, ORDERS))
        monitor = shop.world.state("monitor")
        assert (monitor.status.value, monitor.run) == ("running", 1)

    tell(story, file)


def test_the_advice_after_a_rollback_quotes_the_folder(tell: Any) -> None:
    file = {name: service for name, service in shop_file("/srv/a b $(id)").items() if name != "wiki"}

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(file, "app", writes=DAMAGED, behaviour=CRASH))
        assert "`docker volume create -o from='/srv/a b $(id)'@rollback-" in result.output

    tell(story, file)
