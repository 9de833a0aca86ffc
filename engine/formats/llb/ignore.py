"""`.dockerignore`, and the patterns of `--exclude` and of clients: which paths of a tree are excluded.

Owns the rules of moby/patternmatcher: a later pattern has priority, `!` includes again, `**` is any number of folders,
and a matching folder includes its contents. Patterns use RE2, and their number and size are limited.
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.regexp_limits import SEARCH_STEPS_MAX, compiled
from engine.lib.gocompat.slash_paths import clean
from engine.lib.gocompat.text import SPACES

LINE_LENGTH_MAX = 65_535
PATTERNS_MAX, TEXT_LENGTH_MAX = 20_000, 2 << 20
"""The limits of one list of patterns. Handwritten ones have hundreds, generated ones thousands of plain paths."""
EXPRESSIONS_MAX, INSTRUCTIONS_MAX = 5_000, 250_000
"""The limits for the patterns that need a regular expression. `**/*.pyc` has about 30 instructions."""
_COMPARISON_STEPS, _SEARCH_STEPS = 50, 500
_ESCAPED = frozenset(".+()|{}$")
_INVALID_BYTES = {code: f"\\x{{{code:x}}}" for code in range(0xDC80, 0xDD00)}
"""RE2 takes the surrogates that stand for them only as escapes."""


def parse_ignore_file(data: bytes) -> tuple[str, ...]:
    """Return the patterns of a `.dockerignore`, relative to the context. Raises Rejected.

    Bytes that are not UTF-8 are kept as in `os.fsdecode`, so that they match those of a file name.
    """
    if len(data) > TEXT_LENGTH_MAX:
        raise Rejected(Reason.INVALID, f"the file is larger than {TEXT_LENGTH_MAX} bytes")
    check_encoding(data)
    patterns = []
    for line in data.removeprefix(b"\xef\xbb\xbf").split(b"\n"):
        if len(line) > LINE_LENGTH_MAX:
            raise Rejected(Reason.INVALID, "bufio.Scanner: token too long")
        text = line.decode(errors="surrogateescape")
        pattern = text.strip(SPACES)
        if text.startswith("#") or not pattern:
            continue
        negation, pattern = ("!", pattern[1:].strip(SPACES)) if pattern[0] == "!" else ("", pattern)
        if pattern:
            pattern = clean(pattern)
            pattern = pattern[1:] if len(pattern) > 1 and pattern[0] == "/" else pattern
        patterns.append(negation + pattern)
        if len(patterns) > PATTERNS_MAX:
            raise _too_many()
    return tuple(patterns)


def check_encoding(data: bytes) -> None:
    """Raise Rejected for an ignore file whose lines cannot match, so that the files they name would be copied.

    A line may end in any number of CRs. `[CR]` is allowed, because the usual ignore list for macOS has `Icon[CR]`.
    """
    if b"\0" in data:
        number = data.count(b"\n", 0, data.index(b"\0")) + 1
        raise Rejected(
            Reason.INVALID,
            f"line {number} has a NUL byte, so it is probably in UTF-16, which `>` and `>>` of Windows PowerShell "
            "write. Its patterns would exclude nothing. Save the file as UTF-8",
        )
    for number, line in enumerate(data.split(b"\n") if b"\r" in data else (), 1):
        if b"\r" in line.strip().replace(b"[\r]", b""):
            raise Rejected(
                Reason.INVALID,
                f"line {number} has a carriage return (CR) inside it, which does not end a line. The patterns around "
                "it would exclude nothing. Save the file with LF or CRLF line endings",
            )


class Pattern(msgspec.Struct, frozen=True, kw_only=True):
    """One pattern.

    Attributes:
        text: The pattern, without a leading `!`.
        is_exception: The pattern had a leading `!`.
        instructions: The size of its regular expression; 0 if it needs none.
    """

    text: str
    is_exception: bool
    matches: Callable[[str], bool]
    instructions: int = 0


class Matcher:
    """Patterns in their order. Raises Rejected for an invalid one, and for too many."""

    def __init__(self, patterns: Sequence[str]) -> None:
        self.patterns = tuple(_patterns(patterns))
        self.has_exceptions = any(pattern.is_exception for pattern in self.patterns)
        self._steps_per_path = sum(
            _SEARCH_STEPS if pattern.instructions else _COMPARISON_STEPS for pattern in self.patterns
        )
        self._steps_per_character = sum(pattern.instructions for pattern in self.patterns)
        self._steps_left = SEARCH_STEPS_MAX

    def is_known_to_cover(self, path: str) -> bool:
        """Like `covers`, for hints in messages: False if the answer would exceed a budget that all calls share.

        The engine uses only this method. Workers can be killed, so they need no budget.
        """
        steps = (path.count("/") + 1) * (self._steps_per_path + (1 + self._steps_per_character) * len(path))
        if steps > self._steps_left:
            return False
        self._steps_left -= steps
        return self.covers(path)

    def covers(self, path: str) -> bool:
        """Whether a path (relative, without a slash at its end) matches, or is in a folder that matches."""
        parts = path.split("/")
        paths = [path, *("/".join(parts[:count]) for count in range(1, len(parts)))]
        is_covered = False
        for pattern in self.patterns:
            if pattern.is_exception == is_covered and any(pattern.matches(candidate) for candidate in paths):
                is_covered = not pattern.is_exception
        return is_covered

    def walk(self, path: str, above: Sequence[bool] = ()) -> tuple[bool, tuple[bool, ...]]:
        """Like `covers`, for a walk from the root in which each path is checked once.

        Args:
            path: A relative path, without a slash at its end.
            above: The second return value for the parent folder.

        Returns:
            Whether the path is covered, and which patterns match it or a folder above it.
        """
        is_covered = False
        matched = []
        for index, pattern in enumerate(self.patterns):
            is_match = bool(above) and above[index]
            if not is_match and pattern.is_exception == is_covered:
                is_match = pattern.matches(path)
            matched.append(is_match)
            if is_match:
                is_covered = not pattern.is_exception
        return is_covered, tuple(matched)


def _patterns(texts: Sequence[str]) -> Iterator[Pattern]:
    if len(texts) > PATTERNS_MAX or sum(map(len, texts)) > TEXT_LENGTH_MAX:
        raise _too_many()
    expressions = instructions = 0
    for text in filter(None, (text.strip(SPACES) for text in texts)):
        pattern = _pattern(text)
        expressions += pattern.instructions > 0
        instructions += pattern.instructions
        if expressions > EXPRESSIONS_MAX or instructions > INSTRUCTIONS_MAX:
            raise Rejected(Reason.INVALID, "too many or too long patterns with wildcards")
        yield pattern


def _pattern(text: str) -> Pattern:
    text = clean(text)
    is_exception = text[0] == "!"
    if text == "!":
        raise Rejected(Reason.INVALID, 'illegal exclusion pattern: "!"')
    text = text[1:] if is_exception else text
    _check(text)
    if comparison := _comparison(text):
        return Pattern(text=text, is_exception=is_exception, matches=comparison)
    try:
        expression = compiled(_expression(text))
    except ValueError:
        raise _malformed() from None
    return Pattern(
        text=text,
        is_exception=is_exception,
        matches=lambda path: expression.search(path) is not None,
        instructions=expression.instructions,
    )


def _comparison(text: str) -> Callable[[str], bool] | None:
    """Return a test without a regular expression, if one is sufficient. `**/a` is so frequent that it has its own."""
    if not any(special in text for special in "*?[]\\"):
        return text.__eq__
    if text.startswith("**") and not any(special in text[2:] for special in "*?[]\\"):
        end = text[2:]
        return lambda path: path.endswith(end) or (end[:1] == "/" and path == end[1:])
    if text.endswith("**") and not any(special in text[:-2] for special in "*?[]\\"):
        start = text[:-2]
        return lambda path: path.startswith(start)
    return None


def _expression(text: str) -> str:
    """Return the pattern as a regular expression."""
    pieces = ["^"]
    position = 0
    while position < len(text):
        character = text[position]
        position += 1
        if text.startswith("**", position - 1):
            position += 1 + text.startswith("/", position + 1)
            pieces.append("(.*/)?" if position < len(text) else ".*")
        elif character == "*":
            pieces.append("[^/]*")
        elif character == "?":
            pieces.append("[^/]")
        elif character == "\\":
            escaped = text[position : position + 1]
            pieces.append(escaped if escaped and ord(escaped) in _INVALID_BYTES else "\\" + escaped)
            position += 1
        else:
            pieces.append("\\" + character if character in _ESCAPED else character)
    return "".join((*pieces, "$")).translate(_INVALID_BYTES)


def _check(text: str) -> None:
    """Refuse patterns that are malformed in Go's filepath.Match: unclosed sets, and an escape character at the end."""
    position = 0
    while position < len(text):
        character = text[position]
        position += 1
        if character == "\\":
            if position == len(text):
                raise _malformed()
            position += 1
        elif character == "[":
            position = _check_set(text, position + text.startswith("^", position))


def _check_set(text: str, position: int) -> int:
    """Return the position after a set."""
    start = position
    while position == start or not text.startswith("]", position):
        position = _check_letter(text, position)
        if text.startswith("-", position):
            position = _check_letter(text, position + 1)
    return position + 1


def _check_letter(text: str, position: int) -> int:
    if text[position : position + 1] in ("", "-", "]"):
        raise _malformed()
    position += 2 if text[position] == "\\" else 1
    if position >= len(text):
        raise _malformed()
    return position


def _malformed() -> Rejected:
    return Rejected(Reason.INVALID, "syntax error in pattern")


def _too_many() -> Rejected:
    return Rejected(Reason.INVALID, f"more than {PATTERNS_MAX} patterns, or {TEXT_LENGTH_MAX} characters in them")
