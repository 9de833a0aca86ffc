"""Parser directives: comments at the top of a Dockerfile that define how it is read.

These are `# syntax=`, `# escape=` and `# check=`. An unknown directive ends the search, and so does any other line.
"""

import json
from collections.abc import Iterator

import msgspec

from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges, lines
from engine.lib.gocompat import regexp
from engine.lib.gocompat.text import SPACES

_KNOWN = frozenset({"syntax", "escape", "check"})
_DIRECTIVE = regexp.compile(r"([a-zA-Z][a-zA-Z0-9]*)[\t\n\f\r ]*=[\t\n\f\r ]*(.+?)[\t\n\f\r ]*")
BOM = b"\xef\xbb\xbf"


class Directive(msgspec.Struct, frozen=True, kw_only=True):
    """A parser directive, with its name in lower case."""

    name: str
    value: str
    ranges: Ranges = ()


class DirectiveReader:
    """Reads lines in order, and detects the end of the directives."""

    def __init__(self, comment: str = "#", line: int = 0) -> None:
        self._comment = comment
        self._line = line
        self._seen: set[str] = set()
        self._is_done = False

    def read(self, line: str) -> Directive | None:
        """Return the directive of a line. Raises DockerfileSyntaxError for a repeated one."""
        self._line += 1
        if self._is_done:
            return None
        match = None
        if line.startswith(self._comment):
            match = _DIRECTIVE.fullmatch(line.removeprefix(self._comment).lstrip(SPACES))
        name = match[1].lower() if match else ""
        if match is None or name not in _KNOWN:
            self._is_done = True
            return None
        if name in self._seen:
            raise DockerfileSyntaxError(f"only one {name} parser directive can be used")
        self._seen.add(name)
        return Directive(name=name, value=match[2], ranges=lines(self._line, self._line))


def directive(name: str, data: bytes) -> Directive | None:
    """Return a directive of the file, which may begin with a `#!` line."""
    return _first(name, *_without_shebang(data), "#")


def syntax(data: bytes) -> Directive | None:
    """Return the frontend that the file requests.

    That is `# syntax=`, or, for files that are not Dockerfiles, `// syntax=` or `{"syntax": "..."}`.
    """
    rest, line = _without_shebang(data)
    comment = _first("syntax", rest, line, "#") or _first("syntax", rest, line, "//")
    if comment or not rest.lstrip().startswith(b"{"):
        return comment
    try:
        document = json.loads(rest)
    except ValueError, RecursionError:
        return None
    value = document.get("syntax") if isinstance(document, dict) else None
    return Directive(name="syntax", value=value, ranges=lines(line, line)) if isinstance(value, str) else None


def _without_shebang(data: bytes) -> tuple[bytes, int]:
    """Return the file without a `#!` line, and the number of removed lines."""
    data = data.removeprefix(BOM)
    return (data.partition(b"\n")[2], 1) if data.startswith(b"#!") else (data, 0)


def _first(name: str, data: bytes, line: int, comment: str) -> Directive | None:
    reader = DirectiveReader(comment, line)
    try:
        for text in _texts(data):
            candidate = reader.read(text)
            if candidate is None:
                return None
            if candidate.name == name:
                return candidate
    except DockerfileSyntaxError:
        pass  # the parser reports it
    return None


def _texts(data: bytes) -> Iterator[str]:
    """Yield lines without copying the whole file, because directives are few."""
    start = 0
    while start < len(data):
        end = data.find(b"\n", start)
        end = len(data) if end < 0 else end
        yield data[start:end].removesuffix(b"\r").decode(errors="replace")
        start = end + 1
