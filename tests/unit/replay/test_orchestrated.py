"""`replay why` for pods and allocations, whose containers are replaced instead of restarted."""

from datetime import UTC
from pathlib import Path

import pytest
import trio

from replay.explain.container.group import find_members, label_value, why_group
from replay.explain.explanation import Explanation
from replay.log.state import AmbiguousNameError
from replay.output.local_time import LocalTime
from tests.support.models import story
from tests.support.models.incidents import Incident, MemoryLog
from tests.support.parts.explanations import told
from tests.unit.replay.conftest import Replay

CRI = "uid=0 gid=0 pid=500 user=root exe=/usr/bin/cri-dockerd"
ALLOCATION = "5f3a9c1e-77b2-4c1d-9e0a-0123456789ab"


def in_pod(member: str, namespace: str = "shop") -> dict[str, str]:
    prefix = "io.kubernetes"
    return {f"{prefix}.pod.namespace": namespace, f"{prefix}.pod.name": "web-0", f"{prefix}.container.name": member}


def in_allocation(allocation: str = ALLOCATION) -> dict[str, str]:
    return {"com.hashicorp.nomad.alloc_id": allocation}


def remove(incident: Incident, name: str) -> None:
    incident.remove(CRI, name)
    incident.removed(name)


def why(incident: Incident, reference: str = "shop/web-0") -> Explanation:
    members = find_members(incident.memory.log, reference)
    assert members is not None
    return why_group(MemoryLog(incident.memory.log), members, LocalTime(incident.now, UTC))


@pytest.fixture
def incident() -> Incident:
    """A pod with its sandbox, at 03:01:10."""
    incident = Incident()
    incident.run("k8s_POD", CRI, labels=in_pod("POD"))
    return incident


def crash(incident: Incident, *codes: int) -> None:
    for attempt, code in enumerate(codes):
        name = f"k8s_app_{attempt}"
        incident.run(name, CRI, labels=in_pod("app"))
        incident.exit(code, name)
        remove(incident, name)


def test_an_oom_kill_is_explained_after_the_pod_was_deleted(incident: Incident) -> None:
    incident.run("k8s_proxy", CRI, labels=in_pod("proxy"))
    incident.run("k8s_app", CRI, labels=in_pod("app"), memory=64 << 20)
    incident.exit(137, "k8s_app", signal=9, oom=True)
    incident.wait(5)
    for name in ("k8s_proxy", "k8s_POD"):
        incident.stop(CRI, name)
        incident.exit(0, name)
    for name in ("k8s_app", "k8s_proxy", "k8s_POD"):
        remove(incident, name)
    explanation = why(incident)
    assert explanation.failure
    assert explanation.verdict == (
        "app in pod shop/web-0 ran out of memory at 03:03:10 UTC: it used all of its limit of 64 MiB, and the kernel "
        "killed it (exit code 137). root (with cri-dockerd) removed it at 03:03:15 UTC."
    )
    assert [text for name, text in explanation.facts if name == "pod"] == [
        "sandbox ended at 03:03:15 UTC",
        "proxy ended at 03:03:15 UTC",
        "app failed at 03:03:10 UTC",
    ]


def test_a_crash_loop_is_counted_across_containers(incident: Incident) -> None:
    crash(incident, 0, 3, 3, 3)
    assert why(incident).verdict.endswith("It failed 3 times in 2 minutes, each time with exit code 3.")


def test_different_exit_codes_are_not_called_the_same(incident: Incident) -> None:
    crash(incident, 1, 2)
    assert why(incident).verdict.endswith("It failed 2 times in 1 minute.")


def test_a_pod_that_runs_again_is_explained_by_its_last_failure(incident: Incident) -> None:
    crash(incident, 3)
    incident.run("k8s_app_1", CRI, labels=in_pod("app"))
    verdict = why(incident).verdict
    assert verdict.startswith("app in pod shop/web-0 failed at 03:02:10 UTC")
    assert verdict.endswith("Its next container has been running since 03:02:10 UTC.")


def test_a_healthy_pod_is_explained_by_a_running_container(incident: Incident) -> None:
    incident.run("k8s_app", CRI, labels=in_pod("app"))
    incident.run("k8s_once", CRI, labels=in_pod("once"))
    incident.exit(0, "k8s_once")
    incident.run("k8s_other", CRI, labels=in_pod("app", namespace="test"))
    incident.exit(1, "k8s_other")
    explanation = why(incident)
    assert not explanation.failure
    assert explanation.verdict.startswith("app in pod shop/web-0 has been running since 03:01:10 UTC")


def test_the_list_of_failures_has_one_entry_for_a_crash_loop(incident: Incident) -> None:
    crash(incident, 3, 3, 3)
    (text,) = told(incident)
    assert text.startswith("app in pod shop/web-0 failed at 03:04:10 UTC")
    assert text.endswith("It has failed 3 times since 03:02:10 UTC.")


@pytest.mark.parametrize("reference", [ALLOCATION, ALLOCATION[:8]])
def test_an_allocation_needs_only_the_default_label(reference: str) -> None:
    incident = Incident()
    incident.run(f"nomad_init_{ALLOCATION}", labels=in_allocation())
    for _ in range(2):
        incident.run(f"api-{ALLOCATION}", labels=in_allocation())
        incident.exit(1, f"api-{ALLOCATION}")
        remove(incident, f"api-{ALLOCATION}")
    assert label_value(reference) == reference
    explanation = why(incident, reference)
    assert explanation.verdict.startswith("api in allocation 5f3a9c1e failed")
    assert [text for name, text in explanation.facts if name == "allocation"] == [
        "sandbox has been running since 03:00:10 UTC",
        "api (2 containers) failed at 03:03:10 UTC",
    ]


def test_a_prefix_of_two_allocations_is_refused() -> None:
    incident = Incident()
    incident.create("one", labels=in_allocation())
    incident.create("two", labels=in_allocation(ALLOCATION.replace("77b2", "0000")))
    with pytest.raises(AmbiguousNameError):
        why(incident, ALLOCATION[:8])


def test_the_command_finds_groups_in_a_log_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    trio.run(story.tell_of_labels, tmp_path, {"k8s_app": in_pod("app"), f"api-{ALLOCATION}": in_allocation()})
    replay = Replay(tmp_path / "events.db", {}, capsys)
    assert "app in pod shop/web-0 failed" in replay("why", "shop/web-0")
    assert replay.json("why", ALLOCATION[:8])["failure"]
    assert "api in allocation 5f3a9c1e failed" in replay("why", "--all", ALLOCATION)
    assert replay("why", "test/web-0") == ""
    assert "no object named 'test/web-0'" in replay.complaint
