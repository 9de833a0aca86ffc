"""The entry of `ishmaeld`. It imports daemon/command.py late, so that the command comes from the code pack too."""

from __future__ import annotations

import gc
import sys

from engine.daemon.code_pack import packed


def main() -> int:
    """Return the exit status."""
    gc.disable()  # modules stay in memory, so collecting garbage would waste time
    with packed():
        from engine.daemon.late_imports import postponing

        with postponing():
            from engine.daemon import command
    gc.freeze()
    gc.enable()
    return command.main()


if __name__ == "__main__":
    sys.exit(main())
