"""When a new version counts as worse than the old one (docs/reference/upgrades.md)."""

from dataclasses import replace
from typing import Any

import pytest
import trio

from engine.lib.clock import SECOND_NS
from tests.simulation.machine import Behaviour
from tests.simulation.upgrade.compose import HEALTHY, STARTED, Service, changed
from tests.simulation.upgrade.shop import CRASH, GOOD, JOB, OBSERVATION_S, SHOP, TIMEOUT_S, Shop

PLAIN = Service()
WEB = Service(published=(80,), listens={80: 0})
INTERNAL = Service(exposed=(80,), listens={80: 0})
ONCE = Service(restart="no")
SLOW_S = 2 * TIMEOUT_S
CASES = {
    "it crashes": (PLAIN, {"behaviour": CRASH}, "app has exited with code 1"),
    "it crashes within each minute": (PLAIN, {"behaviour": Behaviour(after_s=8, code=1)}, "has exited with code 1"),
    "it becomes unhealthy": (Service(is_healthy=True), {"is_healthy": False}, "app is unhealthy"),
    "its new health check fails": (PLAIN, {"is_healthy": False}, "app is unhealthy"),
    "it becomes healthy": (Service(is_healthy=False), {"is_healthy": True}, ""),
    "it was unhealthy, and crashes": (Service(is_healthy=False), {"behaviour": CRASH}, "has exited with code 1"),
    "it was unhealthy, and is silent": (replace(WEB, is_healthy=False), {"listens": {}}, "does not listen on port 80"),
    "it is silent on its port": (WEB, {"listens": {}}, "does not listen on port 80"),
    "it listens on another port": (WEB, {"listens": {81: 0}}, "does not listen on port 80"),
    "it listens late": (WEB, {"listens": {80: TIMEOUT_S - 3}}, ""),
    "it listens too late": (WEB, {"listens": {80: SLOW_S}}, "--retry --timeout"),
    "its start period covers that": (WEB, {"listens": {80: SLOW_S}, "is_healthy": True, "start_period_s": SLOW_S}, ""),
    "its start period is a year": (PLAIN, {"is_healthy": False, "start_period_s": 365 * 86_400}, "is not healthy"),
    "its first health check comes late": (PLAIN, {"is_healthy": True, "interval_s": SLOW_S}, ""),
    "its port moves": (WEB, {"published": (81,), "listens": {81: 0}}, ""),
    "its port moves, and it is silent": (WEB, {"published": (81,), "listens": {}}, "does not listen on any port"),
    "new settings move it off an exposed port": (INTERNAL, {"listens": {81: 0}}, ""),
    "it did not listen before": (Service(published=(80,)), {}, ""),
    "its port was not declared": (Service(listens={80: 0}), {"listens": {}}, ""),
    "it exits with 0 and has a policy": (PLAIN, {"behaviour": JOB}, "has exited with code 0"),
    "it exits with 0 and had a port": (replace(WEB, restart="no"), {"behaviour": JOB}, "has exited with code 0"),
    "it exits with 0 and had neither": (ONCE, {"behaviour": JOB}, ""),
    "a job fails": (replace(ONCE, behaviour=JOB), {"behaviour": CRASH}, "has exited with code 1"),
    "a job takes long": (replace(ONCE, behaviour=JOB), {"behaviour": Behaviour(after_s=SLOW_S)}, ""),
    "a hook takes long": (PLAIN, {"hook": Service(behaviour=Behaviour(after_s=SLOW_S))}, ""),
}


@pytest.mark.parametrize(("old", "change", "failure"), CASES.values(), ids=CASES)
def test_nothing_may_be_worse_than_before(tell: Any, old: Service, change: Any, failure: str) -> None:
    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed({"app": old}, "app", **change))
        assert result.exit_code == (3 if failure else 0) and failure in result.message, result.output

    tell(story, {"app": old})


@pytest.mark.parametrize(("behaviour", "exit_code"), [(Behaviour(), 0), (JOB, 0), (CRASH, 3)])
def test_a_new_service_must_run_or_end_well(tell: Any, behaviour: Behaviour, exit_code: int) -> None:
    async def story(shop: Shop) -> None:
        assert (await shop.upgrade({"app": PLAIN, "new": replace(ONCE, behaviour=behaviour)})).exit_code == exit_code
        assert ("shop-new-1" in await shop.ps()) == (exit_code == 0)

    tell(story, {"app": PLAIN})


