"""Regular expressions from users, with Go's syntax and in linear time.

RE2 has both. Python's own engine backtracks: an expression of thirty characters could block the engine for years. RE2
is imported at the first use, because most engines never need it (10 ms, 3 MB).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

PROGRAM_BYTES_MAX = 128 << 10
"""About 10,000 instructions. RE2 holds the interpreter while it compiles, for a time that can grow with the square of
their number. It also keeps its last 128 programs."""


class TooLargeError(ValueError):
    """A valid expression whose program needs more than PROGRAM_BYTES_MAX."""


class Match(Protocol):
    """The span of a match."""

    def start(self) -> int: ...

    def end(self) -> int: ...


class Pattern(Protocol):
    """A compiled expression. Returns None if there is no match."""

    @property
    def programsize(self) -> int:
        """The number of its instructions."""
        ...

    def search(self, text: str) -> Match | None: ...

    def fullmatch(self, text: str) -> Match | None: ...

    def finditer(self, text: str) -> Iterator[Match]: ...


def compiled(text: str) -> Pattern:
    """Raises ValueError in Go's words if the text is not a valid expression, or TooLargeError."""
    import re2

    options = re2.Options()
    options.log_errors, options.max_mem = False, PROGRAM_BYTES_MAX
    try:
        pattern: Pattern = re2.compile(text, options)
    except re2.error as error:
        words = error.args[0].decode(errors="replace")
        kind = TooLargeError if words.startswith("pattern too large") else ValueError
        raise kind(f"error parsing regexp: {words}") from error
    return pattern
