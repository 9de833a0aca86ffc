"""Splits a joined line into keyword, flags and arguments. Each instruction has its own syntax."""

import json
from collections.abc import Callable, Mapping, Sequence

import msgspec

from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.lib.gocompat import regexp
from engine.lib.gocompat.text import SPACES, quoted

_BLANKS = regexp.compile(r"[\t\v\f\r ]+")


class Arguments(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of an instruction.

    Attributes:
        values: The arguments. For ENV and LABEL in threes: name, value, and `=`, or "" for the old form; with
            `--unset` they are only names. For ONBUILD the inner keyword comes first.
        is_json: They were written as a JSON array.
    """

    values: tuple[str, ...] = ()
    is_json: bool = False


def parse_arguments(keyword: str, flags: Sequence[str], text: str, escape: str) -> Arguments:
    """Parse the text after the flags. Raises DockerfileSyntaxError.

    An unknown instruction has no arguments, and instructions.py refuses it.
    """
    parser = _PARSERS.get(keyword.lower())
    if keyword.lower() in ("env", "label") and any(flag.lower() in ("--unset", "--unset=true") for flag in flags):
        parser = _names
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
        character = text[position]
        position += 1
        if character == quote:
            quote = ""
        elif character == escape:
            parts.append(text[position : position + 1])
            position += 1
        elif quote:
            parts.append(character)
        elif character in "'\"":
            quote = character
        elif character in SPACES:
            return "".join(parts), position - 1
        else:
            parts.append(character)
    return "".join(parts), len(text)


# -- words -------------------------------------------------------------------------------------------------------------


def _quoted_words(text: str, escape: str) -> list[str]:
    """Split at spaces outside quotes. Quotes and escapes are kept for the expansion of variables."""
    tokens = []
    parts: list[str] = []
    quote = ""
    position = 0
    while position < len(text):
        character = text[position]
        position += 1
        if not quote and character in SPACES:
            if parts:
                tokens.append("".join(parts))
                parts = []
            continue
        if character == quote:
            quote = ""
        elif character == escape and quote != "'":
            if position == len(text):
                break  # an escape character at the end has no meaning
            character += text[position]
            position += 1
        elif not quote and character in "'\"":
            quote = character
        parts.append(character)
    return [*tokens, "".join(parts)] if parts else tokens


def _pairs(keyword: str) -> Callable[[str, str], Arguments]:
    """`a=b c="d e"`, or the old form `a the rest`."""

    def parse(text: str, escape: str) -> Arguments:
        tokens = _quoted_words(text, escape)
        if not tokens:
            return Arguments()
        if "=" not in tokens[0]:
            parts = _BLANKS.split(text, maxsplit=1)
            if len(parts) < 2:
                raise DockerfileSyntaxError(f"{keyword} must have two arguments")
            return Arguments(values=(parts[0], parts[1], ""))
        values: list[str] = []
        for word in tokens:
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


def _single_value(text: str, escape: str) -> Arguments:
    return Arguments(values=(text,))


# -- JSON --------------------------------------------------------------------------------------------------------------


def _json(text: str) -> Arguments | None:
    """Return a JSON array of strings; None if it is not an array, which then is a shell command."""
    if not text.startswith("["):
        return None
    try:
        elements = json.loads(text, parse_constant=_no_constant, parse_int=float)
    except ValueError, RecursionError:
        return None
    if not all(isinstance(element, str) for element in elements):
        raise DockerfileSyntaxError("when using JSON array syntax, arrays must be comprised of strings only")
    return Arguments(values=tuple(_without_surrogates(element) for element in elements), is_json=True)


def _no_constant(name: str) -> None:
    raise ValueError(name)


def _without_surrogates(text: str) -> str:
    # A single `"\ud800"` is not a character; Go replaces it by U+FFFD.
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _json_or_single_value(text: str, escape: str) -> Arguments:
    return _json(text) or _single_value(text, escape)


def _json_or_blank_separated(text: str, escape: str) -> Arguments:
    return _json(text) or _blank_separated(text, escape)


def _health(text: str, escape: str) -> Arguments:
    """`NONE`, or `CMD` and a command in either form."""
    kind, *rest = regexp.compile(f"[{SPACES}]+").split(text, maxsplit=1)
    if not rest or not rest[0]:
        return Arguments(values=(kind,))
    command = _json_or_single_value(rest[0], escape)
    return msgspec.structs.replace(command, values=(kind, *command.values))


def _inner(text: str, escape: str) -> Arguments:
    """Check the instruction after ONBUILD like a separate one.

    Another ONBUILD is refused later, so its own inner instruction is not read.
    """
    keyword, flags, rest = split_command(text, escape)
    if keyword.lower() == "onbuild":
        return Arguments(values=(keyword,))
    inner = parse_arguments(keyword, flags, rest, escape)
    return msgspec.structs.replace(inner, values=(keyword, *inner.values))


_PARSERS: Mapping[str, Callable[[str, str], Arguments]] = {
    "add": _json_or_blank_separated,
    "arg": _names,
    "cmd": _json_or_single_value,
    "copy": _json_or_blank_separated,
    "entrypoint": _json_or_single_value,
    "env": _pairs("ENV"),
    "expose": _blank_separated,
    "from": _blank_separated,
    "healthcheck": _health,
    "label": _pairs("LABEL"),
    "maintainer": _single_value,
    "onbuild": _inner,
    "run": _json_or_single_value,
    "shell": _json_or_single_value,
    "stopsignal": _single_value,
    "user": _single_value,
    "volume": _json_or_blank_separated,
    "workdir": _single_value,
}
