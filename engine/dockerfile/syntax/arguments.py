"""Splits a joined line into keyword, flags and arguments. Each instruction has its own syntax."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping

import msgspec

from engine.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.gocompat import regexp
from engine.gocompat.text import SPACES, quoted

_BLANKS = regexp.compile(r"[\t\v\f\r ]+")


class Arguments(msgspec.Struct, frozen=True, kw_only=True):
    """values: for ENV and LABEL in threes (name, value, `=` or "" for the old form); for ONBUILD the inner keyword
    first. is_json: written as a JSON array."""

    values: tuple[str, ...] = ()
    is_json: bool = False


def parse_arguments(keyword: str, text: str, escape: str) -> Arguments:
    """Return the arguments after the flags. An unknown instruction has none, and instructions.py refuses it. Raises
    DockerfileSyntaxError."""
    parser = _PARSERS.get(keyword.lower())
    return parser(text, escape) if parser and text else Arguments()


# -- flags -------------------------------------------------------------------------------------------------------------


def split_command(line: str, escape: str) -> tuple[str, tuple[str, ...], str]:
    """Return (keyword, flags, the rest)."""
    keyword, *rest = _BLANKS.split(line.strip(SPACES), maxsplit=1)
    if not rest:
        return keyword, (), ""
    flags, end = _flags(rest[0], escape)
    return keyword, flags, rest[0][end:].strip(SPACES)


def _flags(text: str, escape: str) -> tuple[tuple[str, ...], int]:
    """Return the words that begin with `--`, and the start of the rest. A word `--` ends them."""
    flags: list[str] = []
    position = 0
    while True:
        while text[position : position + 1] and text[position] in SPACES:
            position += 1
        if not text.startswith("--", position):
            return tuple(flags), position
        word, position = _flag(text, position, escape)
        if word == "--":
            return tuple(flags), position
        flags.append(word)


def _flag(text: str, position: int, escape: str) -> tuple[str, int]:
    """Return one word without its quotes and escapes, and the position after it."""
    parts: list[str] = []
    quote = ""
    while position < len(text):
        one = text[position]
        position += 1
        if one == quote:
            quote = ""
        elif one == escape:
            parts.append(text[position : position + 1])
            position += 1
        elif quote:
            parts.append(one)
        elif one in "'\"":
            quote = one
        elif one in SPACES:
            return "".join(parts), position - 1
        else:
            parts.append(one)
    return "".join(parts), len(text)


# -- words -------------------------------------------------------------------------------------------------------------


def _quoted_words(text: str, escape: str) -> list[str]:
    """Split at spaces outside quotes. Quotes and escapes are kept for the expansion of variables."""
    words = []
    parts: list[str] = []
    quote = ""
    position = 0
    while position < len(text):
        one = text[position]
        position += 1
        if not quote and one in SPACES:
            if parts:
                words.append("".join(parts))
                parts = []
            continue
        if one == quote:
            quote = ""
        elif one == escape and quote != "'":
            if position == len(text):
                break  # an escape character at the end has no meaning
            one += text[position]
            position += 1
        elif not quote and one in "'\"":
            quote = one
        parts.append(one)
    return [*words, "".join(parts)] if parts else words


def _pairs(what: str) -> Callable[[str, str], Arguments]:
    """`a=b c="d e"`, or the old form `a the rest`."""

    def parse(text: str, escape: str) -> Arguments:
        words = _quoted_words(text, escape)
        if not words:
            return Arguments()
        if "=" not in words[0]:
            parts = _BLANKS.split(text, maxsplit=1)
            if len(parts) < 2:
                raise DockerfileSyntaxError(f"{what} must have two arguments")
            return Arguments(values=(parts[0], parts[1], ""))
        values: list[str] = []
        for word in words:
            name, equals, value = word.partition("=")
            if not equals:
                raise DockerfileSyntaxError(
                    f"Syntax error - can't find = in {quoted(word)}. Must be of the form: name=value"
                )
            values += (name, value, "=")
        return Arguments(values=tuple(values))

    return parse


def _names(text: str, escape: str) -> Arguments:
    return Arguments(values=tuple(_quoted_words(text, escape)))


def _blank_separated(text: str, escape: str) -> Arguments:
    return Arguments(values=tuple(_BLANKS.split(text)))


def _whole(text: str, escape: str) -> Arguments:
    return Arguments(values=(text,))


# -- JSON --------------------------------------------------------------------------------------------------------------


def _json(text: str) -> Arguments | None:
    """Return a JSON array of strings; None if it is not an array, which then is a shell command."""
    if not text.startswith("["):
        return None
    try:
        listed = json.loads(text, parse_constant=_no_constant, parse_int=float)
    except (ValueError, RecursionError):
        return None
    if not all(isinstance(one, str) for one in listed):
        raise DockerfileSyntaxError("when using JSON array syntax, arrays must be comprised of strings only")
    return Arguments(values=tuple(_without_surrogates(one) for one in listed), is_json=True)


def _no_constant(name: str) -> None:
    raise ValueError(name)


def _without_surrogates(text: str) -> str:
    """A single `"\\ud800"` is not a character; Go replaces it by U+FFFD."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _json_or_whole(text: str, escape: str) -> Arguments:
    return _json(text) or _whole(text, escape)


def _json_or_blank_separated(text: str, escape: str) -> Arguments:
    return _json(text) or _blank_separated(text, escape)


def _health(text: str, escape: str) -> Arguments:
    """`NONE`, or `CMD` and a command in either form."""
    kind, *rest = regexp.compile(f"[{SPACES}]+").split(text, maxsplit=1)
    if not rest or not rest[0]:
        return Arguments(values=(kind,))
    command = _json_or_whole(rest[0], escape)
    return msgspec.structs.replace(command, values=(kind, *command.values))


def _inner(text: str, escape: str) -> Arguments:
    """Check the instruction after ONBUILD like a separate one. Another ONBUILD is refused later, so its own inner
    instruction is not read."""
    keyword, _, rest = split_command(text, escape)
    if keyword.lower() == "onbuild":
        return Arguments(values=(keyword,))
    inner = parse_arguments(keyword, rest, escape)
    return msgspec.structs.replace(inner, values=(keyword, *inner.values))


_PARSERS: Mapping[str, Callable[[str, str], Arguments]] = {
    "add": _json_or_blank_separated,
    "arg": _names,
    "cmd": _json_or_whole,
    "copy": _json_or_blank_separated,
    "entrypoint": _json_or_whole,
    "env": _pairs("ENV"),
    "expose": _blank_separated,
    "from": _blank_separated,
    "healthcheck": _health,
    "label": _pairs("LABEL"),
    "maintainer": _whole,
    "onbuild": _inner,
    "run": _json_or_whole,
    "shell": _json_or_whole,
    "stopsignal": _whole,
    "user": _whole,
    "volume": _json_or_blank_separated,
    "workdir": _whole,
}
