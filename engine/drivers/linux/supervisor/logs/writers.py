"""Writes logs, in the copier: one file per driver, all with the same interface.

To add a driver: a file with a function that creates its writer, and a line in FILES or SERVERS. A writer has these
methods, which never wait:
- `feed(stream, data, now_ns)`: output as it was read; `stream` is stdout or stderr
- `finish(stream, now_ns)`: the stream has ended
- `full`: whether reading output should pause; `on_room` is called when that may have changed
- `lost`: a number that grows whenever output is dropped
- `hurry()`: the process ended some time ago; drop output instead of being full
- `leave(done)`: no more output comes; call `done` when everything is written

The supervisor passes it the plan that `drivers/linux/logging` made from the options.
"""

from __future__ import annotations

from .cached import Cached
from .files import open_log
from .fluentd import open_fluentd
from .gelf import open_gelf
from .journald import open_journald
from .json_file import JsonFile
from .local import Local
from .plugin import open_plugin
from .shipped import Shipped
from .syslog import open_syslog

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from ..loop import Loop
    from ..protocol.plans import LogPlan
    from .remote import Remote

    class Writer(Protocol):
        @property
        def full(self) -> bool: ...
        @property
        def lost(self) -> int: ...
        def feed(self, stream: str, data: bytes, now_ns: int) -> None: ...
        def finish(self, stream: str, now_ns: int) -> None: ...
        def hurry(self) -> None: ...
        def leave(self, done: Callable[[], None]) -> None: ...

    Open = Callable[[LogPlan, int, Loop, Callable[[], None]], Writer]
    OpenRemote = Callable[[LogPlan, int, Loop, Callable[[], None]], Remote]


FILES: dict[str, Open] = {"json-file": JsonFile, "local": Local}
"""Drivers that write a file of their own."""
SERVERS: dict[str, OpenRemote] = {
    "fluentd": open_fluentd,
    "gelf": open_gelf,
    "journald": open_journald,
    "plugin": open_plugin,
    "shipped": Shipped,
    "syslog": open_syslog,
}
"""Drivers that send all output to a server."""


def open_writer(spec: LogPlan, fd: int, loop: Loop, on_room: Callable[[], None]) -> Writer | None:
    """Create a writer; None for the driver `none`.

    `fd` is the file, a connected socket, or -1 if the writer must connect.
    """
    driver = spec["driver"]
    if driver in FILES:
        return FILES[driver](spec, fd, loop, on_room)
    if driver not in SERVERS:
        return None
    remote = SERVERS[driver](spec, fd, loop, on_room)
    cache = spec["cache"]
    if cache is None:
        return remote
    try:
        cache_fd = open_log(cache["path"])
    except OSError:
        return remote  # without a cache, because a full disk must not keep the output from the server
    return Cached(remote, Local(cache, cache_fd, loop, on_room))
