"""Stopping, killing, pausing, restarting, renaming, updating, waiting for and removing containers."""

import json
import subprocess
import time

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
OBEDIENT = "trap 'echo got TERM; exit 6' TERM; trap 'echo got HUP' HUP; echo ready; while :; do sleep 0.05; done"
STUBBORN = "trap '' TERM; echo ready; while :; do sleep 0.05; done"


def run_until_ready(engine: Engine, name: str, script: str, *options: str) -> None:
    engine.cli("run", "-d", "--name", name, *options, "busybox", "sh", "-c", script)
    engine.wait_for(lambda: "ready" in engine.out("logs", name))


def state(engine: Engine, name: str) -> dict[str, object]:
    state = engine.json(f"/containers/{name}/json")["State"]
    assert isinstance(state, dict)
    return state


def test_stop_sends_sigterm_and_waits(engine: Engine) -> None:
    """The process handles the signal, and its own exit code is recorded."""
    run_until_ready(engine, "polite", OBEDIENT, "--stop-timeout=3600")
    assert engine.out("stop", "polite", timeout_s=DEADLINE_S) == "polite"
    assert state(engine, "polite")["ExitCode"] == 6
    assert "got TERM" in engine.out("logs", "polite")
    assert engine.request("POST", "/containers/polite/stop")[0] == 304


def test_stop_kills_after_its_timeout(engine: Engine) -> None:
    """Not earlier, and not after the container's own timeout."""
    run_until_ready(engine, "deaf", STUBBORN, "--stop-timeout=3600")
    started_at = time.monotonic()
    engine.cli("stop", "-t", "1", "deaf", timeout_s=DEADLINE_S)
    assert time.monotonic() - started_at >= 1.0
    assert state(engine, "deaf")["ExitCode"] == 137
    assert state(engine, "deaf")["OOMKilled"] is False


def test_stop_uses_the_containers_own_signal_and_timeout(engine: Engine) -> None:
    """They are set by --stop-signal and --stop-timeout."""
    run_until_ready(engine, "own", OBEDIENT, "--stop-signal", "HUP", "--stop-timeout", "1")
    engine.cli("stop", "own")
    assert "got HUP" in engine.out("logs", "own")
    assert state(engine, "own")["ExitCode"] == 137


def test_kill_sends_any_signal(engine: Engine) -> None:
    """By name and by number; the process may continue."""
    run_until_ready(engine, "target", OBEDIENT)
    engine.cli("kill", "-s", "HUP", "target")
    engine.wait_for(lambda: engine.out("logs", "target").count("got HUP") == 1)
    engine.cli("kill", "-s", "1", "target")
    engine.wait_for(lambda: engine.out("logs", "target").count("got HUP") == 2)
    assert "invalid signal: NOSUCH" in engine.cli("kill", "-s", "NOSUCH", "target", check=False).stderr
    engine.cli("kill", "target")
    assert state(engine, "target")["ExitCode"] == 137
    refused = engine.cli("kill", "target", check=False).stderr
    assert "is not running" in refused


def test_restart_starts_the_same_container_with_a_new_process(engine: Engine) -> None:
    """The same id, a new process, both outputs in the log; RestartCount does not change."""
    run_until_ready(engine, "again", OBEDIENT)
    before = state(engine, "again")
    engine.cli("restart", "-t", "1", "again")
    after = state(engine, "again")
    assert after["Running"] is True
    assert after["Pid"] != before["Pid"]
    engine.wait_for(lambda: engine.out("logs", "again").count("ready") == 2)
    assert engine.json("/containers/again/json")["RestartCount"] == 0


def test_a_container_with_rm_survives_a_restart(engine: Engine) -> None:
    """AutoRemove applies only to a final exit."""
    run_until_ready(engine, "brief", OBEDIENT, "--rm")
    engine.cli("restart", "-t", "1", "brief")
    assert state(engine, "brief")["Running"] is True
    engine.cli("stop", "-t", "1", "brief")
    engine.wait_for(lambda: not engine.out("ps", "-aq"))


