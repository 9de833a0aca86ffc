"""`docker why`, and with it what all plugins of the CLI share: metadata, help, completion, contexts."""

import contextlib
import json
import os
import subprocess

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine
from tests.support.servers.registry import tool


@pytest.fixture(autouse=True)
def plugins(engine: Engine) -> None:
    install_cli_plugins(engine)


@pytest.mark.slow
def test_docker_why_explains_an_exit_in_the_users_time_zone(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    engine.cli("run", "--name", "job", "busybox", "sh", "-c", "echo out of cheese; exit 3", check=False)
    monkeypatch.setenv("TZ", "XYZ-3")
    answer = engine.out("why", "job")
    assert "code 3" in answer and "out of cheese" in answer and " XYZ" in answer
    assert "docker why --all job" in answer
    assert json.loads(engine.out("why", "--json", "job"))["failure"] is True
    assert "job" in engine.out("why")


@pytest.mark.slow
def test_docker_why_shows_the_engines_errors(engine: Engine) -> None:
    missing = engine.cli("why", "nothing", check=False)
    assert (missing.returncode, missing.stdout) == (1, "")
    assert missing.stderr.startswith("Error response from daemon: ") and "nothing" in missing.stderr
    assert engine.request("GET", "/why?object=--log=/etc/shadow")[0] == 404
    assert engine.request("GET", "/why?since=never")[0] == 400
    for zone in ("/etc/shadow", "a/../../etc/shadow"):
        assert engine.request("GET", f"/why?tz={zone}")[0] == 400


@pytest.mark.slow
def test_docker_why_uses_the_engine_that_the_cli_has_selected(engine: Engine) -> None:
    engine.cli("context", "create", "why", "--docker", f"host={engine.host}")
    environment = {name: value for name, value in engine.environment.items() if name != "DOCKER_HOST"}

    def docker(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([tool("docker"), *arguments], env=environment, capture_output=True, text=True)

    assert "bridge" in docker("--context", "why", "why", "bridge").stdout
    unreachable = docker("-H", f"unix://{engine.root}/none.sock", "why")
    assert unreachable.returncode == 1
    assert "none.sock" in unreachable.stderr and "Traceback" not in unreachable.stderr


@pytest.mark.slow
def test_the_cli_shows_help_and_completions_for_docker_why(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", os.path.dirname(tool("docker")), prepend=":")
    assert "Explain the state of a container" in engine.out("--help")
    assert engine.out("help", "why") == engine.out("why", "--help")
    assert "usage: docker why" in engine.out("why", "--help")
    engine.cli("create", "--name", "web", "busybox")
    assert engine.out("__complete", "why", "-a", "w").split() == ["web", ":4"]
    assert engine.out("__complete", "why", "--s").split() == ["--since", ":4"]


@pytest.mark.slow
def test_docker_why_says_who_removed_a_volume_with_its_container(engine: Engine) -> None:
    engine.cli("create", "--name", "store", "-v", "/data", "busybox")
    volume = engine.json("/containers/store/json")["Mounts"][0]["Name"]
    engine.cli("rm", "-v", "store")
    verdict = json.loads(engine.out("why", "--json", volume))["verdict"]
    assert "root" in verdict.partition(" removed volume ")[0]
    assert "with the container store" in verdict


@pytest.mark.slow
def test_docker_why_points_to_a_volume_with_the_name_of_a_container(engine: Engine) -> None:
    engine.cli("create", "--name", "ledger", "-v", "ledger:/data", "busybox")
    assert "ask about volume:ledger" in engine.out("why", "ledger")
    assert engine.out("why", "volume:ledger").startswith("Volume ledger exists")
    assert "container_id" in json.loads(engine.replay("at", "now", "inspect", "ledger", "--json").stdout)


@pytest.mark.slow
def test_docker_why_tells_a_stop_after_a_crash_of_the_engine_from_a_shutdown() -> None:
    with contextlib.closing(Engine("--live-restore=false")) as engine:
        engine.start()
        engine.load_busybox()
        engine.cli("run", "-d", "--name", "web", "--stop-timeout", "0", "busybox", "sleep", "1000")
        engine.kill()
        engine.start()
        engine.cli("wait", "web")
        verdict = engine.json("/why?object=web&json=1")["verdict"]
        assert "because it had outlived the previous engine, and live-restore is off." in verdict
