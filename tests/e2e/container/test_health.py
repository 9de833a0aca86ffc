"""Health checks through the real CLI."""

import json
import os
import time
from typing import Any

import pytest

from engine.reactors.container.health import KILL_WAIT_S
from tests.support.engine import Engine

pytestmark = pytest.mark.root


def health(engine: Engine, name: str) -> Any:
    return json.loads(engine.out("inspect", "-f", "{{json .State.Health}}", name))


@pytest.mark.slow
def test_a_container_turns_unhealthy_and_then_healthy(engine: Engine) -> None:
    """Status, streak, and the last results with their output; also in `ps` and `events`."""
    engine.cli(
        "run", "-d", "--name", "probed", "--health-cmd", "echo looked; test -f /ok", "--health-interval", "100ms",
        "--health-retries", "2", "busybox", "sleep", "1000",
    )  # fmt: skip
    engine.wait_for(lambda: health(engine, "probed")["Status"] == "unhealthy")
    assert "(unhealthy)" in engine.out("ps", "--format", "{{.Status}}", "--filter", "name=probed")
    engine.cli("exec", "probed", "touch", "/ok")
    engine.wait_for(lambda: health(engine, "probed")["Status"] == "healthy")
    seen = health(engine, "probed")
    assert seen["FailingStreak"] == 0
    assert seen["Log"][-1]["ExitCode"] == 0
    assert seen["Log"][-1]["Output"] == "looked\n"
    assert len(seen["Log"]) <= 5
    # With the raw API, because the CLI rounds `--until` down to whole seconds.
    lines = engine.request("GET", f"/events?since=0&until={time.time()}")[1].splitlines()
    actions = [json.loads(line)["Action"] for line in lines]
    assert [action for action in actions if action.startswith("health_status")] == [
        "health_status: unhealthy",
        "health_status: healthy",
    ]
    engine.cli("rm", "-f", "probed")


def test_the_results_of_probes_outlast_a_restart_of_the_container(engine: Engine) -> None:
    """After autoheal has restarted a container, they are what says why."""
    probe = ("--health-cmd=test -e /dev/first || exec sleep 1000; echo refused; false", "--health-interval=100ms")
    script = "test -e /ran || touch /ran /dev/first; exec sleep 1000"
    engine.cli("run", "-d", "--name=healed", *probe, "--health-retries=1", "busybox", "sh", "-c", script)
    engine.wait_for(lambda: health(engine, "healed")["Status"] == "unhealthy")
    engine.cli("restart", "-t", "0", "healed")
    seen = health(engine, "healed")
    assert (seen["Status"], seen["FailingStreak"]) == ("starting", 0)
    # As in dockerd, a probe that was running when the container was killed may have added its own failure.
    assert "refused\n" in [result["Output"] for result in seen["Log"]]
    engine.cli("rm", "-f", "healed")


def test_a_probe_that_hangs_is_ended_and_counts_as_a_failure(engine: Engine) -> None:
    """A timeout is exit code -1."""
    engine.cli(
        "run", "-d", "--name", "hanging", "--health-cmd", "sleep 100", "--health-interval", "100ms",
        "--health-timeout", "200ms", "--health-retries", "1", "busybox", "sleep", "1000",
    )  # fmt: skip
    engine.wait_for(lambda: health(engine, "hanging")["Status"] == "unhealthy")
    assert health(engine, "hanging")["Log"][0]["ExitCode"] == -1
    assert "exceeded timeout" in health(engine, "hanging")["Log"][0]["Output"]
    engine.cli("rm", "-f", "hanging")


def test_a_timeout_that_is_shorter_than_the_start_of_a_probe_ends_the_probe(engine: Engine) -> None:
    """A probe cannot be killed before it has started, so the timeout begins then."""
    engine.cli(
        "run", "-d", "--name", "hasty", "--health-cmd", "sleep 77", "--health-interval", "100ms",
        "--health-timeout", "1ms", "busybox", "sleep", "1000",
    )  # fmt: skip
    engine.wait_for(lambda: health(engine, "hasty")["Status"] == "unhealthy", timeout_s=KILL_WAIT_S)
    assert engine.out("top", "hasty").count("sleep 77") <= 1
    engine.cli("rm", "-f", "hasty")


def test_health_survives_a_restart_of_the_engine(engine: Engine) -> None:
    engine.cli(
        "run", "-d", "--name", "kept", "--health-cmd", "true", "--health-interval", "100ms", "busybox", "sleep", "1000"
    )
    engine.wait_for(lambda: health(engine, "kept")["Status"] == "healthy")
    engine.kill()
    engine.start()
    assert health(engine, "kept")["Status"] == "healthy"
    engine.cli("rm", "-f", "kept")


@pytest.mark.slow
def test_a_probe_that_fails_each_millisecond_does_not_fill_the_log(engine: Engine) -> None:
    check = ("--health-cmd", "false", "--health-interval", "1ms", "--health-retries", "40")
    container_id = engine.out("run", "-d", "--name", "hasty", *check, "busybox", "sleep", "1000")
    engine.wait_for(lambda: health(engine, "hasty")["Status"] == "unhealthy", timeout_s=60)
    engine.wait_for(lambda: health(engine, "hasty")["FailingStreak"] > 45)
    engine.cli("pause", "hasty")
    engine.restart()
    assert health(engine, "hasty")["FailingStreak"] > 45
    engine.cli("rm", "-f", "hasty")
    events = engine.replay("export").stdout.splitlines()
    assert 0 < sum("container.health_reported" in event and container_id in event for event in events) < 25


def test_passing_probes_leave_the_journal_of_exits_alone(engine: Engine) -> None:
    """It is in the data root, whose disk may sleep. The exit of an exec still goes there."""
    engine.cli("run", "-d", "--name=probed", "--health-cmd=true", "--health-interval=10ms", "busybox", "sleep", "1000")
    journal = engine.data_root / "supervisor/exits"
    engine.wait_for(lambda: health(engine, "probed")["Status"] == "healthy" and not any(journal.iterdir()))
    os.utime(journal, ns=(0, 0))
    last_start = health(engine, "probed")["Log"][-1]["Start"]
    engine.wait_for(lambda: last_start not in [result["Start"] for result in health(engine, "probed")["Log"]])
    assert journal.stat().st_mtime_ns == 0
    engine.cli("exec", "probed", "true")
    engine.wait_for(lambda: journal.stat().st_mtime_ns)
