"""Writes logs, in the copier: one file per driver, all with the same interface.

To add a driver: a file with a function that creates its writer, and a line in FILES or SERVERS. A writer has these
methods, which never wait:
- `feed(stream, data, now_ns)`: output as it was read; `stream` is stdout or stderr
- `finish(stream, now_ns)`: the stream has ended
- `full`: whether reading output should pause; `on_room` is called when that may have changed
- `lost`: a number that grows whenever output is dropped
- `hurry()`: the process ended some time ago; drop output instead of being full, unless the server still takes it
- `leave(done)`: no more output comes; call `done` when everything is written

The supervisor passes it the plan that `drivers/linux/logging` made from the options. The copier adds the
descriptors `spool_fd` and `cache_fd` (-1 for none), and `request(action, done)`, which leads to `privileged.perform`.
"""

from ..protocol import wire
from .cached import Cached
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
REPEATED_BYTES_MAX = 4 << 20
"""What the tag and the attributes may add to the lines of one `feed`."""


def feed_bytes_max(spec: LogPlan) -> int:
    """Return how much output a writer may be fed at once.

    Each byte can end a line, and each line repeats the tag and the attributes, whose size the container's image or its
    creator chooses. Whatever a driver repeats is in its plan.
    """
    repeated = [value for name, value in spec.items() if name not in ("path", "queue", "server")]
    return max(1, REPEATED_BYTES_MAX // len(wire.encode(repeated)))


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
    if spec["cache_fd"] < 0:
        return remote
    return Cached(remote, Local({**spec["cache"], "request": spec["request"]}, spec["cache_fd"], loop, on_room))
