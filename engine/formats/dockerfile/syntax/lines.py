"""Converts the bytes of a Dockerfile to its instructions: directives, comments, continued lines, heredocs, arguments.

Owns everything that depends on lines; instructions.py interprets the arguments. Source: BuildKit's
frontend/dockerfile/parser, whose sample files are rewritten in tests/unit/formats/dockerfile/test_lines.py.
"""

from collections.abc import Iterator, Mapping
from functools import cached_property

import msgspec

from engine.formats.dockerfile.syntax.arguments import Arguments, parse_arguments, split_command
from engine.formats.dockerfile.syntax.directives import BOM, DirectiveReader
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges, lines
from engine.formats.dockerfile.syntax.shell_words import Rules, expand
from engine.lib.gocompat import regexp
from engine.lib.gocompat.text import SPACES, quoted

LINE_LENGTH_MAX = 65_535
INSTRUCTIONS_MAX = 10_000
"""Bounds the steps that the engine solves for one Dockerfile."""
_HEREDOC = regexp.compile(r"([0-9]*)<<(-?)[\t\n\f\r ]*([^<]*)")
_WITH_HEREDOCS = frozenset({"add", "copy", "run"})
_RAW = Rules(raw_quotes=True, keep_unset=True)
_NO_VARIABLES: Mapping[str, str] = {}


class Heredoc(msgspec.Struct, frozen=True, kw_only=True):
    """A here-document.

    Attributes:
        is_expanded: Variables in it are replaced, because no part of its name is quoted.
        is_chomped: `<<-`: leading tabs are removed.
        content: May contain surrogates for invalid UTF-8.
    """

    name: str
    is_expanded: bool = True
    is_chomped: bool = False
    content: str = ""

    @property
    def text(self) -> str:
        return chomped(self.content) if self.is_chomped else self.content


