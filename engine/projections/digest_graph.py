"""One level of the graph of names, indexes and manifests, with the reverse look-up that the log never records."""

from collections.abc import Callable, Iterable, Iterator


class Nodes[V]:
    """Values by key, each of which refers to the digests that `children` returns for it."""

    def __init__(self, children: Callable[[V], Iterable[str]]) -> None:
        self._children = children
        self._values: dict[str, V] = {}
        self._parents: dict[str, dict[str, None]] = {}

    def copy(self) -> Nodes[V]:
        other = Nodes(self._children)
        other._values = dict(self._values)
        other._parents = {digest: dict(keys) for digest, keys in self._parents.items()}
        return other

    def put(self, key: str, value: V | None) -> None:
        """Set the value of a key, or with None remove it."""
        if (before := self._values.pop(key, None)) is not None:
            for child in set(self._children(before)):
                del self._parents[child][key]
                if not self._parents[child]:
                    del self._parents[child]
        if value is not None:
            self._values[key] = value
            for child in self._children(value):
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
