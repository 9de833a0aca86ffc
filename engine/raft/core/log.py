"""The log for the core: terms of all entries that were not compacted, and the data of the newest ones. Pure.

Owns: comparing entries with a leader's, and which of them were passed on for writing and for applying. Does not know:
disks. Entries that are no longer in memory are read with `Past`.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence

from engine.raft.core.messages import Entry, Snapshot

Past = Callable[[int, int, int], Sequence[Entry]]
"""(first, last, bytes_max) -> these entries from disk; possibly fewer, like `Log.entries`. Blocking."""

Run = tuple[int, int]
"""(first index, term) of consecutive entries with the same term."""


def _no_past(first: int, last: int, bytes_max: int) -> Sequence[Entry]:
    raise LookupError(f"entries {first} to {last} are not in memory")


class Log:
    """A member's entries after the last compacted one.

    Args:
        base: The index of the last compacted entry.
        base_term: The term of the last compacted entry.
        entries: The entries in memory, which follow `last`.
        runs: The terms of the entries from `base` to `last`.
        past: Reads those entries from disk.
        last: The last entry that is only on disk.
    """

    def __init__(
        self,
        base: int,
        base_term: int,
        entries: Sequence[Entry] = (),
        *,
        runs: Sequence[Run] = (),
        past: Past = _no_past,
        last: int = 0,
    ) -> None:
        self.base = base
        self.base_term = base_term
        self.snapshot: Snapshot | None = None
        """The newest snapshot for followers. The node replaces it before it compacts the log."""
        self._past = past
        self._runs = list(runs)
        self._first = max(base, last) + 1  # of the entries in memory
        assert not entries or entries[0].index == self._first
        self._entries: list[Entry] = []
        self.size = 0
        """Bytes of data in memory."""
        self.last = self._first - 1
        self.written = self.last
        """The last entry that was passed on for writing."""
        self.committed = self.applying = self.applied = base
        """applying: passed on; applied: done."""
        self._extend(entries)
        self.written = self.last

    # -- inspection ----------------------------------------------------------------------------------------------------

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self._term_of_run(self.last)

    def term(self, index: int) -> int | None:
        """Return an entry's term; None if it was compacted or does not exist."""
        if index > self.last or index < self.base:
            return None
        if index >= self._first:
            return self._entries[index - self._first].term
        return self._term_of_run(index)

    def _term_of_run(self, index: int) -> int:
        run_index = bisect_right(self._runs, index, key=lambda run: run[0]) - 1
        return self._runs[run_index][1] if run_index >= 0 and index > self.base else self.base_term

    def entries(self, first: int, last: int, bytes_max: int = 0) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last`, or at least the first of them.

        There are fewer if they have more than `bytes_max` bytes (0 for no limit), or if only the later ones are in
        memory.
        """
        assert first > self.base, "these entries were compacted"
        last = min(last, self.last)
        if first > last:
            return ()
        if first >= self._first:
            entries: Sequence[Entry] = self._entries[first - self._first : last - self._first + 1]
        else:
            entries = self._past(first, min(last, self._first - 1), bytes_max)
        if bytes_max and len(entries) > 1:
            size = 0
            for count, entry in enumerate(entries):
                size += len(entry.data)
                if size > bytes_max and count:
                    return tuple(entries[:count])
        return tuple(entries)

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry up to `index` whose term is at most `term`.

        No later one can be equal to an entry of a log that has `term` at `index`. The term is 0 if it is unknown.
        """
        while self.base <= index <= self.last:
            local_term = self.term(index)
            assert local_term is not None
            if local_term <= term:
                return index, local_term
            index = (self._begin_of_run(index) if index > self.base else index) - 1
        return max(index, 0), 0

    def _begin_of_run(self, index: int) -> int:
        return self._runs[bisect_right(self._runs, index, key=lambda run: run[0]) - 1][0]

    def contradicts(self, index: int, term: int) -> bool:
        """Whether a log that has `term` at `index` differs from the committed part of this one."""
        if index < self.base:
            return term > self.base_term  # Terms only increase along a log.
        return index <= self.committed and self.term(index) != term

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log with this end has everything that this log may have committed."""
        return (last_term, last_index) >= (self.last_term, self.last)

    # -- writing -------------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Append the leader's own entries."""
        assert not entries or entries[0].index == self.last + 1
        self._extend(entries)

    def merge(self, entries: Sequence[Entry]) -> None:
        """Merge a leader's entries, which follow an existing one. Everything from the first conflict on is replaced."""
        for offset, entry in enumerate(entries):
            if self.term(entry.index) == entry.term:
                continue
            if entry.index <= self.last:
                self._cut(entry.index)
            self._extend(entries[offset:])
            return

    def _cut(self, index: int) -> None:
        """Delete an entry and all later ones."""
        assert index > self.committed, "a committed entry would change"
        remaining = max(index - self._first, 0)
        self.size -= sum(len(entry.data) for entry in self._entries[remaining:])
        del self._entries[remaining:]
        while self._runs and self._runs[-1][0] >= index:
            self._runs.pop()
        self._first = min(self._first, index)
        self.last = index - 1
        self.written = min(self.written, self.last)

    def _extend(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if not self._runs or self._runs[-1][1] != entry.term:
                self._runs.append((entry.index, entry.term))
            self.size += len(entry.data)
        self._entries.extend(entries)
        self.last += len(entries)

    def restore(self, index: int, term: int) -> None:
        """Restart from a snapshot."""
        self.base = index
        self.base_term = term
        self._entries.clear()
        self._runs.clear()
        self.size = 0
        self._first = index + 1
        self.last = self.written = self.committed = self.applying = index

    def compact(self, index: int) -> None:
        """Delete everything up to an applied entry."""
        assert index <= self.applied, "only applied entries may be forgotten"
        term = self.term(index)
        assert term is not None
        self.release(index)
        later = self._runs[bisect_right(self._runs, index + 1, key=lambda run: run[0]) :]
        following = self.term(index + 1)
        self.base = index
        self.base_term = term
        self._runs = later if following is None else [(index + 1, following), *later]

    def release(self, index: int) -> None:
        """Release the data, not the terms, of entries up to one that is on disk."""
        index = min(index, self.written)
        if index >= self._first:
            released = self._entries[: index - self._first + 1]
            del self._entries[: len(released)]
            self.size -= sum(len(entry.data) for entry in released)
            self._first = index + 1

    def trim(self, bytes_max: int) -> None:
        """Release the data of the oldest applied entries until the others have at most `bytes_max` bytes."""
        if self.size <= bytes_max:
            return
        size = self.size
        upto = self._first - 1
        while size > bytes_max and upto < self.applied:
            upto += 1
            size -= len(self._entries[upto - self._first].data)
        self.release(upto)
