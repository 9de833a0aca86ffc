"""An engine with the plugins of the CLI, which keeps what is removed however full this machine's disk is."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine, running_engine
from tests.support.rollback.site import Deploy, Services, Site
from tests.support.servers.stepping_engine import OFFSET_VARIABLE

ANY_DISK = {"min-free": "0%", "min-free-for-images": "0%"}


def undo_flag(folder: Path, settings: dict[str, object]) -> str:
    """Write a daemon.json with these settings of undo, and return the flag that names it."""
    (folder / "daemon.json").write_text(json.dumps({"undo": settings}))
    return f"--config-file={folder}/daemon.json"


@pytest.fixture(scope="package")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine(undo_flag(tmp_path_factory.mktemp("etc"), {**ANY_DISK})) as engine:
        install_cli_plugins(engine)
        yield engine


@pytest.fixture
def deploy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deploy]:
    (tmp_path / "clock").write_bytes(bytes(8))
    monkeypatch.setenv(OFFSET_VARIABLE, str(tmp_path / "clock"))

    def deploy(services: Services, timeout_s: int = 300, observation_s: int = 1) -> Site:
        flags = (f"--dependency-timeout={timeout_s}", f"--deployment-observation={observation_s}")
        engine = stack.enter_context(closing(Engine(*flags)))
        engine.module = "tests.support.servers.stepping_engine"
        compose.install_current_plugin(engine)
        install_cli_plugins(engine)
        engine.start()
        engine.load_busybox()
        return Site(engine, tmp_path, services)

    with ExitStack() as stack:
        yield deploy
