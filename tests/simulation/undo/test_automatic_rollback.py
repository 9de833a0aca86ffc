"""The rules of the label `ishmael.on-failed-update` (docs/guides/updates.md), each in one short history."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import trio

from engine.aggregates.deployment import RollbackRequested
from engine.config.undo import UndoConfig
from engine.lib.clock import SECOND_NS
from tests.simulation.explanations import project_changes
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.undo.shop import NETWORK, Shop, body_of
from tests.support.rollback.machine import DAMAGED, ComposeFile
from tests.support.stories.rollbacks import DAY_S, ORDERS, roll_back, running, snapshot_sizes, tell
from tests.support.stories.updates import AMPLE_S, BAD, CRASHING, LABEL, events, refusal, reports, up_without_a_snapshot

__all__ = ["tell"]


@pytest.mark.parametrize(("label", "data"), [("rollback", DAMAGED), ("rollback-with-data", ORDERS)])
def test_a_failed_update_is_rolled_back_and_reported_until_a_later_one_succeeds(
    tell: Any, label: str, data: int
) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(replace(BAD, on_failure=label))
        (cause,) = await reports(shop)
        assert cause.startswith(
            f"shop runs deployment 1 again, and {'shop_data' if data == ORDERS else 'no data'} went"
        )
        assert "has failed: shop-migrate-1 has exited with code 1. It was rolled back" in cause
        assert running(shop) == (1, data)
        assert DAMAGED in await snapshot_sizes(shop)
        assert project_changes(shop.world, "shop")[-1] == "rolled back, with warnings"
        await shop.up(ComposeFile(3, on_failure=label))
        assert await reports(shop) == [cause]
        await shop.skip_time(300)
        assert await reports(shop) == []

    tell(story)


def test_an_update_that_removes_the_old_container_last_is_rolled_back(tell: Any) -> None:
    """These are the requests of Portainer's "Recreate"."""

    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        await shop.up(replace(CRASHING, fault=""))
        await shop.skip_time(300)
        old = (await ask("GET", "/containers/shop-app-1/json")).json
        await ask("POST", "/containers/shop-app-1/stop", status=204)
        await ask("POST", "/containers/shop-app-1/rename?name=shop-app-1-old", status=204)
        host = {key: old["HostConfig"][key] for key in ("Binds", "NetworkMode", "RestartPolicy")}
        body = old["Config"] | {"HostConfig": host, "Cmd": Behaviour(after_s=0.01, code=1).words}
        await ask("POST", "/containers/create?name=shop-app-1", body, status=201)
        await ask("POST", "/containers/shop-app-1/start", status=204)
        await ask("DELETE", "/containers/shop-app-1-old", status=204)
        shop.write(DAMAGED)
        (cause,) = await reports(shop)
        assert "It was rolled back" in cause
        assert shop.world.state("shop-app-1").container_id == old["Id"]
        assert running(shop) == (2, ORDERS)

    tell(story)


def test_recreating_a_container_from_its_inspection_is_no_change(tell: Any) -> None:
    """Portainer's "Recreate" also renames and disconnects the old container."""

    async def story(shop: Shop) -> None:
        ask = shop.world.ask
        shop.others["shop-web-1"] = body_of("web", labels={LABEL: "rollback-with-data"})
        await shop.up(ComposeFile())
        await shop.skip_time(300)
        old = (await ask("GET", "/containers/shop-web-1/json")).json
        body = old["Config"] | {"HostConfig": old["HostConfig"] | {"Runtime": ""}}  # The simulation has no runc.
        await ask("POST", "/containers/shop-web-1/stop", status=204)
        await ask("POST", "/containers/shop-web-1/rename?name=shop-web-1-old", status=204)
        await ask("POST", f"/networks/{NETWORK}/disconnect", {"Container": "shop-web-1-old"}, status=200)
        await ask("POST", "/containers/create?name=shop-web-1", body, status=201)
        await ask("POST", "/containers/shop-web-1/start", status=204)
        await ask("DELETE", "/containers/shop-web-1-old", status=204)
        shop.end("shop-web-1", 1)
        assert "neither it nor a dependency is changed" in (await reports(shop))[0]
        outcome = str(await roll_back(shop))
        assert "shop-web-1: another container" in outcome and "shop-web-1-old" not in outcome

    tell(story)


