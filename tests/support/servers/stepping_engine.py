"""An engine whose wall clock a test can set, without touching that of the machine."""

import ctypes
import mmap
import os
import sys
import time

from engine.cli.main import main
from engine.daemon import bootstrap

OFFSET_VARIABLE = "ISHMAEL_TEST_CLOCK"
"""Names a file of eight bytes with the clock's offset in ns."""


def mapped_offset(path: str) -> ctypes.c_int64:
    """Return the offset, whose value is shared with other processes."""
    with open(path, "r+b") as file:
        return ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 0))


if __name__ == "__main__":
    offset = mapped_offset(os.environ[OFFSET_VARIABLE])

    class SteppingClock:
        def now_ns(self) -> int:
            return time.time_ns() + offset.value

    bootstrap.SystemClock = SteppingClock
    sys.exit(main())
