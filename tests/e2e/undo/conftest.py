"""An engine with the plugins of the CLI, which keeps what is removed however full this machine's disk is."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine, running_engine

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
