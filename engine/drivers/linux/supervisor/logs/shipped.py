"""The writer for services that take logs over HTTP: it passes lines to the shipper (shipper_link.py)."""

import os

from .outlet import ACK_SIZE, Outlet
from .remote import Remote
from .shipper_link import HEAD, LAST, PARTIAL, STDERR

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan
    from .lines import Line


class Shipped(Remote):
    """The writer of the drivers awslogs, gcplogs and splunk."""

    def __init__(self, spec: LogPlan, fd: int, loop: Loop, on_room: Callable[[], None]) -> None:
        super().__init__(entries, Outlet(spec, fd, loop, on_room))

    def leave(self, done: Callable[[], None]) -> None:
        self._outlet.leave(done, HEAD.pack(0, 0, LAST) + os.urandom(ACK_SIZE))


def entries(stream: str, lines: list[Line], now_ns: int) -> list[bytes]:
    flags = STDERR if stream == "stderr" else 0
    batch = os.urandom(ACK_SIZE - 4)
    return [
        HEAD.pack(len(line), now_ns, flags | PARTIAL if part and not part[2] else flags)
        + line
        + batch
        + index.to_bytes(4)
        for index, (line, part) in enumerate(lines)
    ]
