"""What `docker upgrade` updates, what it leaves out, and what it refuses (docs/reference/upgrades.md)."""

from dataclasses import replace
from typing import Any

import pytest
import trio

from tests.simulation.drivers.storage import REGISTRY
from tests.simulation.upgrade.compose import HEALTHY, NETWORK, STARTED, File, Service, changed
from tests.simulation.upgrade.shop import BAD, CRASH, DAY_S, GOOD, OBSERVATION_S, SHOP, VOLUME, Shop

BOTH = changed(GOOD, "wiki")
WITHOUT_WIKI = {name: service for name, service in SHOP.items() if name != "wiki"}
OF_IMAGE = {"app": Service(image="app"), "wiki": Service()}


async def started_by(shop: Shop, file: File, exit_code: int = 0, **options: Any) -> tuple[str, str]:
    """Upgrade, and return the containers that have started since, and the output.

    A container that has only been stopped for the snapshot, outside the parts that change, is left out.
    """
    began_at, history = shop.world.clock.now_ns(), await shop.history()
    started: list[str] = []
    shop.on_request = lambda request: started.append(request.split("/")[2]) if request.endswith("/start") else None
    result = await shop.upgrade(file, **options)
    assert result.exit_code == exit_code, result.output
    names = [name for name in await shop.ps() if shop.world.state(name).started_at >= began_at]
    if await shop.history() != history:
        names = [name for name in names if shop.world.state(name).container_id in started]
    return " ".join(name.removeprefix("shop-").removesuffix("-1") for name in names), result.output


@pytest.mark.parametrize(
    ("file", "started", "said"),
    [
        (GOOD, "app db migrate", "app (new settings)"),
        (changed(SHOP, "wiki"), "wiki", "wiki (new settings)"),
        (SHOP | {"wiki": replace(SHOP["wiki"], replicas=2)}, "wiki wiki-2", "wiki (1 to 2 replicas)"),
        (SHOP | {"wiki": replace(SHOP["wiki"], replicas=0)}, "", "wiki (removed)"),
        (SHOP | {"cache": Service()}, "cache", "cache (new)"),
        (SHOP | {"search": Service(mounts=("pages:/pages:ro",))}, "search wiki", "search (new)"),
    ],
)
def test_only_the_parts_with_a_change_are_given_to_compose(tell: Any, file: File, started: str, said: str) -> None:
    async def story(shop: Shop) -> None:
        names, output = await started_by(shop, file)
        assert names == started and said in output

    tell(story)


