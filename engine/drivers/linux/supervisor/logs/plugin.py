"""The writer for log plugins: the entries of the driver `local` without their trailing length, into a named pipe."""

from .local import encode
from .outlet import Outlet
from .remote import Remote

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan
    from .lines import Line


def open_plugin(spec: LogPlan, fd: int, loop: Loop, on_room: Callable[[], None]) -> Remote:
    def messages(stream: str, lines: list[Line], now_ns: int) -> list[bytes]:
        return [encode([line], stream.encode(), now_ns, b"")[:-4] for line in lines]

    return Remote(messages, Outlet(spec, fd, loop, on_room))
