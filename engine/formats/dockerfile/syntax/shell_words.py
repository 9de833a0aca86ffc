"""Words with shell syntax: quotes, escapes, and variables with all their operators.

Owns: `expand`, which replaces variables, removes quotes, and splits the result into words.
Source: BuildKit's frontend/dockerfile/shell, whose sample tables are rewritten in
tests/unit/formats/dockerfile/test_words.py.

Patterns of `${a#p}` use RE2. Results have no limit here, although `ENV a=$a$a` doubles with each line: call this only
in the sandbox (engine/drivers/linux/dockerfiles).
"""

from collections.abc import Mapping
from functools import lru_cache

import msgspec

from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.lib.gocompat import regexp
from engine.lib.gocompat.regexp import Pattern
from engine.lib.gocompat.regexp_limits import compiled
from engine.lib.gocompat.text import SPACES, quoted

_SPECIAL = frozenset("@*#?-$!0")
_HEREDOC = regexp.compile(r"<<[\t\r ]*")
"""Spaces between `<<` and the name belong to the word."""


class Expansion(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `expand`.

    Attributes:
        words: The text, split at spaces outside quotes.
        matched: The variables that were set, in order.
        unmatched: The variables that were not set, in order.
    """

    text: str
    words: tuple[str, ...] = ()
    matched: tuple[str, ...] = ()
    unmatched: tuple[str, ...] = ()


class Rules(msgspec.Struct, frozen=True, kw_only=True):
    """How a text is expanded.

    Attributes:
        escape: The escape character.
        raw_quotes: Quotes are kept.
        raw_escapes: Escape characters are kept.
        no_quotes: Quotes have no meaning.
        keep_unset: Variables that are not set are kept.
    """

    escape: str = "\\"
    raw_quotes: bool = False
    raw_escapes: bool = False
    no_quotes: bool = False
    keep_unset: bool = False


def expand(text: str, environment: Mapping[str, str], rules: Rules | None = None) -> Expansion:
    """Replace variables and process quotes. Raises DockerfileSyntaxError."""
    rules = rules or Rules()
    if not any(character in text for character in ("$", "'", '"', "<", rules.escape)):
        return Expansion(text=text, words=tuple(word for word in text.translate(_TO_BLANK).split(" ") if word))
    reader = _Reader(text, environment, rules)
    try:
        result, words = reader.until("", rules.raw_escapes)
    except DockerfileSyntaxError as error:
        message = f"failed to process {quoted(text)}: {error.message}"
        raise DockerfileSyntaxError(message, unmatched=tuple(reader.unmatched)) from None
    return Expansion(text=result, words=words, matched=tuple(reader.matched), unmatched=tuple(reader.unmatched))


_TO_BLANK = str.maketrans(dict.fromkeys(SPACES, " "))


class _Words:
    """Collects words, which end at spaces outside quotes."""

    def __init__(self) -> None:
        self._parts: list[str] = []
        self._words: list[str] = []

    def add(self, text: str) -> None:
        """Add text that may contain spaces."""
        first, *rest = text.translate(_TO_BLANK).split(" ")
        self.add_quoted(first)
        for word in rest:
            self._end()
            self.add_quoted(word)

    def add_quoted(self, text: str) -> None:
        if text:
            self._parts.append(text)

    def _end(self) -> None:
        if self._parts:
            self._words.append("".join(self._parts))
            self._parts.clear()

    def finish(self) -> tuple[str, ...]:
        self._end()
        return tuple(self._words)


class _Reader:
    """One pass over a text; `position` is the end of what was read."""

    def __init__(self, text: str, environment: Mapping[str, str], rules: Rules) -> None:
        self.text = text
        self._encoded = regexp.Text(text)
        self.position = 0
        self.environment = environment
        self.rules = rules
        self.matched: dict[str, None] = {}
        self.unmatched: dict[str, None] = {}
        quotes = "" if rules.no_quotes else "'\""
        self._literal = regexp.compile(f"[^{regexp.escape('$<}/' + quotes + rules.escape)}]+")
        self._quoted_literal = regexp.compile(f"[^{regexp.escape('$' + chr(34) + rules.escape)}]+")

    def peek(self) -> str:
        return self.text[self.position : self.position + 1]

    def next(self) -> str:
        character = self.peek()
        self.position += 1 if character else 0
        return character

    def until(self, stop: str, raw_escapes: bool, is_pattern: bool = False) -> tuple[str, tuple[str, ...]]:
        """Read up to and including the stop character, or to the end if it is "".

        In a pattern, an escape character between quotes is doubled, so that it matches itself.
        """
        parts: list[str] = []
        words = _Words()
        while character := self.peek():
            if character == stop:
                self.position += 1
                return "".join(parts), words.finish()
            if character == "$":
                part = self._variable(raw_escapes)
                words.add(part)
            elif character == "'" and not self.rules.no_quotes:
                part = self._single_quoted()
                if is_pattern:
                    part = part.replace(self.rules.escape, 2 * self.rules.escape)
                words.add_quoted(part)
            elif character == '"' and not self.rules.no_quotes:
                part = self._double_quoted(raw_escapes, is_pattern)
                words.add_quoted(part)
            elif character == self.rules.escape:
                self.position += 1
                escaped = self.next()
                part = character + escaped if raw_escapes else escaped
                words.add_quoted(part)
            elif character == "<":
                part = self._match(_HEREDOC) or self.next()
                words.add_quoted(part)
            else:
                part = self._match(self._literal) or self.next()
                words.add(part)
            parts.append(part)
        if stop:
            raise DockerfileSyntaxError(f"unexpected end of statement while looking for matching {stop}")
        return "".join(parts), words.finish()

    def _match(self, pattern: regexp.Pattern) -> str:
        """Read letters without a special meaning at once."""
        match = pattern.match(self._encoded, self.position)
        if match is None:
            return ""
        self.position = match.end()
        return match[0]

    def _single_quoted(self) -> str:
        """Read everything up to the next single quote, unchanged."""
        end = self.text.find("'", self.position + 1)
        if end < 0:
            self.position = len(self.text)
            raise DockerfileSyntaxError("unexpected end of statement while looking for matching single-quote")
        start = self.position
        self.position = end + 1
        return self.text[start : end + 1] if self.rules.raw_quotes else self.text[start + 1 : end]

    def _double_quoted(self, raw_escapes: bool, is_pattern: bool) -> str:
        """Read up to the next double quote.

        Variables are replaced, and `"`, `$` and the escape character can be escaped.
        """
        self.position += 1
        parts: list[str] = []
        while character := self.peek():
            if character == '"':
                self.position += 1
                text = "".join(parts)
                return f'"{text}"' if self.rules.raw_quotes else text
            if character == "$":
                parts.append(self._variable(raw_escapes))
            elif character == self.rules.escape:
                self.position += 1
                following = self.peek()
                if following and following in ('"', "$", self.rules.escape):
                    parts.append(character + self.next() if raw_escapes else self.next())
                elif following:
                    is_doubled = raw_escapes and (is_pattern or not self.rules.raw_quotes)
                    parts.append(2 * character if is_doubled else character)
            else:
                parts.append(self._match(self._quoted_literal))
        raise DockerfileSyntaxError("unexpected end of statement while looking for matching double-quote")

    # -- variables -----------------------------------------------------------------------------------------------------

    def _get(self, name: str) -> str | None:
        value = self.environment.get(name)
        (self.unmatched if value is None else self.matched)[name] = None
        return value

    def _name(self) -> str:
        """Read digits, one special character, or letters, digits and `_`; "" if there is none of them."""
        start = self.position
        first = self.peek()
        if first.isdecimal():
            while self.peek().isdecimal():
                self.position += 1
        elif first in _SPECIAL and first:
            self.position += 1
        else:
            while (character := self.peek()) and (character == "_" or character.isalpha() or character.isdecimal()):
                self.position += 1
        return self.text[start : self.position]

    def _variable(self, raw_escapes: bool) -> str:
        self.position += 1
        if self.peek() == "{":
            self.position += 1
            return self._braced()
        name = self._name()
        if not name:
            return "$"
        value_or_none = self._get(name)
        return f"${name}" if value_or_none is None and self.rules.keep_unset else value_or_none or ""

    def _braced(self) -> str:
        if not self.peek():
            raise DockerfileSyntaxError("syntax error: missing '}'")
        if self.peek() in "{}:":
            raise DockerfileSyntaxError("syntax error: bad substitution")
        name = self._name()
        operator = self.next()
        if operator == "}":
            value = self._get(name)
            return f"${{{name}}}" if value is None and self.rules.keep_unset else value or ""
        if operator == "/":
            return self._replaced(name)
        full_operator = operator
        if operator == ":":
            operator = self.next()
            full_operator += operator
        if not operator or operator not in "+-?#%" or (len(full_operator) > 1 and operator in "#%"):
            raise DockerfileSyntaxError(f"unsupported modifier ({full_operator or chr(0xFFFD)}) in substitution")
        is_pattern = operator in "#%"
        word = self._operand("}", raw_escapes=is_pattern, is_pattern=is_pattern)
        value = self._get(name)
        if value is None and self.rules.keep_unset:
            return f"${{{name}{full_operator}{word}}}"
        if is_pattern:
            return _trimmed(value or "", operator, word)
        return _apply_default(name, value, full_operator, word)

    def _operand(self, stop: str, *, raw_escapes: bool, is_pattern: bool) -> str:
        try:
            return self.until(stop, raw_escapes, is_pattern)[0]
        except DockerfileSyntaxError:
            if not self.peek():
                missing = "'}'" if stop == "}" else "'/' in ${}"
                raise DockerfileSyntaxError(f"syntax error: missing {missing}") from None
            raise

    def _replaced(self, name: str) -> str:
        """`${a/pattern/text}` replaces the first match, `${a//pattern/text}` all."""
        replace_all = self.peek() == "/"
        self.position += replace_all
        pattern = self._operand("/", raw_escapes=True, is_pattern=True)
        replacement = self._operand("}", raw_escapes=True, is_pattern=False)
        value = self._get(name)
        if value is None and self.rules.keep_unset:
            return f"${{{name}/{pattern}/{replacement}}}"
        return _substituted(value or "", pattern, replacement, replace_all)


def _apply_default(name: str, value: str | None, operator: str, word: str) -> str:
    """`-`, `+` and `?`; with a colon an empty value counts as unset."""
    is_missing = value is None or (operator[0] == ":" and not value)
    match operator[-1]:
        case "-":
            return word if is_missing else value or ""
        case "+":
            return "" if is_missing else word
    if is_missing:
        state = "unset" if value is None else "empty"
        raise DockerfileSyntaxError(f"{name}: {word or f'is not allowed to be {state}'}")
    return value or ""


# -- patterns ----------------------------------------------------------------------------------------------------------


@lru_cache(maxsize=64)
def _pattern(text: str, greedy: bool, anchored: bool) -> Pattern:
    """Convert a shell pattern of `*`, `?` and escapes to a regular expression."""
    pieces = ["^"] if anchored else []
    letters = iter(range(len(text)))
    for index in letters:
        character = text[index]
        following = text[index + 1 : index + 2]
        if character == "*":
            pieces.append(".*" if greedy else ".*?")
        elif character == "?":
            pieces.append(".")
        elif character != "\\":
            pieces.append("\\" + character if character in "[]{}.+()|^$" else character)
        elif following and following in "*?\\":
            pieces.append("\\" + following)
            next(letters)
        elif not following or following not in "}/":
            escaped = following or "\ufffd"
            raise DockerfileSyntaxError(f"invalid pattern ({text}) in substitution: invalid escape '\\{escaped}'")
    try:
        return compiled("".join(pieces))
    except ValueError as error:
        raise DockerfileSyntaxError(f"invalid pattern ({text}) in substitution: {error}") from error


def _trimmed(value: str, operator: str, word: str) -> str:
    """`#` removes the shortest match from the start, `##` the longest; `%` and `%%` from the end."""
    greedy = word.startswith(operator)
    word = word[1:] if greedy else word
    if operator == "#":
        return value[_prefix_length(value, _pattern(word, greedy, True)) :]
    backwards = value[::-1]
    return backwards[_prefix_length(backwards, _pattern(_reversed(word), greedy, True)) :][::-1]


def _prefix_length(value: str, pattern: Pattern) -> int:
    match = pattern.search(value)
    return match.end() if match else 0


def _reversed(pattern: str) -> str:
    """Return the reversed pattern, with escapes still before the escaped character."""
    return "".join(regexp.findall(r"(?s)\\.|.", pattern)[::-1])


def _substituted(value: str, pattern: str, replacement: str, replace_all: bool) -> str:
    expression = _pattern(pattern, True, False)
    parts: list[str] = []
    position = 0
    for match in expression.finditer(value):
        parts += (value[position : match.start()], replacement)
        position = match.end()
        if not replace_all:
            break
    return "".join((*parts, value[position:]))
