"""Regular expressions from users, with Go's syntax and in linear time.

RE2 has both. Python's own engine backtracks: an expression of thirty characters could block the engine for years. RE2
is imported at the first use, because most engines never need it (10 ms, 3 MB).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

PROGRAM_BYTES_MAX = 128 << 10
"""About 10,000 instructions. RE2 holds the interpreter while it compiles, for a time that can grow with the square of
their number. It also keeps its last 128 programs."""
PATTERNS_MAX, PATTERNS_LENGTH_MAX, INSTRUCTIONS_MAX = 128, 4096, 10_000
"""For all expressions of one request: their number, their characters, and the size of their programs."""


class TooLargeError(ValueError):
    """Valid expressions that exceed a limit."""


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


def all_compiled(texts: Sequence[str], *, skip_invalid: bool = False) -> dict[str, Pattern]:
    """Compile the expressions of one request. Raises as `compiled`, and TooLargeError if they are too much together."""
    too_much = TooLargeError("too many or too large regular expressions")
    if len(texts) > PATTERNS_MAX or sum(map(len, texts)) > PATTERNS_LENGTH_MAX:
        raise too_much
    found: dict[str, Pattern] = {}
    for text in texts:
        try:
            found[text] = compiled(text)
        except TooLargeError as error:
            raise too_much from error
        except ValueError:
            if not skip_invalid:
                raise
        if sum(each.programsize for each in found.values()) > INSTRUCTIONS_MAX:
            raise too_much
    return found
