"""Counts how many objects use each value, so that "does anything use this layer?" needs no search."""

from collections import Counter
from collections.abc import Collection


class Uses[T](Counter[T]):
    """The number of users of each value. A value without users is not in it."""

    def move(self, before: Collection[T], after: Collection[T]) -> None:
        """Note that one object, which used the values `before`, now uses those `after`."""
        if before != after:
            self.update(set(after))
            for value in set(before):
                self[value] -= 1
                if not self[value]:
                    del self[value]
