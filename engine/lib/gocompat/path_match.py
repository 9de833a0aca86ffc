"""Go's filepath.Match for one name: `*`, `?`, `[a-z]`, `[^a]`, and a backslash to escape a character.

The time is limited by the product of the lengths: after a mismatch, only the last `*` is tried again. Standard library
only.
"""

from collections.abc import Iterator

ANY_NUMBER = None
Token = tuple[bool, tuple[tuple[str, str], ...]] | None
"""(whether it is negated, ranges of characters), or ANY_NUMBER of characters"""
_ANY_CHARACTER: Token = (True, ())


class PatternError(ValueError):
    """The pattern is invalid."""

    def __init__(self) -> None:
        super().__init__("syntax error in pattern")


def name_matches(pattern: str, name: str) -> bool:
    """Whether the pattern matches a whole name without slashes. Raises PatternError."""
    tokens = tuple(_tokens(pattern))
    token_index = 0
    position = 0
    last_star = -1
    star_position = 0
    while position < len(name):
        if token_index < len(tokens) and tokens[token_index] is ANY_NUMBER:
            last_star = token_index
            star_position = position
            token_index += 1
        elif token_index < len(tokens) and _matches_character(tokens[token_index], name[position]):
            token_index = token_index + 1
            position = position + 1
        elif last_star >= 0:
            star_position += 1
            token_index = last_star + 1
            position = star_position
        else:
            return False
    return all(token is ANY_NUMBER for token in tokens[token_index:])


def _matches_character(token: Token, character: str) -> bool:
    assert token is not None, "the caller has looked"
    negated, ranges = token
    return any(low <= character <= high for low, high in ranges) is not negated


def _tokens(pattern: str) -> Iterator[Token]:
    characters = iter(pattern)
    for character in characters:
        if character == "*":
            yield ANY_NUMBER
        elif character == "?":
            yield _ANY_CHARACTER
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
        high = low
        character = _next(characters)
        if character == "-":
            high = _member(_next(characters), characters)
            character = _next(characters)
        ranges.append((low, high))
    return negated, tuple(ranges)


def _member(character: str, characters: Iterator[str]) -> str:
    if character in "-]":
        raise PatternError
    return _next(characters) if character == "\\" else character


def _next(characters: Iterator[str]) -> str:
    character = next(characters, "")
    if not character:
        raise PatternError
    return character
