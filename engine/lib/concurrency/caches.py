"""Caches that are bounded in bytes. A key or a value that comes from outside can have megabytes."""

import functools
import threading
from collections import OrderedDict
from collections.abc import Callable

_ENTRY_BYTES = 256


class Cache[K, V]:
    """The most recently used values, up to `bytes_max`. The newest stays even if it is larger. Thread-safe."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self._lock = threading.RLock()

    def get(self, key: K) -> V | None:
        with self._lock:
            entry = self._entries.get(key)
            if entry is None:
                return None
            self._entries.move_to_end(key)
            return entry[0]

    def add(self, key: K, value: V, size: int | None = None) -> V:
        """Keep a value, and return it. `size` is the entry's memory in bytes, by default estimated from its `repr`."""
        size = _ENTRY_BYTES + (len(repr((key, value))) if size is None else size)
        with self._lock:
            self.discard(key)
            while self._entries and self._bytes + size > self._bytes_max:
                self.discard(next(iter(self._entries)))
            self._entries[key] = value, size
            self._bytes += size
        return value

    def discard(self, key: K) -> None:
        with self._lock:
            if key in self._entries:
                self._bytes -= self._entries.pop(key)[1]

    def clear(self) -> None:
        with self._lock:
            self._entries.clear()
            self._bytes = 0


def cached[*Arguments, V](bytes_max: int) -> Callable[[Callable[[*Arguments], V]], Callable[[*Arguments], V]]:
    """Like `functools.lru_cache`, with a limit in bytes, for a function with positional arguments."""

    def decorate(compute: Callable[[*Arguments], V]) -> Callable[[*Arguments], V]:
        results = Cache[tuple[object, ...], V](bytes_max)

        @functools.wraps(compute)
        def compute_or_recall(*arguments: *Arguments) -> V:
            result = results.get(arguments)
            return results.add(arguments, compute(*arguments)) if result is None else result

        return compute_or_recall

    return decorate
