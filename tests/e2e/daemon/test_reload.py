"""Signals to a running engine: SIGHUP reloads daemon.json, SIGUSR1 writes the stacks of all tasks."""

import json
import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.engine import ROOT, Engine, run_ishmaeld, running_engine

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write(tmp_path_factory.mktemp("etc") / "daemon.json", {"labels": ["rack=1"]})


@pytest.fixture(scope="module")
def module_engine(file: Path) -> Iterator[Engine]:
    with running_engine("--config-file", str(file), "--max-concurrent-uploads", "2") as engine:
        yield engine


def write(file: Path, keys: dict[str, Any]) -> Path:
    file.write_text(json.dumps(keys))
    return file


def hang_up(engine: Engine, number: int = signal.SIGHUP) -> None:
    assert engine.process is not None
    os.kill(engine.process.pid, number)


def told(engine: Engine, since: float) -> list[dict[str, Any]]:
    lines = engine.out(
        "events", "--since", f"{since:.9f}", "--until", f"{time.time():.9f}", "--filter", "type=daemon",
        "--format", "{{json .}}",
    )  # fmt: skip
    return [json.loads(line) for line in lines.splitlines()]


@pytest.mark.slow
def test_a_reload_takes_effect_and_is_reported(engine: Engine, file: Path) -> None:
    """`docker info` shows the new values, and so does the event daemon/reload. Removed keys get their defaults,
    flags stay, and the log names options that need a restart."""
    since = time.time()
    assert engine.json("/info")["Labels"] == ["rack=1"]
    write(
        file,
        {
            "labels": ["rack=2", "row=b"],
            "debug": True,
            "live-restore": False,
            "registry-mirrors": ["https://mirror.example"],
            "insecure-registries": ["10.0.0.0/8", "old.example:5000"],
            "max-concurrent-downloads": 7,
            "shutdown-timeout": 4,
            "features": {"buildkit": False},
            "runtimes": {"other": {"path": "/usr/bin/other"}},
            "default-runtime": "other",
            "default-shm-size": "1M",
            "icc": False,
        },
    )
    hang_up(engine)
    engine.wait_for(lambda: told(engine, since))
    info = engine.json("/info")
    assert info["Labels"] == ["rack=2", "row=b"]
    assert (info["Debug"], info["LiveRestoreEnabled"], info["DefaultRuntime"]) == (True, False, "other")
    assert info["RegistryConfig"]["Mirrors"] == ["https://mirror.example/"]
    assert "10.0.0.0/8" in info["RegistryConfig"]["InsecureRegistryCIDRs"]
    assert info["Runtimes"]["other"]["path"] == "/usr/bin/other"
    with engine.answering("GET", "/_ping") as answer:
        assert answer.headers["Builder-Version"] == "1"
    [message] = told(engine, since)
    assert (message["Type"], message["Action"], message["Actor"]["ID"]) == ("daemon", "reload", info["ID"])
    attributes = message["Actor"]["Attributes"]
    assert attributes["name"] == info["Name"]
    assert (attributes["labels"], attributes["debug"]) == ('["rack=2","row=b"]', "true")
    assert (attributes["max-concurrent-downloads"], attributes["max-concurrent-uploads"]) == ("7", "2")
    assert (attributes["shutdown-timeout"], attributes["live-restore"]) == ("4", "false")
    assert (attributes["runtimes"], attributes["default-runtime"]) == ("other:/usr/bin/other", "other")
    container_id = engine.out("create", "--runtime", "other", "busybox")
    assert engine.json(f"/containers/{container_id}/json")["HostConfig"]["ShmSize"] == 1 << 20
    assert "restart of the engine: icc" in engine.log.read_text()
    write(file, {})
    hang_up(engine)
    engine.wait_for(lambda: engine.json("/info")["Labels"] == [])
    info = engine.json("/info")
    assert (info["Debug"], info["LiveRestoreEnabled"], info["DefaultRuntime"]) == (False, True, "runc")
    assert engine.cli("create", "--runtime", "other", "busybox", check=False).returncode != 0
    assert "unknown or invalid runtime name: other" in engine.cli("start", container_id, check=False).stderr


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "unable to configure the daemon with file"),
        ('{"labels": ["rack=1", "rack=2"]}', "conflict labels"),
        ('{"no-such-key": 1}', "no-such-key"),
        ('{"labels": ["x=y"], "default-runtime": "gone"}', "specified default runtime 'gone' does not exist"),
        ('{"max-concurrent-uploads": 3}', "max-concurrent-uploads"),
    ],
)
def test_an_invalid_configuration_file_changes_nothing(engine: Engine, file: Path, text: str, message: str) -> None:
    """The engine logs the error, there is no event, and the engine continues."""
    since, seen = time.time(), len(engine.log.read_text())
    before = engine.json("/info")["Labels"]
    file.write_text(text)
    hang_up(engine)
    engine.wait_for(lambda: "is not reloaded" in engine.log.read_text()[seen:])
    assert message in engine.log.read_text()[seen:]
    assert engine.json("/info")["Labels"] == before
    assert told(engine, since) == []


def test_sigusr1_dumps_the_stacks_of_all_tasks(engine: Engine) -> None:
    """In a file below the exec root that only root can read, whose name is logged; it contains no values."""
    engine.cli("run", "-d", "--name", "quiet", "-e", "PASSWORD=quiet44", "busybox", "sleep", "1000")
    seen = len(engine.log.read_text())
    hang_up(engine, signal.SIGUSR1)
    match = engine.wait_for(lambda: re.search(r"written to (\S+\.log)", engine.log.read_text()[seen:]))
    file = Path(match[1])
    assert file.parent == engine.exec_root
    assert file.stat().st_mode & 0o777 == 0o600
    text = file.read_text()
    assert "task sampling" in text
    assert "in ContainerReactor.run" in text
    assert "Current thread" in text
    assert "quiet44" not in text


@pytest.mark.parametrize(
    ("text", "exit_code", "said"),
    [
        ('{"labels": ["rack=7"', 1, "the configuration is not reloaded"),
        ('{"lables": ["rack=7"]}', 1, "lables"),
        ('{"labels": ["rack=7"], "mtu": 1400}', 0, "need a restart of the engine: mtu"),
    ],
)
def test_the_reload_of_the_units_ends_with_its_outcome(
    engine: Engine, file: Path, text: str, exit_code: int, said: str
) -> None:
    for unit in ("ishmael", "ishmael-user"):
        assert "ExecReload=@PREFIX@/bin/ishmaeld reload $MAINPID\n" in (ROOT / f"deploy/{unit}.service").read_text()
    file.write_text(text)
    done = run_ishmaeld("reload", str(engine.process.pid))
    assert (done.returncode, said in done.stdout + done.stderr) == (exit_code, True), done
    assert ("rack=7" in engine.json("/info")["Labels"]) == (exit_code == 0)


def test_a_process_that_is_no_engine_gets_no_signal() -> None:
    refused = run_ishmaeld("reload", str(os.getpid()))
    assert (refused.returncode, "is not an engine" in refused.stderr) == (1, True)
