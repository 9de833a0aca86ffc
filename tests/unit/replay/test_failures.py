"""The failures in a report: one sentence for each, and none for results that users wanted."""

import pytest

from engine.aggregates.container.commands import StopTimedOut
from engine.aggregates.system.conditions import ReportConditions
from engine.aggregates.values.condition import Condition
from replay.explain.failures.conditions import condition_failures
from tests.support.models.incidents import Incident, MemoryLog
from tests.support.parts.explanations import told


def test_a_requested_end_is_not_a_failure() -> None:
    incident = Incident()
    incident.run()
    incident.stop()
    incident.exit(143, signal=15)
    incident.run("job")
    incident.exit(0, "job")
    assert told(incident) == []


def test_a_kill_for_size_stays_the_cause_if_a_script_removes_the_container_at_once() -> None:
    incident = Incident()
    incident.run()
    incident.outgrow(1 << 30)
    incident.remove(force=True)
    incident.exit(137, signal=9)
    (failure,) = told(incident)
    assert "because its files took 1 GiB" in failure


def test_a_restart_loop_is_one_failure_and_a_later_one_another() -> None:
    incident = Incident()
    incident.run(policy="always")
    for _ in range(5):
        incident.exit(1)
        incident.restarted_by_policy()
        incident.wait(1)
    incident.wait(3600)
    incident.exit(2)
    assert told(incident) == [
        "web failed at 04:01:15 UTC: its own program ended with exit code 2. Its restart policy will start it again.",
        "web failed at 03:01:14 UTC: its own program ended with exit code 1. It was restarted 5 times in 4 seconds, "
        "each time after exit code 1. Its restart policy started it again, and it ran from 03:01:14 UTC "
        "until 04:01:15 UTC. Its first failure was at 03:01:10 UTC.",
    ]


def test_a_loop_that_goes_on_is_listed_once() -> None:
    incident = Incident()
    incident.run(policy="always")
    for _ in range(5):
        incident.wait(1)
        incident.exit(1)
        incident.restarted_by_policy()
    assert len(told(incident)) == 1


@pytest.mark.parametrize(
    ("sent", "code", "signal", "cause"),
    [(1, 1, 0, "exit code 1"), (1, 139, 11, "segmentation fault"), (15, 137, 9, "ran out of memory")],
)
def test_an_error_after_a_signal_is_a_failure(sent: int, code: int, signal: int, cause: str) -> None:
    incident = Incident()
    incident.run(memory=64 << 20)
    incident.kill(signal=sent)
    incident.exit(code, signal=signal, oom=signal == 9)
    (failure,) = told(incident)
    assert cause in failure
    assert "carol (as root) had sent it SIG" in failure


@pytest.mark.parametrize(("signals", "code"), [((1,), 0), ((1,), 129), ((2,), 1), ((2, 18), 130), ((1, 15), 1)])
def test_an_end_that_a_signal_asked_for_is_not_a_failure(signals: tuple[int, ...], code: int) -> None:
    incident = Incident()
    incident.run()
    for signal in signals:
        incident.kill(signal=signal)
    incident.exit(code)
    assert told(incident) == []


@pytest.mark.parametrize(("policy", "codes"), [("on-failure", (3, 3)), ("always", (3, 0, 3, 0))])
def test_a_crash_is_listed_although_the_next_run_succeeds(policy: str, codes: tuple[int, ...]) -> None:
    incident = Incident()
    incident.run(policy=policy)
    for code in codes:
        incident.exit(code)
        incident.restarted_by_policy()
    incident.exit(0)
    (failure,) = told(incident)
    assert "ended with exit code 3" in failure


@pytest.mark.parametrize("is_stopped", [False, True])
def test_an_unhealthy_period_stays_listed_when_it_is_over(is_stopped: bool) -> None:
    incident = Incident()
    incident.run()
    incident.health(fails=3, said="no database")
    assert len(told(incident)) == 1
    incident.wait(600)
    if is_stopped:
        incident.stop()
        incident.exit(0)
    else:
        incident.health()
    assert told(incident) == [
        "web became unhealthy at 03:01:10 UTC: 3 health checks in a row failed, the last said 'no database'."
    ]


