"""Dual logging: output that goes to a server is also stored in the format of `local`, so that it can be read back."""

from .lines import ByLine

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from .lines import Line
    from .local import Local
    from .remote import Remote


class Cached(ByLine):
    """A writer to a server and a cache.

    The cache is written first, so that `docker logs` does not depend on the server.
    """

    def __init__(self, remote: Remote, cache: Local) -> None:
        super().__init__()
        self._remote = remote
        self._cache = cache

    @property
    def lost(self) -> int:
        return self._remote.lost + self._cache.lost

    @property
    def full(self) -> bool:
        return self._remote.full or self._cache.full

    def take(self, stream: str, lines: list[Line], now_ns: int) -> None:
        self._cache.take(stream, lines, now_ns)
        self._remote.take(stream, lines, now_ns)

    def hurry(self) -> None:
        self._remote.hurry()

    def leave(self, done: Callable[[], None]) -> None:
        self._cache.leave(lambda: self._remote.leave(done))
