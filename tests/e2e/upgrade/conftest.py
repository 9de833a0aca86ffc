"""Deploys a project on an engine of its own, with short waits."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine
from tests.support.servers.stepping_engine import OFFSET_VARIABLE
from tests.support.upgrade.site import Deploy, Services, Site


@pytest.fixture
def deploy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deploy]:
    (tmp_path / "clock").write_bytes(bytes(8))
    monkeypatch.setenv(OFFSET_VARIABLE, str(tmp_path / "clock"))

    def deploy(services: Services, *flags: str, timeout_s: int = 300, is_current: bool = True) -> Site:
        engine = stack.enter_context(
            closing(Engine(f"--dependency-timeout={timeout_s}", "--upgrade-observation=1", *flags))
        )
        engine.module = "tests.support.servers.stepping_engine"
        (compose.install_current_plugin if is_current else compose.install_plugin)(engine)
        install_cli_plugins(engine)
        engine.start()
        engine.load_busybox()
        return Site(engine, tmp_path, services)

    with ExitStack() as stack:
        yield deploy
