"""Runs `replay serve`."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator

from tests.support.engine import ROOT, Engine


@contextlib.contextmanager
def serving(engine: Engine, *options: str) -> Iterator[str]:
    """Yield the page's address."""
    command = [sys.executable, "-m", "replay", "--log", str(engine.data_root), "serve", "--port=0", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=engine.environment, cwd=ROOT) as served:
        try:
            yield served.stdout.readline().strip()
        finally:
            served.kill()