def test_a_process_killed_for_lack_of_memory_is_listed_although_the_container_ends_well() -> None:
    incident = Incident()
    incident.run(memory=64 << 20)
    incident.short_of_memory()
    assert len(told(incident)) == 1
    incident.exit(0, oom=True)
    assert told(incident) == ["The kernel killed a process in web for lack of memory at 03:01:10 UTC."]


def test_an_old_lack_of_memory_is_not_blamed_for_a_later_kill() -> None:
    incident = Incident()
    incident.run(memory=64 << 20)
    incident.short_of_memory()
    incident.wait(600)
    incident.exit(137, signal=9, oom=True)
    (failure,) = told(incident)
    assert "SIGKILL" in failure
    assert "ran out of memory" not in failure


def test_containers_that_ended_with_the_host_are_named_in_one_sentence() -> None:
    incident = Incident()
    for name in ("web", "db"):
        incident.run(name)
    seen = incident.now
    incident.wait(600)
    incident.engine_starts(boot="boot-2", seen_at=seen)
    for name in ("web", "db"):
        incident.exit(255, name, lost=True, signal=None)
    incident.start("db")
    incident.wait(5)
    incident.stop(name="db")
    incident.exit(0, "db")
    assert told(incident) == [
        "The host was last known to be up at 03:02:10 UTC. Then it went down without a shutdown. db, web ended with it."
    ]


def test_failures_before_the_part_that_is_reported_are_left_out() -> None:
    incident = Incident()
    incident.run()
    incident.exit(1)
    first = len(incident.memory.log) + 1
    incident.start()
    incident.wait(1)
    incident.exit(2)
    assert told(incident, first) == ["web failed at 03:01:11 UTC: its own program ended with exit code 2."]


def test_a_recurring_condition_is_a_new_failure() -> None:
    incident = Incident()
    condition = Condition(kind="upgrade", subject="shop", cause="it has failed", remedy="Repair it.")
    for conditions in ((condition,), (), (condition,)):
        incident.memory.execute(ReportConditions(conditions=conditions))
        incident.wait(10)
    log = MemoryLog(incident.memory.log)
    texts = [failure.text for failure in condition_failures(log, 1, log.head)]
    assert len(texts) == 2
    assert texts[-1] == "It has failed. This has not ended. Repair it."


def test_a_stop_after_an_unrecorded_crash_does_not_hide_the_crash() -> None:
    incident = Incident()
    incident.run()
    incident.stop("reactor:shutdown", shutdown=True)
    incident.exit(3, ago_s=30)
    assert told(incident) == ["web failed at 03:00:40 UTC: its own program ended with exit code 3."]


def test_a_stop_stays_the_cause_if_the_clock_is_set_back_before_the_exit() -> None:
    incident = Incident()
    incident.run()
    incident.stop()
    incident.wait(-30)
    incident.exit(143, signal=15)
    assert told(incident) == []


def test_an_earlier_failure_does_not_say_that_a_stopped_container_is_running() -> None:
    incident = Incident()
    incident.run(policy="always")
    incident.exit(7)
    incident.restarted_by_policy()
    assert told(incident)[0].endswith("it has been running since 03:01:10 UTC.")
    incident.wait(60)
    incident.stop()
    incident.exit(0)
    assert told(incident)[0].endswith("it ran from 03:01:10 UTC until 03:02:10 UTC.")


@pytest.mark.parametrize(("run_s", "is_listed"), [(1, True), (60, False)])
def test_a_restart_loop_with_exit_code_0_is_listed_unless_it_is_a_periodic_job(run_s: int, is_listed: bool) -> None:
    incident = Incident()
    incident.create(policy="always")
    incident.start()
    for _ in range(5):
        incident.wait(run_s)
        incident.exit(0)
        incident.restarted_by_policy()
    loop = (
        "web was in a restart loop from 03:00:11 UTC to 03:00:15 UTC: its program ended with exit code 0 right after "
        "its start, 5 times in a row."
    )
    assert told(incident) == ([loop] if is_listed else [])


