r"""Regular expressions that match in linear time: a typed interface to RE2, shaped like the module `re`.

Python's own engine backtracks, so a text of a few kilobytes can keep a harmless-looking expression busy for minutes,
and nothing can interrupt it. The engine therefore uses this module for every expression; a lint rule forbids `re`.

The syntax is Go's. Unlike in `re`, flags are written inline (`(?i)`, `(?m)`, `(?s)`); `\d`, `\s` and `\w` are ASCII;
`$` does not match before a final newline; and there are no lookarounds or backreferences. Texts may contain lone
surrogates, which RE2's own interface for `str` refuses. Expressions that clients write need limits: see
regexp_limits.py.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import re2

_MEMORY_BYTES_MAX = 2 << 20
"""The memory for the program of one expression and the states that RE2 caches for it."""
_SPECIAL = frozenset(r"\.+*?()|[]{}^$-")


class PatternError(ValueError):
    """An expression is invalid. The message is Go's."""


class PatternTooLargeError(PatternError):
    """Expressions are valid, but exceed a limit."""


class Text:
    """A text in UTF-8, as RE2 needs it.

    A scanner that matches at many positions creates one and passes it in place of the string. Otherwise each match
    would encode the whole string again.
    """

    def __init__(self, string: str) -> None:
        self.string = string
        self.encoded = _encode(string)
        self._is_ascii = len(self.encoded) == len(string)
        # The position that was converted last. The next one is usually near it.
        self._index = self._offset = 0

    def offset_of(self, index: int) -> int:
        """Convert a position in characters to one in bytes."""
        if self._is_ascii:
            return index
        if index >= self._index:
            self._offset += len(_encode(self.string[self._index : index]))
        else:
            self._offset -= len(_encode(self.string[index : self._index]))
        self._index = min(index, len(self.string))
        return self._offset

    def index_of(self, offset: int) -> int:
        """Convert a position in bytes to one in characters. -1, the position of an unmatched group, stays -1."""
        if self._is_ascii or offset < 0:
            return offset
        if offset >= self._offset:
            self._index += len(_decode(self.encoded[self._offset : offset]))
        else:
            self._index -= len(_decode(self.encoded[offset : self._offset]))
        self._offset = offset
        return self._index


class Match:
    """One match. A group is named by its number or its name; one that took no part is the empty string."""

    def __init__(self, pattern: Pattern, text: Text, match: Any) -> None:
        self._pattern = pattern
        self._text = text
        self._match = match

    @property
    def string(self) -> str:
        """The whole text that was searched."""
        return self._text.string

    def __getitem__(self, group: int | str) -> str:
        return _decode(self._match[self._pattern.number_of(group)] or b"")

    def has(self, group: int | str) -> bool:
        """Return whether a group took part in the match, even if it matched nothing."""
        return self._match[self._pattern.number_of(group)] is not None

    def groups(self) -> tuple[str, ...]:
        return tuple(map(_decode, self._match.groups(b"")))

    def start(self, group: int | str = 0) -> int:
        return self._text.index_of(self._match.start(self._pattern.number_of(group)))

    def end(self, group: int | str = 0) -> int:
        return self._text.index_of(self._match.end(self._pattern.number_of(group)))


class Pattern:
    """A compiled expression.

    Raises:
        PatternError: The expression is invalid, or its program needs more than `memory_bytes_max`.
    """

    def __init__(self, pattern: str, memory_bytes_max: int = _MEMORY_BYTES_MAX) -> None:
        self.pattern = pattern
        options = re2.Options()
        options.log_errors = False
        options.max_mem = memory_bytes_max
        try:
            self._program = re2.compile(_encode(pattern), options)
        except re2.error as error:
            reason = error.args[0].decode(errors="replace")
            error_type = PatternTooLargeError if reason.startswith("pattern too large") else PatternError
            raise error_type(f"error parsing regexp: {reason}") from error
        self._group_numbers = {_decode(name): number for name, number in self._program.groupindex.items()}

    @property
    def instructions(self) -> int:
        """The size of the program. At worst, a search takes this many steps for each byte."""
        return int(self._program.programsize)

    def number_of(self, group: int | str) -> int:
        return group if isinstance(group, int) else int(self._group_numbers[group])

    def search(self, string: str) -> Match | None:
        text = Text(string)
        return self._wrap(text, self._program.search(text.encoded))

    def fullmatch(self, string: str) -> Match | None:
        text = Text(string)
        return self._wrap(text, self._program.fullmatch(text.encoded))

    def match(self, string: str | Text, position: int = 0) -> Match | None:
        """Match at a position, which counts characters."""
        text = Text(string) if isinstance(string, str) else string
        return self._wrap(text, self._program.match(text.encoded, text.offset_of(position)))

    def finditer(self, string: str) -> Iterator[Match]:
        """Yield all matches. As in Go, an empty match directly after another match does not count."""
        text = Text(string)
        position = 0
        previous_end = -1
        while position <= len(string):
            match = self._wrap(text, self._program.search(text.encoded, text.offset_of(position)))
            if match is None:
                return
            start = match.start()
            end = match.end()
            if end > previous_end:
                yield match
            previous_end = end
            position = end if end > start else end + 1

    def findall(self, string: str) -> list[str]:
        """Return the text of each whole match, whatever groups the expression has."""
        return [match[0] for match in self.finditer(string)]

    def sub(self, replacement: str | Callable[[Match], str], string: str) -> str:
        """Replace all matches. A string is inserted literally."""
        pieces: list[str] = []
        position = 0
        for match in self.finditer(string):
            pieces.append(string[position : match.start()])
            pieces.append(replacement if isinstance(replacement, str) else replacement(match))
            position = match.end()
        return "".join(pieces) + string[position:]

    def split(self, string: str, maxsplit: int = 0) -> list[str]:
        """Split at each match, or at the first `maxsplit` ones. The separators are dropped."""
        pieces: list[str] = []
        position = 0
        for match in self.finditer(string):
            pieces.append(string[position : match.start()])
            position = match.end()
            if len(pieces) == maxsplit:
                break
        return [*pieces, string[position:]]

    def _wrap(self, text: Text, match: Any) -> Match | None:
        return None if match is None else Match(self, text, match)


@functools.lru_cache(maxsize=128)
def compile(pattern: str) -> Pattern:
    """Compile an expression of the engine's own. Recent ones are cached."""
    return Pattern(pattern)


def fullmatch(pattern: str, string: str) -> Match | None:
    return compile(pattern).fullmatch(string)


def match(pattern: str, string: str) -> Match | None:
    return compile(pattern).match(string)


def search(pattern: str, string: str) -> Match | None:
    return compile(pattern).search(string)


def findall(pattern: str, string: str) -> list[str]:
    return compile(pattern).findall(string)


def sub(pattern: str, replacement: str | Callable[[Match], str], string: str) -> str:
    return compile(pattern).sub(replacement, string)


def escape(string: str) -> str:
    """Return an expression that matches exactly this string, also inside brackets."""
    return "".join(f"\\{character}" if character in _SPECIAL else character for character in string)


def _encode(string: str) -> bytes:
    return string.encode("utf-8", "surrogatepass")


def _decode(encoded: bytes) -> str:
    return encoded.decode("utf-8", "surrogatepass")
