"""Runs `replay serve`."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator

from tests.support.engine import ROOT, Engine


@contextlib.contextmanager
def serving(engine: Engine, *options: str, time_zone: str = "") -> Iterator[str]:
    """Yield the page's address. `time_zone` is a value for the server's `TZ`."""
    command = [sys.executable, "-m", "replay", "--log", str(engine.data_root), "serve", "--port=0", *options]
    environment = {**engine.environment, "TZ": time_zone} if time_zone else engine.environment
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment, cwd=ROOT) as served:
        try:
            yield served.stdout.readline().strip()
        finally:
            served.kill()
