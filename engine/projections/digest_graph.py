"""One level of the graph of names, indexes and manifests, with the reverse look-up that the log never records."""

from collections.abc import Callable, Iterable, Iterator
from functools import reduce

OWN_STREAM = ""
"""The origin of a value that has its own stream. Any other origin is the id of an image with legacy records."""


class Nodes[V]:
    """Values by key, each of which refers to some digests. Several streams may have a value for one key.

    Args:
        children: Returns the digests to which a value refers.
        merge: Combines two values of one key, of which the first takes precedence.
    """

    def __init__(
        self, children: Callable[[V], Iterable[str]], merge: Callable[[V, V], V] = lambda first, _: first
    ) -> None:
        self._children = children
        self._merge = merge
        self._by_origin: dict[str, dict[str, V]] = {}
        self._values: dict[str, V] = {}
        self._parents: dict[str, dict[str, None]] = {}

    def copy(self) -> Nodes[V]:
        other = Nodes(self._children, self._merge)
        other._by_origin = {key: dict(values) for key, values in self._by_origin.items()}
        other._values = dict(self._values)
        other._parents = {digest: dict(keys) for digest, keys in self._parents.items()}
        return other

    def put(self, key: str, origin: str, value: V | None) -> None:
        """Set the value that one stream has for a key, or with None remove it."""
        if (before := self._values.pop(key, None)) is not None:
            for child in set(self._children(before)):
                del self._parents[child][key]
                if not self._parents[child]:
                    del self._parents[child]
        by_origin = self._by_origin.pop(key, {})
        if value is None:
            by_origin.pop(origin, None)
        else:
            by_origin[origin] = value
        if by_origin:
            self._by_origin[key] = by_origin
            after = self._values[key] = reduce(self._merge, (by_origin[other] for other in sorted(by_origin)))
            for child in self._children(after):
                self._parents.setdefault(child, {})[key] = None

    def get(self, key: str) -> V | None:
        return self._values.get(key)

    def __getitem__(self, key: str) -> V:
        return self._values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def parents_of(self, digests: Iterable[str]) -> list[str]:
        """Return the keys of the values that refer to one of these digests, sorted."""
        return sorted({key for digest in digests for key in self._parents.get(digest, ())})

    def legacy_origins(self, key: str) -> list[str]:
        """Return the ids of the images whose legacy records have a key."""
        return [origin for origin in self._by_origin.get(key, ()) if origin != OWN_STREAM]