class Line(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """One instruction, with its continued lines joined.

    Attributes:
        keyword: The instruction's keyword, as written.
        original: The whole text.
        comments: The comments directly above it.
    """

    keyword: str
    original: str
    arguments: Arguments
    flags: tuple[str, ...] = ()
    heredocs: tuple[Heredoc, ...] = ()
    comments: tuple[str, ...] = ()
    start: int = 0
    end: int = 0

    @cached_property
    def ranges(self) -> Ranges:
        """Cached, because an instruction of many lines needs them for each of its arguments."""
        return lines(self.start, self.end)


class ParsedFile(msgspec.Struct, frozen=True, kw_only=True):
    """The instructions of a file, not interpreted yet.

    Attributes:
        empty_continuations: The lines at which an instruction continues after an empty line.
    """

    lines: tuple[Line, ...]
    escape: str = "\\"
    empty_continuations: tuple[int, ...] = ()


def parse(data: bytes) -> ParsedFile:
    """Read a Dockerfile. Raises DockerfileSyntaxError with the lines."""
    return _Parser(data).parse()


class _Parser:
    """Reads a file line by line. `number` is the line that was read last."""

    def __init__(self, data: bytes) -> None:
        self._source = _source_lines(data.removeprefix(BOM))
        self.number = 0
        self.is_too_long = False
        self._directives = DirectiveReader()
        self._set_escape("\\")

    def _set_escape(self, escape: str) -> None:
        if escape not in ("\\", "`"):
            raise DockerfileSyntaxError(f"invalid escape token '{escape}' does not match ` or \\")
        self.escape = escape

    def _read(self) -> str | None:
        """Return the next line with its end; None after the last one, and for one that is too long."""
        line = None if self.is_too_long else next(self._source, None)
        if line is not None and len(line.removesuffix(b"\n")) > LINE_LENGTH_MAX:
            self.is_too_long = True
            return None
        if line is None:
            return None
        return line.decode(errors="surrogateescape")

    def parse(self) -> ParsedFile:
        instructions: list[Line] = []
        comments: list[str] = []
        empty: list[int] = []
        while (raw := self._read()) is not None:
            if _is_comment(raw):
                comment = raw[1:].strip(SPACES)
                if comment:
                    comments.append(comment)
                else:
                    comments = []
            text = raw.rstrip("\r\n").lstrip(SPACES)
            if self._take_directive(text):
                comments.pop()
            self.number += 1
            if _is_comment(text) or not text:
                continue
            start = self.number
            if len(instructions) == INSTRUCTIONS_MAX:
                raise DockerfileSyntaxError(
                    f"the Dockerfile has more than {INSTRUCTIONS_MAX} instructions", lines(start, start)
                )
            joined, has_empty = self._joined(text)
            if has_empty:
                empty.append(self.number)
            try:
                instructions.append(self._line(joined, tuple(comments), start))
            except DockerfileSyntaxError as error:
                raise error.at(lines(start, self.number)) from None
            comments = []
        if not instructions:
            raise DockerfileSyntaxError("file with no instructions", lines(self.number, 0))
        if self.is_too_long:
            message = f"dockerfile line greater than max allowed size of {LINE_LENGTH_MAX}"
            raise DockerfileSyntaxError(message, lines(self.number, 0))
        return ParsedFile(lines=tuple(instructions), escape=self.escape, empty_continuations=tuple(empty))

    def _take_directive(self, text: str) -> bool:
        try:
            directive = self._directives.read(text)
            if directive is not None and directive.name == "escape":
                self._set_escape(directive.value)
        except DockerfileSyntaxError as error:
            raise error.at(lines(self.number, 0)) from None
        return directive is not None

    def _joined(self, text: str) -> tuple[str, bool]:
        """Return the line joined with its continuations, and whether one of them was empty."""
        parts: list[str] = []
        has_empty = False
        while True:
            trimmed = text.rstrip(" \t")
            if not trimmed.endswith(self.escape) or trimmed.endswith(2 * self.escape):
                return "".join((*parts, text)), has_empty
            parts.append(trimmed[:-1])
            while True:
                raw = self._read()
                if raw is None:
                    return "".join(parts), has_empty
                self.number += 1
                text = raw.rstrip("\r\n")
                if text.strip(SPACES) and not _is_comment(text):
                    break
                has_empty = has_empty or not text.strip(SPACES)

    def _line(self, text: str, comments: tuple[str, ...], start: int) -> Line:
        clean = text.encode(errors="surrogateescape").decode(errors="replace")
        keyword, flags, rest = split_command(clean, self.escape)
        if clean != text and keyword.lower() == "run":
            raise DockerfileSyntaxError("string field contains invalid UTF-8")
        arguments = parse_arguments(keyword, flags, rest, self.escape)
        inner = arguments.values[0] if keyword.lower() == "onbuild" and arguments.values else keyword
        heredocs: tuple[Heredoc, ...] = ()
        if inner.lower() in _WITH_HEREDOCS and not arguments.is_json and "<<" in clean:
            heredocs = tuple(self._content(heredoc) for heredoc in _heredocs(clean))
        return Line(
            keyword=keyword,
            original=clean,
            arguments=arguments,
            flags=flags,
            heredocs=heredocs,
            comments=comments,
            start=start,
            end=self.number,
        )

    def _content(self, heredoc: Heredoc) -> Heredoc:
        """Read up to the line that contains only the heredoc's name."""
        parts: list[str] = []
        while (raw := self._read()) is not None:
            self.number += 1
            end = raw.rstrip("\r\n")
            if (end.lstrip("\t") if heredoc.is_chomped else end) == heredoc.name:
                return msgspec.structs.replace(heredoc, content="".join(parts))
            parts.append(raw)
        raise DockerfileSyntaxError("unterminated heredoc")


def _source_lines(data: bytes) -> Iterator[bytes]:
    start = 0
    while start < len(data):
        end = data.find(b"\n", start) + 1 or len(data)
        yield data[start:end]
        start = end


def _is_comment(text: str) -> bool:
    return text.lstrip(SPACES).startswith("#")


# -- heredocs ----------------------------------------------------------------------------------------------------------


def _heredocs(line: str) -> Iterator[Heredoc]:
    try:
        tokens = expand(line, _NO_VARIABLES, Rules(raw_quotes=True, raw_escapes=True, keep_unset=True)).words
    except DockerfileSyntaxError:
        return  # the shell may report it, because this is part of its command
    for word in tokens:
        if (heredoc := parse_heredoc(word)) is not None:
            yield heredoc


def parse_heredoc(word: str) -> Heredoc | None:
    """Parse `<<NAME`, `<<-NAME` or `3<<"NAME"`; return None for anything else.

    Raises:
        DockerfileSyntaxError: The name has unbalanced quotes.
    """
    match = _HEREDOC.fullmatch(word)
    if match is None or not match[3]:
        return None
    unquoted = expand(match[3], _NO_VARIABLES, Rules(keep_unset=True)).words
    if len(unquoted) != 1:
        return None
    raw = expand(match[3], _NO_VARIABLES, _RAW).words
    if len(raw) != 1:
        raise DockerfileSyntaxError(f"internal lexing of heredoc produced inconsistent results: {quoted(match[3])}")
    quotes = [sum(text.count(quote) for quote in "'\"") for text in (unquoted[0], raw[0])]
    return Heredoc(name=unquoted[0], is_expanded=quotes[0] == quotes[1], is_chomped=bool(match[2]))


def chomped(content: str) -> str:
    """Return the text without the tabs at the beginning of lines."""
    return "\n".join(line.lstrip("\t") for line in content.split("\n"))