def test_pause_freezes_and_unpause_thaws(engine: Engine) -> None:
    """A frozen process makes no progress."""
    run_until_ready(engine, "cold", "echo ready; while :; do echo tick; sleep 0.02; done")
    engine.cli("pause", "cold")
    assert "(Paused)" in engine.out("ps", "--format", "{{.Status}}")
    assert state(engine, "cold")["Status"] == "paused"
    ticks = engine.out("logs", "cold").count("tick")
    busy = engine.out("run", "--rm", "busybox", "sh", "-c", "sleep 0.2; echo other")
    assert busy == "other"
    assert engine.out("logs", "cold").count("tick") <= ticks + 1, "one line may have been under way"
    assert "is already paused" in engine.cli("pause", "cold", check=False).stderr
    engine.cli("unpause", "cold")
    engine.wait_for(lambda: engine.out("logs", "cold").count("tick") > ticks + 1)
    status, body = engine.request("POST", "/containers/cold/unpause")
    assert (status, b"is not paused" in body) == (500, True)


def test_a_paused_container_can_be_stopped_and_removed(engine: Engine) -> None:
    run_until_ready(engine, "cold", OBEDIENT)
    engine.cli("pause", "cold")
    assert "cold" in engine.out("stop", "-t", "1", "cold")
    assert state(engine, "cold")["Running"] is False
    run_until_ready(engine, "colder", OBEDIENT)
    engine.cli("pause", "colder")
    assert engine.request("DELETE", "/containers/colder")[0] == 409
    engine.cli("rm", "-f", "colder")


def test_wait_shows_the_exit_code_of_each(engine: Engine) -> None:
    """For a running and for a stopped container."""
    engine.cli("run", "--name", "past", "busybox", "sh", "-c", "exit 4", check=False)
    run_until_ready(engine, "present", OBEDIENT)
    waiting = subprocess.Popen(
        [tool("docker"), "wait", "past", "present"], env=engine.environment, stdout=subprocess.PIPE, text=True
    )
    engine.cli("kill", "-s", "TERM", "present")
    assert waiting.communicate(timeout=DEADLINE_S)[0].split() == ["4", "6"]
    assert engine.request("POST", "/containers/past/wait?condition=never")[0] == 400


def test_on_failure_restarts_up_to_its_maximum_count(engine: Engine) -> None:
    """Three times, then it stays stopped with its last exit code."""
    engine.cli("run", "-d", "--restart", "on-failure:3", "--name", "weak", "busybox", "sh", "-c", "echo try; exit 5")
    actual = engine.wait_for(
        lambda: (
            (inspected := engine.json("/containers/weak/json"))["RestartCount"] == 3
            and inspected["State"]["Status"] == "exited"
            and inspected
        )
    )
    assert actual["State"]["ExitCode"] == 5
    assert engine.out("logs", "weak").split() == ["try"] * 4


def test_always_restarts_until_it_is_stopped_by_hand(engine: Engine) -> None:
    """Also after exit code 0; a manual stop ends it."""
    engine.cli("run", "-d", "--restart", "always", "--name", "ever", "busybox", "true")
    engine.wait_for(lambda: engine.json("/containers/ever/json")["RestartCount"] >= 2)
    engine.cli("stop", "ever")
    engine.wait_for(lambda: state(engine, "ever")["Status"] == "exited")
    count = engine.json("/containers/ever/json")["RestartCount"]
    engine.cli("run", "--rm", "busybox", "sleep", "0.5")
    assert state(engine, "ever")["Status"] == "exited"
    assert engine.json("/containers/ever/json")["RestartCount"] == count


def test_a_container_out_of_memory_is_killed_and_reported(engine: Engine) -> None:
    """OOMKilled, 137, and the event."""
    eat = "a=$(head -c 200000000 /dev/zero | tr '\\0' x); echo survived"
    engine.cli("run", "--name", "eater", "-m", "16m", "--memory-swap", "16m", "busybox", "sh", "-c", eat, check=False)
    ended = state(engine, "eater")
    assert (ended["OOMKilled"], ended["ExitCode"]) == (True, 137)
    actions = engine.out(
        "events", "--since", "1", "--until", str(time.time()), "--filter", "container=eater", "--format", "{{.Action}}"
    )
    assert "oom" in actions.split()


def test_rename_moves_the_name(engine: Engine) -> None:
    """The old name can be used again."""
    engine.cli("run", "-d", "--name", "old", "busybox", "sleep", "1000")
    engine.cli("rename", "old", "new")
    assert engine.out("ps", "--format", "{{.Names}}") == "new"
    engine.cli("run", "-d", "--name", "old", "busybox", "sleep", "1000")
    assert "is already in use" in engine.cli("rename", "old", "new", check=False).stderr
    assert engine.request("POST", "/containers/new/rename?name=new")[0] == 400


