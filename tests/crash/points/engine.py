"""ishmaeld with a point before and after every append and every effect.

Appends are writes of the log's recorder. Effects are the calls of ports, with any driver.
"""

import functools
import inspect
import math
import os
import sys
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from engine.cli.main import main
from engine.daemon import bootstrap
from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.linux.runtime import connection
from engine.eventlog.write.recorder import LogRecorder
from engine.operations.upgrade import expiry
from tests.crash.points.control import VARIABLE, Control

EFFECTS = (
    "runtime", "streams", "blobs", "layers", "archives", "rootfs", "files", "folders", "volumes", "host_paths",
    "networks", "sandboxes", "resolver", "registry", "build_trees", "snapshots", "kept_files",
)  # fmt: skip
TIMES = 3
"""A repeated call within one operation is a separate point, up to the third time."""
APPENDS = 100
"""Every append is a point."""


class Pointed:
    """A driver whose calls are points."""

    def __init__(self, driver: Any, port: str, control: Control) -> None:
        self._driver, self._port, self._control = driver, port, control

    def __getattr__(self, name: str) -> Any:
        verb = getattr(self._driver, name)
        if not inspect.iscoroutinefunction(verb):
            return verb

        @functools.wraps(verb)
        async def pointed(*arguments: Any, **options: Any) -> Any:
            self._control.point(f"before {self._port}.{name}", TIMES)
            result = await verb(*arguments, **options)
            self._control.point(f"after {self._port}.{name}", TIMES)
            return result

        return pointed


def with_points(control: Control) -> None:
    real_drivers, insert = bootstrap._drivers, LogRecorder.insert_events

    def drivers(*arguments: Any, **options: Any) -> Drivers:
        real = real_drivers(*arguments, **options)
        fields = asdict(real)
        return replace(real, **{port: Pointed(fields[port], port, control) for port in EFFECTS})

    def insert_events(self: LogRecorder, *arguments: Any, **options: Any) -> Any:
        control.point("before append", APPENDS)
        positions = insert(self, *arguments, **options)
        control.point("after append", APPENDS)
        return positions

    bootstrap._drivers = drivers
    LogRecorder.insert_events = insert_events  # type: ignore[method-assign]
    connection.UNUSED_S = expiry.DELAY_S = math.inf  # the points of an operation must not depend on the clock
    connection.SCRIPT = str(Path(__file__).with_name("supervisor") / "__main__.py")


if __name__ == "__main__":
    with_points(Control(os.environ[VARIABLE]))
    sys.exit(main())
