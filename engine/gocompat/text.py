"""Texts as Go parses and prints them, where the contents of a Dockerfile or of an error message depend on it."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Sequence

SPACES = "\t\n\v\f\r \x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(map(chr, range(0x2000, 0x200B)))
"""unicode.IsSpace; Python's own `isspace` includes four more control characters."""

_ESCAPES = {
    '"': '\\"',
    "\\": "\\\\",
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
}
_SUGGESTION_DISTANCE = 3
_OPTIONS_MAX = 500
_WORD_LENGTH_MAX = 100


def quoted(text: str) -> str:
    """%q."""
    return '"' + "".join(_ESCAPES.get(one) or _printable(one) for one in text) + '"'


def _printable(one: str) -> str:
    if one.isascii() and one.isprintable():
        return one
    number = ord(one)
    if 0xDC80 <= number <= 0xDCFF:  # invalid UTF-8
        return f"\\x{number - 0xDC00:02x}"
    if unicodedata.category(one)[0] in "LMNPS":
        return one
    return f"\\x{number:02x}" if number < 0x80 else f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


def quoted_all(texts: Iterable[str]) -> str:
    """%q of a list."""
    return "[" + " ".join(quoted(text) for text in texts) + "]"


def suggestion(word: str, options: Iterable[str], case_sensitive: bool = True) -> str:
    """Return ` (did you mean x?)` for the nearest option that differs by less than three letters, else ""."""
    match = nearest(word, options, case_sensitive)
    return f" (did you mean {match}?)" if match else ""


def nearest(word: str, options: Iterable[str], case_sensitive: bool = True) -> str:
    """Return the nearest option; "" if none is similar, or if the word is an option itself."""
    wanted = word if case_sensitive else word.lower()
    found, best = "", _SUGGESTION_DISTANCE
    listed = tuple(options)
    if len(listed) > _OPTIONS_MAX or len(word) > _WORD_LENGTH_MAX:
        return ""
    for given in listed:
        option = given if case_sensitive else given.lower()
        if option == wanted:
            return ""
        if abs(len(option) - len(wanted)) < best and (distance := _distance(wanted, option)) < best:
            found, best = option, distance
    if case_sensitive or word == word.lower():
        return found
    return found.upper() if word == word.upper() else found


def _distance(one: str, other: str) -> int:
    """Return Levenshtein's distance, up to the limit for suggestions."""
    while one and other and one[0] == other[0]:
        one, other = one[1:], other[1:]
    while one and other and one[-1] == other[-1]:
        one, other = one[:-1], other[:-1]
    row: Sequence[int] = range(len(other) + 1)
    for i, letter in enumerate(one, start=1):
        line = [i]
        for j, another in enumerate(other, start=1):
            line.append(min(row[j] + 1, line[j - 1] + 1, row[j - 1] + (letter != another)))
        row = line
        if min(row) >= _SUGGESTION_DISTANCE:
            return _SUGGESTION_DISTANCE
    return row[-1]


def csv_fields(line: str) -> tuple[str, ...]:
    """Return the fields of one line of comma-separated values. Raises ValueError with the message of encoding/csv."""
    if not line:
        raise ValueError("EOF")
    fields = []
    position = 0
    while True:
        if line.startswith('"', position):
            field, position = _quoted_field(line, position + 1)
            fields.append(field)
            if position == len(line):
                return tuple(fields)
            position += 1
            continue
        end = line.find(",", position)
        field = line[position:] if end < 0 else line[position:end]
        if '"' in field:
            column = position + field.index('"') + 1
            raise ValueError(f'parse error on line 1, column {column}: bare " in non-quoted-field')
        fields.append(field)
        if end < 0:
            return tuple(fields)
        position = end + 1


def _quoted_field(line: str, position: int) -> tuple[str, int]:
    """Return the field, and the position after its closing quote, which is a comma or the end."""
    parts = []
    while True:
        end = line.find('"', position)
        if end < 0:
            raise ValueError(f'parse error on line 1, column {position + 1}: extraneous or missing " in quoted-field')
        parts.append(line[position:end])
        position = end + 1
        if line.startswith('"', position):
            parts.append('"')
            position += 1
        elif position == len(line) or line[position] == ",":
            return "".join(parts), position
        else:
            raise ValueError(f'parse error on line 1, column {position}: extraneous or missing " in quoted-field')
