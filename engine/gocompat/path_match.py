"""Go's filepath.Match for one name: `*`, `?`, `[a-z]`, `[^a]`, and a backslash to escape a character.

The time is limited by the product of the lengths: after a mismatch, only the last `*` is tried again. Standard library
only.
"""

from __future__ import annotations

from collections.abc import Iterator

ANY_NUMBER = None
Token = tuple[bool, tuple[tuple[str, str], ...]] | None
"""(whether it is negated, ranges of characters), or ANY_NUMBER of characters"""
_EVERY: Token = (True, ())


class PatternError(ValueError):
    """The pattern is invalid."""

    def __init__(self) -> None:
        super().__init__("syntax error in pattern")


def name_matches(pattern: str, name: str) -> bool:
    """Whether the pattern matches a whole name without slashes. Raises PatternError."""
    tokens = tuple(_tokens(pattern))
    at, position, star, tried = 0, 0, -1, 0
    while position < len(name):
        if at < len(tokens) and tokens[at] is ANY_NUMBER:
            star, tried = at, position
            at += 1
        elif at < len(tokens) and _is_one(tokens[at], name[position]):
            at, position = at + 1, position + 1
        elif star >= 0:
            tried += 1
            at, position = star + 1, tried
        else:
            return False
    return all(token is ANY_NUMBER for token in tokens[at:])


def _is_one(token: Token, character: str) -> bool:
    assert token is not None, "the caller has looked"
    negated, ranges = token
    return any(low <= character <= high for low, high in ranges) is not negated


def _tokens(pattern: str) -> Iterator[Token]:
    characters = iter(pattern)
    for character in characters:
        if character == "*":
            yield ANY_NUMBER
        elif character == "?":
            yield _EVERY
        elif character == "[":
            yield _class(characters)
        else:
            literal = _next(characters) if character == "\\" else character
            yield False, ((literal, literal),)


def _class(characters: Iterator[str]) -> Token:
    """Parse the text after a `[` up to its `]`. An empty class is an error."""
    ranges: list[tuple[str, str]] = []
    character = _next(characters)
    negated = character == "^"
    if negated:
        character = _next(characters)
    while character != "]" or not ranges:
        low = _member(character, characters)
        high, character = low, _next(characters)
        if character == "-":
            high, character = _member(_next(characters), characters), _next(characters)
        ranges.append((low, high))
    return negated, tuple(ranges)


def _member(character: str, characters: Iterator[str]) -> str:
    if character in "-]":
        raise PatternError
    return _next(characters) if character == "\\" else character


def _next(characters: Iterator[str]) -> str:
    found = next(characters, "")
    if not found:
        raise PatternError
    return found
