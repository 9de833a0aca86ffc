"""Text as Go parses and prints it, where a Dockerfile or an error message depends on the details."""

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
    """Format a string as Go's `%q` does."""
    return '"' + "".join(_ESCAPES.get(character) or _printable(character) for character in text) + '"'


def _printable(character: str) -> str:
    if character.isascii() and character.isprintable():
        return character
    number = ord(character)
    if 0xDC80 <= number <= 0xDCFF:  # invalid UTF-8
        return f"\\x{number - 0xDC00:02x}"
    if unicodedata.category(character)[0] in "LMNPS":
        return character
    return f"\\x{number:02x}" if number < 0x80 else f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


def quoted_all(texts: Iterable[str]) -> str:
    """Format a list of strings as Go's `%q` does."""
    return "[" + " ".join(quoted(text) for text in texts) + "]"


def suggestion(word: str, options: Iterable[str], case_sensitive: bool = True) -> str:
    """Return ` (did you mean x?)` for the nearest option that differs by less than three letters, else ""."""
    match = nearest(word, options, case_sensitive)
    return f" (did you mean {match}?)" if match else ""


def nearest(word: str, options: Iterable[str], case_sensitive: bool = True) -> str:
    """Return the nearest option; "" if none is similar, or if the word is an option itself."""
    target = word if case_sensitive else word.lower()
    best_option = ""
    best_distance = _SUGGESTION_DISTANCE
    candidates = tuple(options)
    if len(candidates) > _OPTIONS_MAX or len(word) > _WORD_LENGTH_MAX:
        return ""
    for candidate in candidates:
        option = candidate if case_sensitive else candidate.lower()
        if option == target:
            return ""
        if abs(len(option) - len(target)) < best_distance and (distance := _distance(target, option)) < best_distance:
            best_option = option
            best_distance = distance
    if case_sensitive or word == word.lower():
        return best_option
    return best_option.upper() if word == word.upper() else best_option


def _distance(first: str, second: str) -> int:
    """Return Levenshtein's distance, up to the limit for suggestions."""
    while first and second and first[0] == second[0]:
        first = first[1:]
        second = second[1:]
    while first and second and first[-1] == second[-1]:
        first = first[:-1]
        second = second[:-1]
    row: Sequence[int] = range(len(second) + 1)
    for i, letter in enumerate(first, start=1):
        next_row = [i]
        for j, other_letter in enumerate(second, start=1):
            next_row.append(min(row[j] + 1, next_row[j - 1] + 1, row[j - 1] + (letter != other_letter)))
        row = next_row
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
