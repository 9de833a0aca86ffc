"""The failures in a report: one sentence for each, and none for results that users wanted."""

from __future__ import annotations

from replay.explain.failures.host import failures
from tests.support.models.incidents import NETWORKS, Incident, MemoryLog

NAMES = {network_id: name for name, network_id in NETWORKS.items()}


def told(it: Incident, first: int = 1) -> list[str]:
    log = MemoryLog(it.memory.log)
    return [each.text for each in failures(log, it.memory.log[first - 1 :], lambda key: NAMES[key])]


def test_a_requested_end_is_not_a_failure() -> None:
    it = Incident()
    it.run()
    it.stop()
    it.exit(143, signal=15)
    it.run("job")
    it.exit(0, "job")
    assert told(it) == []


def test_a_restart_loop_is_one_failure_and_a_later_one_another() -> None:
    it = Incident()
    it.run(policy="always")
    for _ in range(5):
        it.exit(1)
        it.restarted_by_policy()
        it.wait(1)
    it.wait(3600)
    it.exit(2)
    assert told(it) == [
        "web failed at 04:01:15 UTC: its own program ended with exit code 2. Its restart policy will start it again.",
        "web failed at 03:01:14 UTC: its own program ended with exit code 1. It was restarted 5 times in 4 seconds, "
        "each time after exit code 1. Its restart policy started it again, and it has been running since 03:01:14 UTC. "
        "Its first failure was at 03:01:10 UTC.",
    ]


def test_a_loop_that_goes_on_is_listed_once() -> None:
    it = Incident()
    it.run(policy="always")
    for _ in range(5):
        it.wait(1)
        it.exit(1)
        it.restarted_by_policy()
    assert len(told(it)) == 1


def test_containers_that_ended_with_the_host_are_named_in_one_sentence() -> None:
    it = Incident()
    for name in ("web", "db"):
        it.run(name)
    seen = it.now
    it.wait(600)
    it.engine_starts(boot="boot-2", seen_at=seen)
    for name in ("web", "db"):
        it.exit(255, name, lost=True, signal=None)
    it.start("db")
    it.wait(5)
    it.stop(name="db")
    it.exit(0, "db")
    assert told(it) == ["The host went down at 03:02:10 UTC without a shutdown. db, web ended with it."]


def test_failures_before_the_part_that_is_reported_are_left_out() -> None:
    it = Incident()
    it.run()
    it.exit(1)
    first = len(it.memory.log) + 1
    it.start()
    it.wait(1)
    it.exit(2)
    assert told(it, first) == ["web failed at 03:01:11 UTC: its own program ended with exit code 2."]