def test_update_changes_limits_of_a_running_container(engine: Engine) -> None:
    """In the kernel and in inspect."""
    engine.cli("run", "-d", "--name", "grown", "-m", "64m", "busybox", "sleep", "1000")
    engine.cli("update", "-m", "128m", "--memory-swap", "256m", "--cpus", "0.25", "--pids-limit", "77", "grown")
    host = engine.json("/containers/grown/json")["HostConfig"]
    assert (host["Memory"], host["NanoCpus"], host["PidsLimit"]) == (128 << 20, 250_000_000, 77)
    limit = "cat /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || cat /sys/fs/cgroup/memory.max"
    assert engine.out("exec", "grown", "sh", "-c", limit) == str(128 << 20)
    engine.cli("update", "--restart", "always", "grown")
    assert engine.json("/containers/grown/json")["HostConfig"]["RestartPolicy"]["Name"] == "always"


def test_rm_refuses_a_running_container_unless_forced(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "busy", "busybox", "sleep", "1000")
    refused = engine.cli("rm", "busy", check=False)
    assert "stop the container before removing or force remove" in refused.stderr
    assert engine.out("rm", "-f", "busy") == "busy"
    assert engine.request("DELETE", "/containers/busy")[0] == 404


def test_container_prune_takes_the_stopped_ones_only(engine: Engine) -> None:
    """And respects label filters."""
    engine.cli("run", "-d", "--name", "busy", "busybox", "sleep", "1000")
    engine.cli("run", "--name", "over", "busybox", "true")
    engine.cli("run", "--name", "kept", "--label", "keep=yes", "busybox", "true")
    output = engine.out("container", "prune", "-f", "--filter", "label!=keep")
    assert "Total reclaimed space" in output
    assert sorted(engine.out("ps", "-a", "--format", "{{.Names}}").split()) == ["busy", "kept"]


def test_ps_shows_states_and_filters(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "up", "--label", "tier=web", "busybox", "sleep", "1000")
    engine.cli("run", "--name", "down", "busybox", "sh", "-c", "exit 3", check=False)
    engine.cli("create", "--name", "new", "busybox", "true")
    rows = dict(row.split("|") for row in engine.out("ps", "-a", "--format", "{{.Names}}|{{.Status}}").splitlines())
    assert rows["up"].startswith("Up ")
    assert rows["down"].startswith("Exited (3) ")
    assert rows["new"] == "Created"

    def names(*filters: str) -> list[str]:
        flags = [word for condition in filters for word in ("--filter", condition)]
        return engine.out("ps", "-a", "--format", "{{.Names}}", *flags).split()

    assert names("status=exited") == ["down"]
    assert names("exited=3") == ["down"]
    assert names("label=tier=web") == ["up"]
    assert names("ancestor=busybox", "name=ne") == ["new"]
    assert engine.out("ps", "-aq", "-n", "1") == engine.out("ps", "-q", "-a", "--filter", "name=new")
    assert "invalid filter" in engine.cli("ps", "--filter", "nosuch=1", check=False).stderr


def test_inspect_shows_every_option(engine: Engine) -> None:
    """`--format` works with the result."""
    engine.cli("run", "--name", "seen", "-e", "A=b", "-w", "/tmp", "busybox", "true")
    inspected = json.loads(engine.out("inspect", "seen"))[0]
    assert inspected["Name"] == "/seen"
    assert inspected["Path"] == "true"
    assert inspected["Config"]["WorkingDir"] == "/tmp"
    assert "A=b" in inspected["Config"]["Env"]
    assert inspected["State"]["FinishedAt"] >= inspected["State"]["StartedAt"] > inspected["Created"]
    assert inspected["GraphDriver"]["Name"] == "overlay2"
    assert engine.out("inspect", "-f", "{{json .Config.Cmd}}", "seen") == '["true"]'
    assert int(engine.out("inspect", "-s", "-f", "{{.SizeRootFs}}", "seen")) > 1_000_000
    unknown = engine.cli("inspect", "nothing-like-it", check=False)
    assert "no such object: nothing-like-it" in unknown.stderr.lower()  # The CLI has used lower case since version 29.


@pytest.mark.parametrize(
    ("options", "code"),
    [(("--entrypoint", "/etc"), 126), (("--network", "nosuch"), 125)],
)
def test_a_failed_start_removes_a_container_with_rm(engine: Engine, options: tuple[str, ...], code: int) -> None:
    """With `--rm`, the container is removed when the client gets the error, and there is no second error."""
    failed = engine.cli("run", "--rm", *options, "busybox", check=False)
    assert failed.returncode == code
    assert "error waiting for container" not in failed.stderr
    assert engine.json("/containers/json?all=1") == []
