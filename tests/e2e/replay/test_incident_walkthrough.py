"""An incident with real clients and a real engine, explained by `replay why`."""

import json
import os
import platform
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.clients.browser import CHROMIUM, Browser
from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, pytest.mark.core]

SCRIPT = """
trap 'exit 0' TERM
while ping -c 1 -W 1 db >/dev/null 2>&1; do sleep 0.2; touch /up; done
[ -e /up ] || exit 3
while [ ! -e /told ]; do sleep 0.1; done
exit 3
"""
"""Works while its database responds. After it was checked, it exits, and cannot start again."""
NOBODY = 65534
WHEN = r"at \d\d:\d\d:\d\d [A-Z]+"
WHO = r"(root|\S+ \(as root\))"


@pytest.mark.slow
def test_an_incident_is_explained_with_who_and_when(engine: Engine, tmp_path: Path) -> None:
    """One user disconnects a network. The health check fails, and the program exits and restarts in a loop. Another
    user removes it with force."""
    engine.cli("network", "create", "shop")
    engine.cli("run", "-d", "--name", "db", "--network", "shop", "busybox", "sleep", "1000")
    engine.cli(
        "run", "-d", "--name", "web", "--network", "shop", "--restart", "on-failure:3",
        "--health-cmd", "ping -c 1 -W 1 db 2>/dev/null || { echo db is gone; exit 1; }", "--health-interval", "100ms",
        "--health-retries", "2", "busybox", "sh", "-c", SCRIPT,
    )  # fmt: skip
    status = "{{.State.Status}} {{.State.Health.Status}} {{.RestartCount}}"
    engine.wait_for(lambda: engine.out("inspect", "-f", status, "web") == "running healthy 0")
    engine.cli("network", "disconnect", "shop", "web")
    engine.wait_for(lambda: engine.out("inspect", "-f", status, "web") == "running unhealthy 0", timeout_s=60)
    engine.touch_to_exit("web", "/told")
    engine.wait_for(lambda: engine.out("inspect", "-f", status, "web").startswith("exited"), timeout_s=60)
    os.chmod(engine.socket, 0o666)
    engine.root.chmod(0o755)
    as_nobody = ["setpriv", f"--reuid={NOBODY}", "--clear-groups", tool("docker"), "-H", engine.host, "rm", "-f", "web"]
    # A client of another user must be able to read the program and the socket, wherever the checkout is.
    environment = {"PATH": os.environ["PATH"], "HOME": "/nonexistent"}
    done = subprocess.run(as_nobody, env=environment, cwd="/", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

    story = json.loads(engine.replay("why", "web", "--json").stdout)
    assert re.fullmatch(
        rf"web failed {WHEN}: its own program ended with exit code 3\. It was restarted 3 times in .*, each time after "
        rf"exit code 3\. Then its restart policy gave up\. nobody removed it {WHEN}\.",
        story["verdict"],
    ), story["verdict"]
    before = [change["what"] for change in story["before"]]
    assert [change for change in before if change.endswith("disconnected it from network shop")], before
    assert any(change.startswith("its health check failed") for change in before)  # its output is erased with it
    assert len(engine.replay("why", "web").stdout.splitlines()) <= 14

    assert "web failed at " in engine.replay("why").stdout, "who does not know what to ask about learns it"

    page = tmp_path / "incident.html"
    assert engine.replay("report", "-o", str(page)).returncode == 0
    removed = json.loads(engine.replay("log", "--json", "--name", "container.remove_requested").stdout.splitlines()[-1])
    if CHROMIUM is not None:
        with Browser(tmp_path / "profile") as browser:
            browser.open(f"file://{page}#@{removed['position']}")
            text = browser.text("#event")
            assert "web asked to be removed by force" in text
            assert "uid 65534 (nobody)" in text
            browser.click("#tabs [href='#/failures']")
            assert "Then its restart policy gave up." in browser.text("#failures")
            assert browser.text("#host") == platform.node()
    engine.cli("rm", "-f", "db")
    engine.cli("network", "rm", "shop")


def test_the_last_output_is_part_of_the_answer(engine: Engine) -> None:
    script = "echo starting; echo no configuration >&2; exit 2"
    engine.cli("run", "-d", "--name", "it", "busybox", "sh", "-c", script)
    engine.cli("wait", "it")
    explanation = json.loads(engine.replay("why", "it", "--json").stdout)
    assert sorted(explanation["output"]) == ["no configuration", "starting"]
    engine.cli("rm", "it")


def test_a_changed_ip_address_is_mentioned(engine: Engine) -> None:
    engine.cli("network", "create", "--subnet", "10.98.0.0/24", "shop")
    engine.cli("run", "-d", "--name", "it", "--network", "shop", "busybox", "sleep", "1000")
    engine.cli("kill", "it")
    engine.cli("run", "-d", "--name", "other", "--network", "shop", "--ip", "10.98.0.2", "busybox", "sleep", "1000")
    engine.cli("start", "it")
    before = [change["what"] for change in json.loads(engine.replay("why", "it", "--json").stdout)["before"]]
    assert "its address on network shop became 10.98.0.3; it was 10.98.0.2" in before


@pytest.mark.slow
def test_a_crash_of_the_engine_is_mentioned(engine: Engine) -> None:
    """One container continues without an engine. Another is lost when the supervisor dies, too."""
    engine.cli("run", "-d", "--name", "lasting", "busybox", "sleep", "1000")
    engine.kill()
    engine.start()
    started = json.loads(engine.replay("log", "--json", "--name", "daemon.started").stdout.splitlines()[-1])["data"]
    assert (started["crashed"], started.get("rebooted", False)) == (True, False)
    assert started["version"]
    assert started["boot_id"] == Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    assert "recovery: 1 container adopted, 0 lost" in engine.log.read_text()
    assert "lasting has been running since" in engine.replay("why", "lasting").stdout
    engine.kill()
    engine.end_supervisor()
    engine.start()
    assert "recovery: 0 containers adopted, 1 lost" in engine.log.read_text()
    output = engine.replay("why", "lasting").stdout
    assert re.match(rf"lasting ended {WHEN} because the engine's supervisor process had died\.", output), output
    engine.stop()
    assert json.loads(engine.replay("log", "--json", "-n", "1").stdout)["name"] == "daemon.stopped"
    engine.start()


@pytest.mark.slow
def test_the_default_log_is_that_of_the_running_engine(engine: Engine) -> None:
    command = [sys.executable, "-m", "replay", "log", "-n", "1", "--json"]
    output = subprocess.run(command, env=engine.environment, capture_output=True, text=True, check=True).stdout
    assert output in engine.replay("log", "-n", "1000", "--json").stdout.splitlines(keepends=True)  # It may have grown.


@pytest.mark.slow
def test_a_renamed_container_is_found_by_its_old_name(engine: Engine) -> None:
    engine.cli("create", "--name", "old", "busybox")
    engine.cli("rename", "old", "new")
    assert "new, before that old" in engine.replay("why", "old").stdout
    engine.cli("network", "create", "shop")
    engine.cli("run", "-d", "--name", "web", "--network", "shop", "busybox", "sleep", "1000")
    engine.cli("network", "disconnect", "shop", "web")
    output = engine.replay("why", "shop").stdout
    assert "No container is on it." in output
    assert "root disconnected web" in output


def test_the_output_of_an_earlier_run_is_not_shown_as_the_last(engine: Engine) -> None:
    script = "test -e /ran && exit 9; touch /ran; echo first run"
    engine.cli("run", "--name=silent", "busybox", "sh", "-c", script)
    assert engine.cli("start", "--attach", "silent", check=False).returncode == 9
    assert "last output" not in engine.replay("why", "silent").stdout


def test_the_state_at_a_moment_without_an_engine_comes_with_a_note(engine: Engine) -> None:
    engine.stop()
    moment = datetime.now(UTC).isoformat()
    engine.start()
    assert "containers that ended in between" in engine.replay("at", moment, "ps").stderr
    assert "in between" not in engine.replay("at", "now", "ps").stderr