@pytest.mark.parametrize("is_unhealthy", [False, True])
def test_the_failing_tasks_of_a_service_do_not_push_other_failures_out(is_unhealthy: bool) -> None:
    incident = Incident()
    incident.run("db")
    incident.exit(1, "db")
    for number in range(60):
        name = f"web.1.task{number}"
        incident.run(name, labels={"com.docker.swarm.task.name": name})
        if is_unhealthy:
            incident.health(name, fails=3)
            incident.stop("reactor:agent", name)
        incident.exit(3, name)
    tasks, database = told(incident)
    assert tasks.startswith("web.1.task59 ")
    assert tasks.endswith("It has failed 50 times since 03:12:10 UTC, and possibly before.")
    assert database.startswith("db failed")


@pytest.mark.parametrize("is_stopped_first", [False, True])
def test_a_restart_loop_stays_listed_after_a_person_has_ended_it(is_stopped_first: bool) -> None:
    incident = Incident()
    incident.run(policy="always")
    incident.exit(3)
    incident.restarted_by_policy()
    incident.exit(3)
    if is_stopped_first:
        incident.stop()
        incident.start()
    else:
        incident.restart()
        incident.started()
    (loop,) = told(incident)
    assert "ended with exit code 3" in loop
    assert "will start it again" not in loop
    incident.wait(5)
    incident.exit(4)
    assert told(incident)[1:] == [loop]


def test_a_crash_shortly_before_a_failure_of_the_host_is_listed_too() -> None:
    incident = Incident()
    incident.run(policy="always")
    incident.exit(3)
    incident.restarted_by_policy()
    incident.wait(60)
    incident.supervisor_dies()
    incident.exit(255, lost=True, signal=None)
    incident.restarted_by_policy()
    host, crash = told(incident)
    assert host.endswith(" UTC. web ended with it.")
    assert "ended with exit code 3" in crash


def test_a_restart_loop_is_listed_with_its_first_failure_if_that_was_different() -> None:
    incident = Incident()
    incident.run(policy="always", memory=64 << 20)
    incident.exit(137, signal=9, oom=True)
    incident.restarted_by_policy()
    incident.exit(1)
    (failure,) = told(incident)
    assert "It began differently: web ran out of memory at 03:01:10 UTC" in failure


def test_the_crash_after_a_long_run_is_listed_although_a_restart_loop_follows() -> None:
    incident = Incident()
    incident.run(policy="always")
    incident.wait(3600)
    incident.exit(139, signal=11)
    for _ in range(3):
        incident.restarted_by_policy()
        incident.exit(1)
    loop, crash = told(incident)
    assert "exit code 1" in loop
    assert "segmentation fault" in crash


def test_a_lack_of_memory_stays_listed_when_the_container_ends_with_the_host() -> None:
    incident = Incident()
    incident.run()
    incident.short_of_memory()
    incident.wait(60)
    incident.supervisor_dies()
    incident.exit(255, lost=True, signal=None)
    assert told(incident)[1:] == ["The kernel killed a process in web for lack of memory at 03:01:10 UTC."]


def test_a_trouble_before_the_reported_part_does_not_hide_a_new_one() -> None:
    incident = Incident()
    incident.run()
    incident.short_of_memory()
    first = len(incident.memory.log) + 1
    incident.health(fails=3)
    (failure,) = told(incident, first)
    assert "unhealthy" in failure


def test_the_history_of_a_periodic_job_without_failures_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    incident = Incident()
    incident.run(policy="always")
    for _ in range(5):
        incident.exit(0)
        incident.restarted_by_policy()
        incident.wait(60)
    monkeypatch.delattr(MemoryLog, "history")
    assert told(incident) == []


def test_a_run_that_reached_its_time_limit_is_listed_although_it_exits_with_0() -> None:
    incident = Incident()
    incident.run()
    now = incident.now
    incident.memory.execute(StopTimedOut(container_id=incident.ids["web"], run=1, at=now, signal=15, deadline=now))
    incident.exit(0)
    (failure,) = told(incident)
    assert "it had reached its time limit" in failure
