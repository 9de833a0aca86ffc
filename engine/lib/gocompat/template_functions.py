"""The functions that every Go template has. They raise TypeError or ValueError. Source: Go's text/template, fmt."""

import itertools
import json
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import quote_plus

from engine.lib.gocompat import regexp

TEXT_LENGTH_MAX = 8 << 20
_HTML = str.maketrans({"\0": "\ufffd", '"': "&#34;", "'": "&#39;", "&": "&amp;", "<": "&lt;", ">": "&gt;"})
_VERB = regexp.compile(r"%([-0]?)([0-9]{0,3})(.?)")


def printed(value: object) -> str:
    """Format a value as fmt.Print does."""
    match value:
        case None:
            return "<no value>"
        case bool():
            return str(value).lower()
        case Mapping():
            return "map[" + " ".join(f"{key}:{printed(value[key])}" for key in sorted(value)) + "]"
        case str():
            return value
        case Sequence():
            return "[" + " ".join(printed(item) for item in value) + "]"
        case _:
            return str(value() if callable(value) else value)


def joined(parts: Iterable[str], separator: str = "") -> str:
    """Like `str.join`, but stops before the result fills the memory."""
    pieces = []
    length_left = TEXT_LENGTH_MAX
    for part in parts:
        pieces.append(part)
        if (length_left := length_left - len(part) - len(separator)) < 0:
            raise ValueError("the result is too long")
    return separator.join(pieces)


def _compare(predicate: Callable[[Any, Any], bool], first: object, *others: object) -> bool:
    if not others:
        raise ValueError("missing argument for comparison")
    if any(type(first) is not type(other) and None not in (first, other) for other in others):
        raise ValueError("incompatible types for comparison")
    return any(predicate(first, other) for other in others)


def _print(*values: object) -> str:
    """Go puts a space between two values of which neither is a string."""
    pairs = itertools.pairwise(("", *values))
    return joined((" " if str not in (type(before), type(value)) else "") + printed(value) for before, value in pairs)


def _formatted(template: str, values: list[object]) -> Iterator[str]:
    for index, piece in enumerate(template.split("%%")):
        yield "%" if index else ""
        yield from _formatted_piece(piece, values) if "%" in piece else (piece,)


def _formatted_piece(template: str, values: list[object]) -> Iterator[str]:
    position = 0
    for match in _VERB.finditer(template):
        flag, width, verb = match.groups()
        yield template[position : match.start()]
        position = match.end()
        if not values or type(values[0]) is not {"s": str, "q": str, "d": int, "t": bool, "v": type(values[0])}.get(
            verb
        ):
            raise ValueError(f"%{verb} is not implemented, or has no value of its type")
        text = json.dumps(values.pop(0), ensure_ascii=False) if verb == "q" else printed(values.pop(0))
        yield {"-": text.ljust, "0": text.zfill, "": text.rjust}[flag](int(width or 0))
    if values:
        raise ValueError("more values than verbs")
    yield template[position:]


def _slice(value: str | list[object], start: int = 0, end: int | None = None) -> object:
    # The indexes of a string count bytes.
    sequence = value.encode(errors="surrogateescape") if isinstance(value, str) else value
    end = len(sequence) if end is None else end
    if not 0 <= start <= end <= len(sequence):
        raise ValueError(f"index out of range: {end if end > len(sequence) else start}")
    return sequence[start:end].decode(errors="replace") if isinstance(sequence, bytes) else sequence[start:end]


BUILTINS: Mapping[str, Callable[..., object]] = {
    **{name: partial(_compare, getattr(operator, name)) for name in ("eq", "ne", "lt", "le", "gt", "ge")},
    "and": lambda *values: next((value for value in values if not value), values[-1]),
    "or": lambda *values: next(filter(None, values), values[-1]),
    "not": operator.not_,
    "len": len,
    "slice": _slice,
    "html": lambda *values: _print(*values).translate(_HTML),
    "urlquery": lambda *values: quote_plus(_print(*values), errors="surrogateescape"),
    "print": _print,
    "println": lambda *values: joined(map(printed, values), " ") + "\n",
    "printf": lambda form, *values: joined(_formatted(form, list(values))),
}
