"""ishmaeld that counts its calls of Python functions, and its client.

The count is in a file that both processes have mapped, so reading it costs the engine nothing.
"""

import contextlib
import mmap
import os
import re
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

from engine import __main__
from tests.support.engine import Engine
from tests.support.processes import content

VARIABLE = "ISHMAEL_CALL_COUNT"
_COUNT_BYTES = 8


class CountingEngine(Engine):
    module = "tests.support.servers.counting_engine"

    @property
    def process_environment(self) -> dict[str, str]:
        return {**os.environ, VARIABLE: str(self.root / "calls")}

    def function_calls(self) -> int:
        """Return how often its threads have called or resumed a Python function since its start."""
        return int.from_bytes((self.root / "calls").read_bytes(), sys.byteorder)

    @contextlib.contextmanager
    def counting_system_calls(self) -> Iterator[Counter[str]]:
        """Yield a counter that has, after the block, the system calls of its threads by name."""
        assert self.process is not None
        pid, trace, counts = self.process.pid, self.root / "trace", Counter[str]()
        with subprocess.Popen(["strace", "--follow-forks", "-qq", f"--output={trace}", f"--attach={pid}"]) as strace:
            try:
                self.wait_for(lambda: b"TracerPid:\t0" not in content(pid, "status"))
                yield counts
            finally:
                strace.terminate()
        counts.update(re.findall(r"^\d+ +(\w+)\(", trace.read_text(errors="replace"), re.MULTILINE))


def main() -> int:
    path = Path(os.environ[VARIABLE])
    path.write_bytes(bytes(_COUNT_BYTES))
    with path.open("r+b") as file:
        count = memoryview(mmap.mmap(file.fileno(), _COUNT_BYTES)).cast("Q")

    def count_call(frame: FrameType, event: str, argument: object) -> None:
        if event == "call":
            count[0] += 1

    threading.setprofile(count_call)
    sys.setprofile(count_call)
    return __main__.main()


if __name__ == "__main__":
    sys.exit(main())
