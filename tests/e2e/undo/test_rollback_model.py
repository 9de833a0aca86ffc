"""Rollback against its reference model, with the real Compose. `ISHMAEL_SAMPLES` is the number of histories."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.e2e.conftest import clear
from tests.e2e.undo.conftest import ANY_DISK, undo_flag
from tests.sampling import only_in_trial, sample_size
from tests.support.clients import compose
from tests.support.engine import Engine, running_engine
from tests.support.rollback.machine import DAMAGED, ComposeFile, Histories

pytestmark = [pytest.mark.root, pytest.mark.slow]
BOTH_SOURCES = pytest.mark.parametrize("has_folder", [False, True], ids=["volume", "folder"])
NEVER_OBSERVED = "--deployment-observation=86400"


def rendered(file: ComposeFile, source: str, flags: Path) -> str:
    common = {"image": "busybox", "command": "sleep 1000", "stop_signal": "SIGKILL", "volumes": [f"{source}:/data"]}
    migrated = {**common, "depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    version = {"environment": [f"VERSION={file.version}"]}
    damage = f"mkdir /ran && echo {DAMAGED} > /data/number; " if file.damages else ""
    migration = ["sh", "-c", f"{damage}exit {file.fault == 'failed migration':d}"]
    application = "false" if file.fault == "crash" else "sleep 1000"
    services = {
        "db": {**common, "labels": {"ishmael.snapshot": "/data"}},
        "migrate": {**common, **version, "command": migration, "depends_on": ["db"]},
        "app": {**migrated, **version, "command": application, "restart": "on-failure:3"},
        **({file.worker: {**migrated, "scale": file.workers}} if file.workers else {}),
    }
    if file.has_bystanders:
        watch = ["sh", "-c", "until [ -e /flags/broken ]; do sleep 0.2; done; exit 1"]
        services["sidecar"] = {**common, "command": watch, "volumes": [f"{flags}:/flags:ro"]}
        services["helper"] = {**common, "command": "true", "volumes": [], "restart": "always"}
    return json.dumps({"services": services, "volumes": {"data": {}}})


class RealHost:
    def __init__(self, engine: Engine, folder: Path, *, has_folder: bool) -> None:
        self.has_folder = has_folder
        self._engine = engine
        self._project = compose.Project(engine, folder)
        self._source = tempfile.mkdtemp(dir=folder) if has_folder else "data"
        self._data = Path(self._source if has_folder else engine.data_root / "volumes/shop_data/_data", "number")
        self._broken = Path(tempfile.mkdtemp(dir=folder), "broken")

    def close(self) -> None:
        clear(self._engine)

    def up(self, file: ComposeFile, *, recreate: bool, start: bool) -> None:
        options = ["-d" if start else "--no-start", "--remove-orphans", *["--force-recreate"] * recreate]
        done = self._project.write(compose=rendered(file, self._source, self._broken.parent)).run("up", *options)
        assert bool(done.returncode) == (start and file.fault == "failed migration"), done.stderr
        self._engine.wait_for(self._is_at_rest)

    def _is_at_rest(self) -> bool:
        lasting = {"/shop-helper-1", *["/shop-sidecar-1"] * (not self._broken.exists())}
        rows = (row for row in self.containers() if row["Command"] != "sleep 1000" and row["Names"][0] not in lasting)
        return all(row["State"] in ("created", "exited") for row in rows)

    def set_sidecar(self, *, is_broken: bool) -> None:
        self._broken.touch() if is_broken else self._broken.unlink()
        self._engine.wait_for(self._is_at_rest)

    def set_folder(self, *, is_exchanged: bool) -> None:
        folder, aside = Path(self._source), Path(f"{self._source}-moved")
        if is_exchanged:
            folder.rename(aside)
            folder.mkdir()
        else:
            folder.rmdir()
            aside.rename(folder)

    def down(self, *, volumes: bool) -> None:
        # Without the file, Compose 2 reads the services from labels, and fails if a prune has removed a dependency.
        self._project("-f", str(self._project.folder / "compose.yaml"), "down", "--remove-orphans", *["-v"] * volumes)

    def request(self, method: str, path: str) -> tuple[int, Any]:
        status, body = self._engine.request(method, path)
        return status, json.loads(body)

    def containers(self) -> list[dict[str, Any]]:
        return self._engine.json("/containers/json?all=1")

    def read(self) -> int | None:
        if not self.has_folder and self._engine.request("GET", "/volumes/shop_data")[0] == 404:
            return None
        return int(self._data.read_text()) if self._data.exists() else 0

    def write(self, data: int) -> None:
        self._data.write_text(str(data))

    def let_observation_pass(self, verdicts: dict[int, str]) -> None:
        for flag in ("--deployment-observation=0", NEVER_OBSERVED):
            self._engine.kill()
            self._engine.flags = (*self._engine.flags[:-1], flag)
            self._engine.start()
            self.expect(verdicts)

    def expect(self, verdicts: dict[int, str]) -> None:
        def listed() -> dict[int, str]:
            return {row["Number"]: row["Verdict"] for row in self._engine.json("/deployments/shop")}

        try:
            self._engine.wait_for(lambda: listed() == verdicts)
        finally:
            assert listed() == verdicts


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine(undo_flag(tmp_path_factory.mktemp("etc"), {**ANY_DISK}), NEVER_OBSERVED) as engine:
        compose.install_plugin(engine)
        yield engine


@BOTH_SOURCES
def test_a_failed_update_that_is_retried_is_rolled_back_with_its_data(
    engine: Engine, tmp_path: Path, has_folder: bool
) -> None:
    history = Histories(RealHost(engine, tmp_path, has_folder=has_folder))
    history.install(is_observed=False)
    orders = history.host.read()
    history.update("failed migration")
    history.retry("down and up", 1)
    history.update("failed migration")
    history.roll_back(with_data=True)
    history.engine_agrees_with_the_model()
    assert history.host.read() == orders


@only_in_trial("applications")
@BOTH_SOURCES
def test_the_engine_agrees_with_the_reference_model(engine: Engine, tmp_path: Path, has_folder: bool) -> None:
    limits = settings(
        max_examples=sample_size(50),
        stateful_step_count=8,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(lambda: Histories(RealHost(engine, tmp_path, has_folder=has_folder)), settings=limits)
