import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture
def site() -> Iterator[Path]:
    """A folder that other users can enter, unlike pytest's."""
    with tempfile.TemporaryDirectory(prefix="ishmael-site-") as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)
