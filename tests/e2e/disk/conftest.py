"""An engine whose test mounts disks in its data root."""

from collections.abc import Iterator

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine
from tests.support.layouts import Layout


@pytest.fixture
def unstarted() -> Iterator[Engine]:
    engine = Engine()
    engine.data_root.mkdir()
    (engine.data_root / "lock").touch()  # A bind of the same file system does not pass as an empty disk.
    engine.layout = Layout(engine.data_root)
    install_cli_plugins(engine)
    try:
        yield engine
        assert "Traceback" not in engine.log.read_text(), engine.log_tails()
    finally:
        engine.close()


@pytest.fixture
def layout(unstarted: Engine) -> Layout:
    assert unstarted.layout is not None
    return unstarted.layout