def test_a_port_counts_for_the_container_that_listened_on_it_in_a_shared_namespace(tell: Any) -> None:
    file = {
        "vpn": Service(published=(80,)),
        "app": Service(network_of="vpn", depends_on={"vpn": STARTED}, listens={80: 0}),
    }

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(file, "app", listens={}))
        assert result.exit_code == 3 and "app runs, but does not listen on port 80" in result.message
        assert (await shop.upgrade(changed(file, "vpn"))).exit_code == 0

    tell(story, file)


def test_a_container_that_is_still_starting_is_awaited_before_the_upgrade(tell: Any) -> None:
    file = {"app": replace(WEB, listens={80: 15})}

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(file, "app", listens={}))
        assert result.exit_code == 3 and "still starting: shop-app-1" in result.output

    tell(story, file)


def test_a_service_that_was_crashing_before_prevents_nothing(tell: Any) -> None:
    file = {"app": PLAIN, "other": Service(behaviour=CRASH)}

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(file, "app"))
        assert (result.exit_code, await shop.history()) == (1, ["kept"]) and "other is crashing" in result.message

    tell(story, file)


def test_a_worker_that_did_not_listen_at_the_last_upgrade_is_not_awaited(tell: Any) -> None:
    file = {"app": PLAIN, "worker": Service(exposed=(80,), depends_on={"app": STARTED})}

    async def story(shop: Shop) -> None:
        assert "still starting" in (await shop.upgrade(changed(file, "app", behaviour=CRASH))).output
        assert "still starting" not in (await shop.upgrade(changed(file, "app"))).output

    tell(story, file)


def test_a_crash_starts_the_observation_again_and_is_in_the_message(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking") as result:
            await trio.sleep(OBSERVATION_S - 2)
            shop.crash("app")
            crashed_at = trio.current_time()
        assert trio.current_time() >= crashed_at + OBSERVATION_S
        assert result.exit_code == 0 and "app crashed during the upgrade" in result.message

    tell(story)


def test_a_dependency_that_stays_unhealthy_fails_at_the_deadline(tell: Any) -> None:
    file = {"db": Service(is_healthy=True), "app": Service(depends_on={"db": HEALTHY})}

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(file, "db", is_healthy=False))
        assert result.exit_code == 3 and "db is unhealthy after " in result.message
        assert "--retry --timeout" in result.message

    tell(story, file)


def test_a_failure_that_nothing_will_repair_is_not_waited_for(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(changed({"app": ONCE}, "app", behaviour=CRASH), "checking"):
            await trio.sleep(4)
            assert await shop.history() == ["rolling back"]

    tell(story, {"app": ONCE})


@pytest.mark.parametrize(("service", "timeout_s", "exit_code"), [("app", 3 * TIMEOUT_S, 0), ("migrate", TIMEOUT_S, 3)])
def test_a_timeout_replaces_the_deadline_also_for_jobs(tell: Any, service: str, timeout_s: int, exit_code: int) -> None:
    slow = {"listens": {80: SLOW_S}} if service == "app" else {"behaviour": Behaviour(after_s=SLOW_S)}

    async def story(shop: Shop) -> None:
        result = await shop.upgrade(changed(SHOP, service, **slow), Timeout=timeout_s * SECOND_NS)
        assert result.exit_code == exit_code and f"Waiting: {service} " in result.output
        assert ("migrate is still running" in result.message) == bool(exit_code)

    tell(story)


@pytest.mark.parametrize(
    ("other", "options", "is_early"),
    [
        (PLAIN, {}, True),
        (Service(behaviour=CRASH, is_healthy=True), {}, True),
        (Service(is_healthy=False, depends_on={"app": STARTED}), {}, True),
        (Service(is_healthy=False), {}, False),
        (PLAIN, {"Timeout": 300 * SECOND_NS}, False),
    ],
    ids=["alone", "both crash", "a dependent is unhealthy", "another is unhealthy", "--timeout"],
)
def test_a_crash_loop_fails_early_unless_it_may_wait_for_another_service(
    tell: Any, other: Service, options: Any, is_early: bool
) -> None:
    async def story(shop: Shop) -> None:
        began_at = trio.current_time()
        result = await shop.upgrade({"app": Service(behaviour=CRASH), "other": other}, **options)
        assert result.exit_code == 3 and (trio.current_time() - began_at < 60) == is_early

    tell(story, {"app": PLAIN, "other": PLAIN}, dependency_timeout_s=300)


def test_a_service_gets_another_start_after_the_one_that_it_may_have_waited_for(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        file = {"app": Service(behaviour=CRASH), "db": replace(WEB, listens={80: 40})}
        async with shop.upgrading(file, "checking") as result:
            await trio.sleep(39)
            shop.overrides[shop.state("app").container_id] = Behaviour()
        assert result.exit_code == 0, result.output

    tell(story, {"app": PLAIN, "db": WEB}, dependency_timeout_s=300)
