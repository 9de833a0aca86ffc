"""A writer that splits chunks into lines, converts them to messages, and sends those to a server."""

from .lines import ByLine

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from .lines import Line
    from .outlet import Outlet

    Messages = Callable[[str, list[Line], int], list[bytes]]


class Remote(ByLine):
    """The writer of a driver with a server. `messages(stream, lines, now_ns)` converts lines to its format."""

    def __init__(self, messages: Messages, outlet: Outlet) -> None:
        super().__init__()
        self._messages = messages
        self._outlet = outlet

    @property
    def lost(self) -> int:
        return self._outlet.lost

    @property
    def full(self) -> bool:
        return self._outlet.full

    def take(self, stream: str, lines: list[Line], now_ns: int) -> None:
        messages = self._messages(stream, lines, now_ns)
        if messages:
            self._outlet.enqueue(messages, sum(len(line) for line, _ in lines))

    def hurry(self) -> None:
        self._outlet.hurry()

    def leave(self, done: Callable[[], None]) -> None:
        self._outlet.leave(done)
