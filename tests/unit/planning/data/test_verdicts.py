"""The rules of docs/guides/updates.md for one container whose update began at second 1000."""

from __future__ import annotations

from typing import Any

import pytest

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.deployment import Hook
from engine.aggregates.values.container.config import ContainerConfig, HealthConfig
from engine.aggregates.values.container.health import Health, HealthStatus
from engine.aggregates.values.container.track_record import TrackRecord
from engine.aggregates.values.labels import OnFailedUpdate
from engine.lib.clock import SECOND_NS
from engine.planning.rollback.observations import Now, observe
from engine.planning.rollback.verdicts import judge, outages
from engine.projections.views import Views
from tests.unit.planning.data.objects import EXITED, NEW, STOPPED, container, deployment, member, put


def at(seconds: int) -> int:
    return (1000 + seconds) * SECOND_NS


def record(trouble: str = "", **times: int) -> dict[str, Any]:
    stamps = {name: at(seconds) for name, seconds in times.items()}
    return {"track_record": TrackRecord(first_started_at=at(0), trouble=trouble, **stamps)}


def restarted(seconds: int, **times: int) -> dict[str, Any]:
    fields = {"started_at": at(seconds), "health_since": at(seconds), "restart_count": 1}
    return fields | record("has crashed", troubled_at=seconds, relieved_at=seconds, **times)


UP = {"health_since": at(0), **record()}
HEALTHY = {"health": Health(status=HealthStatus.HEALTHY)}
LOOPING = {"status": Status.RESTARTING, **record("has crashed", troubled_at=280)}
COMPLETED = EXITED | record(completed_at=1)
SLOW = {"config": ContainerConfig(healthcheck=HealthConfig(start_period=1800 * SECOND_NS))}
LABELLED = {"on_failure": OnFailedUpdate.ROLLBACK}


def situation(views: Views, declared: Any, fields: Any, now_s: int, **boot: Any) -> Any:
    update = deployment(2, "untried", members=(member(**declared),), began_at=at(0))
    now = Now(at(now_s), int, 60 * SECOND_NS, 300 * SECOND_NS, **boot)
    return update, observe(update, put(views, container(**fields), container("hook")), now), now


@pytest.mark.parametrize(
    ("declared", "fields", "seconds", "before", "after"),
    [
        ({}, UP, 60, "untried", "good"),
        ({}, COMPLETED, 60, "untried", "good"),
        ({}, COMPLETED | {"client_start_at": at(50)}, 60, "untried", "good"),
        ({"is_changed": False}, LOOPING, 60, "untried", "good"),
        (LABELLED, UP, 300, "untried", "good"),
        (LABELLED, UP | HEALTHY, 60, "untried", "good"),
        (LABELLED, restarted(4) | HEALTHY, 64, "untried", "good"),
        (LABELLED, COMPLETED, 999, "untried", "untried"),
        (LABELLED, STOPPED, 999, "untried", "untried"),
        (LABELLED, NEW, 999, "untried", "untried"),
        (LABELLED, LOOPING, 300, "untried", "failed"),
        (LABELLED, LOOPING | SLOW, 2100, "untried", "failed"),
        (LABELLED, LOOPING | EXITED, 281, "failed", "failed"),
        (LABELLED, restarted(320), 330, "failed", "untried"),
        (LABELLED, restarted(320) | HEALTHY, 322, "untried", "untried"),
        ({"hook": Hook(trouble="has failed")}, NEW, 1, "failed", "failed"),
        ({"hook": Hook(trouble="has failed")}, UP, 60, "untried", "good"),
        ({"hook": Hook(ended_at=at(100))}, LOOPING, 400, "untried", "failed"),
        ({"hook": Hook(container_id="id-hook", started_at=at(0))}, LOOPING | EXITED, 999, "untried", "untried"),
    ],
)
def test_the_verdict_just_before_and_at_a_moment(
    views: Views, declared: Any, fields: Any, seconds: int, before: str, after: str
) -> None:
    found = [judge(*situation(views, declared, fields, now_s)).verdict.value for now_s in (seconds - 1, seconds)]
    assert found == [before, after]


@pytest.mark.parametrize(("now_s", "verdict"), [(499, "untried"), (500, "failed")])
def test_a_boot_moves_the_deadline(views: Views, now_s: int, verdict: str) -> None:
    found = judge(*situation(views, LABELLED, LOOPING, now_s, boot_id="next", engine_started_at=at(200)))
    assert found.verdict.value == verdict


@pytest.mark.parametrize(("now_s", "verdict"), [(79, "failed"), (80, "untried")])
def test_a_deployment_that_is_replaced_soon_after_trouble_stays_failed(views: Views, now_s: int, verdict: str) -> None:
    assert judge(*situation(views, LABELLED, restarted(10), now_s), is_ending=True).verdict.value == verdict


@pytest.mark.parametrize(
    ("recorded", "fields", "now_s", "expected"),
    [
        ("", LOOPING, 339, ""),
        ("", LOOPING, 340, "app has crashed"),
        ("", restarted(700, troubled_before_at=400), 700, "app has crashed"),
        ("", restarted(700, troubled_before_at=399), 700, ""),
        ("", restarted(400, troubled_before_at=299), 400, ""),
        ("app has crashed", restarted(700), 999, "app has crashed"),
        ("app has crashed", restarted(700), 1000, ""),
        ("app has crashed", STOPPED | {"manually_stopped": True}, 700, ""),
        ("", STOPPED, 299, ""),
        ("", STOPPED, 300, "app has been down with nothing to start it"),
        ("", COMPLETED, 1, "app has exited with code 0, but its label is for services that stay up"),
        ("", UP | record(completed_at=1), 299, ""),
    ],
)
def test_a_labelled_service_has_an_outage(views: Views, recorded: str, fields: Any, now_s: int, expected: str) -> None:
    assert outages(*situation(views, LABELLED | {"outage": recorded}, fields, now_s)).get("id-app", "") == expected