@pytest.mark.parametrize("label", ["rollback", "rollback-with-data"])
def test_an_update_whose_snapshot_fails_is_rolled_back_to_the_previous_containers(tell: Any, label: str) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2))
        await trio.sleep(60)
        shop.write(7)
        await up_without_a_snapshot(shop, replace(BAD, version=3, on_failure=label))
        shop.world.refuse("copy volumes")
        shop.world.lives.die()
        (cause,) = await reports(shop)
        assert "has failed: cannot take a snapshot" in cause and "It was rolled back" in cause
        assert running(shop) == (2, 7)

    tell(story)


def test_an_update_that_never_starts_is_not_rolled_back_to_an_untried_migration(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(replace(BAD, fault=""))
        shop.write(DAMAGED)
        await up_without_a_snapshot(shop, replace(BAD, version=3))
        assert "It was rolled back" in (await reports(shop))[0]
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_a_retry_after_a_failed_snapshot_takes_it_and_gets_its_own_response(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await up_without_a_snapshot(shop, BAD)
        await shop.world.ask("DELETE", "/containers/shop-migrate-1", status=204)
        assert await refusal(shop) == "a client has removed shop-migrate-1 since the update"
        await shop.up(BAD)
        assert "has exited with code 1. It was rolled back" in (await reports(shop))[0]
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_an_undo_of_an_update_without_a_snapshot_ends_its_condition(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await up_without_a_snapshot(shop, BAD)
        await shop.world.ask("POST", "/undo/restore?replace=1", status=200)
        assert await reports(shop) == []
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_an_update_that_is_created_but_not_started_is_left_alone(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(BAD, start=False)
        assert await reports(shop) == []
        assert not events(shop, RollbackRequested)

    tell(story)


def test_the_label_of_the_failed_deployment_decides_about_the_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(replace(BAD, fault=""))
        await shop.skip_time(300)
        await shop.up(ComposeFile(3, "crash"))
        assert await reports(shop) == []
        assert await shop.verdicts() == {1: "good", 2: "good", 3: "failed"}

    tell(story)


def test_a_manual_start_postpones_the_rollback_but_a_restart_by_the_policy_does_not(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(CRASHING)
        for _ in range(4):
            await shop.world.ask("POST", "/containers/shop-app-1/start", status=204)
            started_at = shop.world.clock.now_ns()
            await trio.sleep(8)
        await trio.sleep(AMPLE_S)
        (request,) = events(shop, RollbackRequested)
        assert 9.5 < (request.time_ns - started_at) / SECOND_NS < 10.5

    tell(story)


def test_a_stop_of_an_essential_container_cancels_the_rollback(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(replace(BAD, fault=""))
        await shop.world.ask("POST", "/containers/shop-app-1/stop", status=204)
        assert await reports(shop) == []
        shop.overrides["shop-app-1", False] = Behaviour(after_s=0.01, code=1)
        await shop.world.ask("POST", "/containers/shop-app-1/start", status=204)
        assert await refusal(shop) == "a client has stopped shop-app-1 since the update"

    tell(story)


@pytest.mark.parametrize("name", ["shop-app-1", "shop-migrate-1"])
def test_removing_a_container_cancels_the_rollback(tell: Any, name: str) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(CRASHING)
        await shop.world.ask("DELETE", f"/containers/{name}", status=204)
        await trio.sleep(AMPLE_S)
        assert not events(shop, RollbackRequested)

    tell(story)


@pytest.mark.slow
def test_a_pending_rollback_runs_after_a_reboot_and_after_a_crash(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(BAD)
        shop.world.lives.die()
        shop.world.machine.reboot()
        assert "It was rolled back" in (await reports(shop))[0]
        await shop.up(replace(BAD, version=3))
        shop.world.lives.die()
        await trio.sleep(AMPLE_S)
        assert running(shop) == (1, ORDERS)

    tell(story)


def test_no_rollback_runs_during_a_shutdown(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(BAD)
        await shop.world.lives.engine.stop_containers()
        await trio.sleep(AMPLE_S)
        assert not events(shop, RollbackRequested)

    tell(story)


@pytest.mark.parametrize("how", ["rollback", "undo", "undo of one container"])
def test_a_deployment_restored_by_a_rollback_or_an_undo_is_not_rolled_back(tell: Any, how: str) -> None:
    async def story(shop: Shop) -> None:
        machine = shop.world.machine
        await shop.up(replace(BAD, fault=""))
        app_id = shop.world.state("shop-app-1").container_id
        if how == "undo":
            await shop.down()
        await shop.up(ComposeFile(3))
        if how == "rollback":
            await roll_back(shop, "to=2")
        else:
            name = "shop" if how == "undo" else app_id
            await shop.world.ask("POST", f"/undo/restore?replace=1&name={name}", status=200)
        for _ in range(4):
            await trio.sleep(1)
            machine.end(machine.find(app_id), 1)
        assert await reports(shop) == []
        assert list((await shop.verdicts()).items())[-1] == (4, "failed")

    tell(story)


@pytest.mark.slow
@pytest.mark.parametrize(("pause_s", "is_retry"), [(600, True), (DAY_S // 2, False)])
def test_data_is_restored_only_to_the_state_before_this_update_and_its_retries(
    tell: Any, pause_s: int, is_retry: bool
) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, "failed migration"))
        await shop.skip_time(pause_s)
        await shop.up(replace(BAD, version=3))
        if is_retry:
            await trio.sleep(AMPLE_S)
            assert running(shop) == (1, ORDERS)
        else:
            assert await refusal(shop) == "deployment 1 ended more than an hour ago"

    tell(story)


def test_data_that_a_rollback_has_replaced_is_not_from_this_update(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2))
        await roll_back(shop)
        await roll_back(shop, "to=2")
        await shop.up(replace(BAD, version=3))
        assert (await reports(shop))[0].endswith("the data of deployment 3 is older than this update")

    tell(story)


def test_without_a_snapshot_a_failed_update_is_only_reported(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(BAD)
        assert "has no data to restore" in await refusal(shop)

    tell(story, is_marked=False)


def break_old_app(shop: Shop) -> None:
    machine, old_id = shop.world.machine, shop.world.state("shop-app-1").container_id
    spawn = machine.spawn
    machine.spawn = lambda key, behaviour, namespace: spawn(
        key, Behaviour(after_s=1, code=1) if key[0] == old_id else behaviour, namespace
    )


@pytest.mark.slow
def test_a_rollback_without_data_that_fails_is_undone_and_not_repeated(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        break_old_app(shop)
        await shop.up(replace(CRASHING, on_failure="rollback"))
        await trio.sleep(AMPLE_S)
        await shop.skip_time(60)
        report = (await reports(shop))[0]
        assert report.startswith("the rollback of shop has failed and was undone, so the former containers are back: ")
        assert "restore it from the snapshot shop_data@rollback-" in report
        assert "--detach" not in report, "nobody has run a command"
        assert len(events(shop, RollbackRequested)) == 1
        assert any("has failed and was undone" in each for each in project_changes(shop.world, "shop"))

    tell(story)


@pytest.mark.slow
def test_restored_data_stays_if_the_old_version_fails_too_and_is_the_target_of_the_next_update(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(ComposeFile(2, on_failure="rollback-with-data"))
        await shop.skip_time(300)
        break_old_app(shop)
        await shop.up(replace(BAD, version=3))
        await trio.sleep(AMPLE_S)
        await shop.skip_time(2 * DAY_S)
        (error,) = await shop.conditions("rollback")
        assert error["Cause"].startswith("shop does not work after its rollback: shop-app-1 has exited with code 1")
        assert "`docker rollback --list shop`" in error["Cause"]
        assert "--to 3" not in error["Cause"], "that version has failed, and would damage the restored data"
        assert (error["Severity"], shop.data, (await shop.verdicts())[4]) == ("error", ORDERS, "failed")
        assert (await shop.world.ask("GET", "/deployments/shop/progress?since=4")).json["Stage"] == "failed"

        shop.write(ORDERS + 1)
        await shop.up(replace(BAD, version=4))
        await trio.sleep(2 * AMPLE_S)
        assert (shop.data, events(shop, RollbackRequested)[-1].event.rollback.to) == (ORDERS + 1, 4)
        await shop.up(ComposeFile(5, on_failure="rollback-with-data"))
        await shop.skip_time(300)
        assert await reports(shop) == []

    tell(story)


@pytest.mark.slow
@pytest.mark.parametrize(("version", "data"), [(2, 7), (3, ORDERS)])
def test_the_data_goes_back_if_any_service_that_asks_for_it_is_changed(tell: Any, version: int, data: int) -> None:
    async def story(shop: Shop) -> None:
        shop.others["shop-web-1"] = body_of("web", labels={LABEL: "rollback"})
        await shop.up(ComposeFile(2, on_failure="rollback-with-data"))
        await shop.skip_time(300)
        shop.others["shop-web-1"] = body_of("web", Behaviour(after_s=1, code=1), labels={LABEL: "rollback"}, version=2)
        await shop.up(ComposeFile(version, on_failure="rollback-with-data"))
        shop.write(7)
        (cause,) = await reports(shop)
        assert running(shop) == (2, data)
        assert ("the data of these unchanged services goes back too: db" in cause) == (data == ORDERS)

    tell(story)


@pytest.mark.parametrize("undo", [True, False])
def test_a_crashing_container_outside_compose_is_rolled_back(tell: Any, undo: bool) -> None:
    async def story(shop: Shop) -> None:
        ask, ids = shop.world.ask, []
        for behaviour in (Behaviour(), Behaviour(after_s=1, code=1)):
            await ask("DELETE", "/containers/web?force=1")
            host = {"RestartPolicy": {"Name": "always"}}
            body = {"Image": IMAGE, "Cmd": behaviour.words, "Labels": {LABEL: "rollback"}, "HostConfig": host}
            ids.append((await ask("POST", "/containers/create?name=web", body, status=201)).json["Id"])
            await ask("POST", "/containers/web/start", status=204)
            await trio.sleep(12)
        assert shop.world.state("web").container_id == ids[0]

    tell(story, undo=UndoConfig(enabled=undo), dependency_timeout_s=10)


def test_the_time_for_an_unhealthy_update_is_not_prolonged_by_its_restarts(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        ask, ids = shop.world.ask, []
        for probe in (Behaviour(after_s=0.01), Behaviour(after_s=0.01, code=1)):
            await ask("DELETE", "/containers/web?force=1")
            check = {"Test": ["CMD", *probe.words], "Interval": SECOND_NS, "Retries": 1}
            labels = {LABEL: "rollback", "ishmael.on-unhealthy": "restart"}
            body = {"Image": IMAGE, "Cmd": Behaviour().words, "Labels": labels, "Healthcheck": check}
            ids.append((await ask("POST", "/containers/create?name=web", body, status=201)).json["Id"])
            await ask("POST", "/containers/web/start", status=204)
            await trio.sleep(9)
        assert shop.world.state("web").run > 1
        await trio.sleep(2)
        assert shop.world.state("web").container_id == ids[0]

    tell(story, dependency_timeout_s=10)


def test_the_rollback_waits_for_a_restart_in_progress(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(replace(BAD, fault=""))
        machine, app_id = shop.world.machine, shop.world.state("shop-app-1").container_id
        for _ in range(2):
            machine.end(machine.find(app_id), 1)
            await trio.sleep(0.5)
        go_on = shop.world.hold("join")
        machine.end(machine.find(app_id), 1)
        await trio.sleep(4)
        go_on.set()
        await trio.sleep(AMPLE_S)
        assert running(shop) == (1, ORDERS)

    tell(story, dependency_timeout_s=10)


def test_a_wrong_value_is_refused_and_a_label_without_effect_is_named(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        body = {"Image": IMAGE, "Labels": {LABEL: "yes"}, "HostConfig": {"AutoRemove": True}}
        answer = await shop.world.ask("POST", "/containers/create", body, status=400)
        assert "use rollback, rollback-with-data or none" in answer.json["message"]
        answer = await shop.world.ask("POST", "/containers/create", body | {"Labels": {LABEL: "rollback"}}, status=201)
        assert "--rm cannot be rolled back" in answer.json["Warnings"][0]

    tell(story)


def test_a_rollback_that_clients_keep_postponing_is_an_outage(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        await shop.up(CRASHING)
        for _ in range(4):
            await shop.world.ask("POST", "/containers/shop-app-1/start", status=204)
            await trio.sleep(8)
        assert await shop.conditions("outage") and not events(shop, RollbackRequested)

    tell(story, dependency_timeout_s=10)