def test_a_forced_run_gives_the_services_of_a_part_new_containers(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        result = await shop.upgrade(SHOP, ForceRecreate=True, Only=["wiki"])
        assert result.exit_code == 0 and "wiki (recreated)" in result.output
        assert [name for name, row in (await shop.ps()).items() if row != before[name]] == ["shop-wiki-1"]

    tell(story)


def test_a_service_without_an_update_is_not_named_as_not_updated(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        _, output = await started_by(shop, changed(SHOP, "db", mounts=()), 1)
        assert "Not updated: db, because" in output

    tell(story)


def test_a_changed_network_is_an_update_of_all_services_and_is_rolled_back(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        shop.network_hash = "2"
        assert ((await shop.upgrade(BAD)).exit_code, await shop.ps()) == (3, before)
        assert (await shop.world.ask("GET", f"/networks/{NETWORK}")).json["Labels"]["settings"] == "1"
        shop.network_hash = "3"
        assert (await started_by(shop, SHOP))[0] == "app db migrate wiki"

    tell(story)


def test_a_new_image_is_an_update_and_has_its_version_in_the_message(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.add_image("app", "1", {"org.opencontainers.image.version": "1.2"})
        await shop.install(OF_IMAGE)
        await shop.add_image("app", "2", {"org.opencontainers.image.version": "1.3"})
        names, output = await started_by(shop, OF_IMAGE)
        assert names == "app" and "app (1.2 to 1.3)" in output

    tell(story, {})


@pytest.mark.parametrize(
    ("file", "options", "said"),
    [
        (BOTH, {"FailedPulls": {"db": "denied"}}, "the pull of db has failed: denied"),
        (BOTH, {"FailedBuilds": ["app"]}, "an image of app cannot be built"),
        (
            changed(BOTH, "db", mounts=("other:/data",)),
            {},
            f"an empty /data: it would mount other there instead of {VOLUME}",
        ),
        (changed(BOTH, "db", mounts=()), {}, f"db would start with an empty /data, because {VOLUME} is"),
    ],
)
def test_a_part_with_an_error_is_left_out_and_the_others_are_updated(
    tell: Any, file: File, options: Any, said: str
) -> None:
    async def story(shop: Shop) -> None:
        names, output = await started_by(shop, file, 1, **options)
        assert (names, await shop.conditions()) == ("wiki", ["upgrade warning"]) and said in output
        assert (await started_by(shop, file, Retry=True, Only=["db"]))[0] == "app db migrate"

    tell(story)


def test_a_retry_gives_a_service_another_volume_only_if_it_names_that_service(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        names, output = await started_by(shop, changed(SHOP, "db", mounts=("other:/data",)), 1, Retry=True)
        assert names == "" and "run `docker upgrade --retry db`" in output

    tell(story)


def test_a_service_that_awaits_an_unhealthy_one_is_left_out(tell: Any) -> None:
    file = {"db": Service(is_healthy=False), "app": Service(depends_on={"db": STARTED}), "wiki": Service()}

    async def story(shop: Shop) -> None:
        names, output = await started_by(shop, changed(changed(file, "wiki"), "app", depends_on={"db": HEALTHY}), 1)
        assert names == "wiki" and "app depends on db, which is unhealthy" in output

    tell(story, file)


def test_an_image_that_is_too_young_waits_without_a_warning(tell: Any) -> None:
    image = f"{REGISTRY}/app:1"
    file = changed(SHOP, "wiki", image=image)

    async def run(shop: Shop) -> tuple[str, str]:
        request = {"Services": {"wiki": {"Image": image, "Refreshed": [image]}}, "MinAge": DAY_S * 10**9}
        answers = (await shop.world.ask("POST", "/upgrades/shop/plan?ask=1", request, status=200)).json["Answers"]
        return await started_by(shop, file, MinAge=request["MinAge"], Answers=answers)

    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", f"/images/create?fromImage={image}", status=200)
        names, output = await run(shop)
        assert (names, await shop.conditions()) == ("", []) and "will not be old enough for `--min-age` until" in output
        await shop.restart_engine(down_s=DAY_S)
        assert (await run(shop))[0] == "wiki"

    tell(story)


def test_a_stopped_service_and_its_dependents_are_not_updated(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.stop("db")
        names, output = await started_by(shop, BOTH, 1)
        assert (names, await shop.conditions()) == ("wiki", ["upgrade warning"])
        assert "Not updated: app, because db is stopped" in output

    tell(story)


@pytest.mark.parametrize("restart", ["no", "always"])
def test_a_project_whose_containers_have_all_crashed_gets_its_update(tell: Any, restart: str) -> None:
    async def story(shop: Shop) -> None:
        assert (await started_by(shop, {"app": Service(restart=restart)}))[0] == "app"

    tell(story, {"app": Service(behaviour=CRASH, restart=restart)})


@pytest.mark.parametrize("options", [{}, {"Inactive": ["wiki"], "RemoveOrphans": True}], ids=["orphan", "inactive"])
def test_a_service_that_is_not_in_the_file_is_neither_changed_nor_judged(tell: Any, options: Any) -> None:
    async def story(shop: Shop) -> None:
        before = shop.state("wiki").container_id
        async with shop.upgrading(changed(WITHOUT_WIKI, "app"), "checking", **options) as result:
            shop.crash("wiki", for_good=True)
        assert (result.exit_code, shop.state("wiki").container_id) == (0, before)

    tell(story)


def test_a_service_is_left_out_if_one_of_an_inactive_profile_uses_its_network(tell: Any) -> None:
    active = {"vpn": Service(), "wiki": Service()}

    async def story(shop: Shop) -> None:
        names, output = await started_by(shop, changed(changed(active, "vpn"), "wiki"), 1, Inactive=["torrent"])
        assert names == "wiki" and "torrent uses the network of vpn" in output

    tell(story, active | {"torrent": Service(network_of="vpn", depends_on={"vpn": STARTED})})


def test_a_job_whose_container_was_removed_runs_once_more(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", "/containers/prune", status=200)
        await shop.world.ask("DELETE", "/containers/shop-migrate-1", status=204)
        assert "migrate" in (await started_by(shop, SHOP))[0]
        names, output = await started_by(shop, SHOP)
        assert names == "" and "is up to date" in output
        await shop.world.ask("DELETE", "/containers/shop-migrate-1", status=204)
        assert (await started_by(shop, GOOD))[0] == "app db migrate"
        assert (await shop.roll_back()).exit_code == 0
        assert "was updated: app" in (await shop.upgrade(changed(GOOD, "app"))).message

    tell(story)


def test_a_renamed_service_needs_remove_orphans_and_comes_back_after_a_failure(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        before = await shop.ps()
        renamed = WITHOUT_WIKI | {"docs": SHOP["wiki"]}
        names, output = await started_by(shop, renamed, 1)
        assert names == "" and "--remove-orphans" in output
        await started_by(shop, changed(renamed, "docs", behaviour=CRASH), 3, RemoveOrphans=True)
        assert await shop.ps() == before
        assert (await started_by(shop, renamed, RemoveOrphans=True))[0] == "docs"
        assert "shop-wiki-1" not in await shop.ps()

    tell(story)


@pytest.mark.parametrize(("mount", "exit_code"), [("pages:/pages", 1), ("other:/other", 0)])
def test_a_command_that_can_write_the_data_refuses_the_run(tell: Any, mount: str, exit_code: int) -> None:
    async def story(shop: Shop) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shop.run, "wiki", Service(mounts=(mount,)), {"oneoff": "True"})
            await trio.sleep(1)
            await started_by(shop, GOOD, exit_code)
            nursery.cancel_scope.cancel()

    tell(story)


def test_a_paused_service_refuses_the_run(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.ask("POST", "/containers/shop-db-1/pause", status=204)
        names, output = await started_by(shop, GOOD, 1)
        assert names == "" and "docker unpause shop-db-1" in output

    tell(story)


def test_a_project_that_could_not_be_rolled_back_is_refused(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.world.create("vpn")
        await shop.world.ask("POST", "/containers/vpn/start", status=204)
        await shop.install({"app": Service(host={"NetworkMode": "container:vpn"})})
        await shop.world.ask("DELETE", "/containers/vpn?force=1", status=204)
        for is_dry_run in (True, False):
            names, output = await started_by(shop, {"app": Service()}, 1, DryRun=is_dry_run)
            assert names == "" and "could not be rolled back" in output
        assert (await started_by(shop, {"app": Service()}, NoRollback=True))[0] == "app"

    tell(story, {})


@pytest.mark.parametrize("value", ["rollback", "none"])
def test_a_label_that_meant_to_leave_the_data_refuses_the_run(tell: Any, value: str) -> None:
    async def story(shop: Shop) -> None:
        _, output = await started_by(shop, changed(SHOP, "wiki", labels={"ishmael.on-failed-update": value}), 1)
        assert "--no-rollback" in output

    tell(story)


def test_the_other_service_labels_of_version_0_6_only_get_warnings(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        labels = {"ishmael.on-failed-update": "rollback-with-data", "ishmael.snapshot": "skip"}
        names, output = await started_by(shop, changed(SHOP, "wiki", labels=labels))
        assert "wiki" in names and "has no effect for skip" in output
        body = {"Image": SHOP["wiki"].image, "Labels": labels}
        unknown, unmatched = (await shop.world.ask("POST", "/containers/create", body, status=201)).json["Warnings"]
        assert "ishmael.on-failed-update has no effect" in unknown and "has no effect for skip" in unmatched

    tell(story)


@pytest.mark.parametrize("name", ["hook", "oneoff", "project", "service", "config-hash"])
def test_the_labels_of_an_image_steer_nothing(tell: Any, name: str) -> None:
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.service": "app", "ishmael.snapshot": "-/data"}
    labels[f"com.docker.compose.{name}"] = "True" if name == "oneoff" else "shop"

    async def story(shop: Shop) -> None:
        await shop.add_image("app", "1", labels)
        body = {"Image": "app", "Labels": {"ishmael.keep": "true"}}
        await shop.world.ask("POST", "/containers/create?name=stranger", body, status=201)
        await shop.world.ask("POST", "/containers/stranger/start", status=204)
        before, data = await shop.ps(), shop.running()
        with trio.fail_after(10 * OBSERVATION_S):
            assert (await shop.upgrade(changed(BAD, "app", image="app"))).exit_code == 3
        assert (await shop.ps(), shop.running()) == (before, data)
        assert shop.world.state("stranger").alive
        await shop.world.ask("DELETE", "/containers/stranger?force=1", status=403)

    tell(story)


@pytest.mark.parametrize(("is_healthy", "status"), [(True, 404), (False, 200)])
def test_an_image_that_no_rollback_needs_is_removed_unless_the_service_is_broken(
    tell: Any, is_healthy: bool, status: int
) -> None:
    file = {"app": Service(image="app", is_healthy=is_healthy)}

    async def story(shop: Shop) -> None:
        image_ids = [await shop.add_image("app", "0")]
        await shop.install(file)
        for release in "123":
            image_ids.append(await shop.add_image("app", release))
            await shop.upgrade(file)
            await trio.sleep(OBSERVATION_S)
        statuses = [(await shop.world.ask("GET", f"/images/{image_id}/json")).status for image_id in image_ids]
        assert (statuses[0], statuses[2:]) == (status, [200, 200])

    tell(story, {}, upgrades_kept=0)
