r"""Renders the commands that messages suggest, so that they can be pasted into a POSIX shell.

Paths and names come from clients, images and containers, and root pastes the advice. The literal text of a template is
the command's syntax, and each interpolated value is quoted:

    shell.command(t"docker volume create -o from={path}@{snapshot} copy")
    shell.message(t"{name} is paused. Run `docker unpause {name}`.")

| value | result |
|---|---|
| a list or a tuple | one word for each item; an empty one also removes the space before it |
| a template | a part of the command, with its own syntax and values |
| anything else | one word, or a part of the word that it touches |
| `{path:path}` | gets `./` if it begins with `-` |
| `{name:operand}` | gets `-- ` if it begins with `-`; for the last arguments of a command |

The result has only printable characters, so `printable` leaves it unchanged.
"""

from collections.abc import Iterable
from string.templatelib import Interpolation, Template, convert
from typing import cast

_UNQUOTED = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_@%+=:,./-")


def command(template: Template) -> str:
    """Render a command, or some of its arguments, with all values quoted."""
    text = ""
    open_quote = ""
    for part in template:
        if isinstance(part, str):
            text += part
            open_quote = _open_quote_after(part, open_quote)
        elif words := _words(part):
            # Between the template's own quotes, the value's quotes would have no effect or the opposite one.
            text += words if _UNQUOTED.issuperset(words) else open_quote + words + open_quote
        else:
            text = text.removesuffix(" ")
    return text


def message(template: Template) -> str:
    """Render a text in which `command` renders what is between backticks. The rest is formatted like an f-string."""
    spans: list[list[str | Interpolation[object]]] = [[]]
    for part in template:
        if isinstance(part, str):
            first, *others = part.split("`")
            spans[-1].append(first)
            spans.extend([other] for other in others)
        else:
            spans[-1].append(part)
    return "`".join(command(Template(*span)) if index % 2 else _prose(span) for index, span in enumerate(spans))


def joined(separator: str, templates: Iterable[Template]) -> Template:
    """Combine templates into one. The separator is syntax, such as ` && `."""
    parts: list[str | Interpolation[object]] = []
    for template in templates:
        if parts:
            parts.append(separator)
        parts.extend(template)
    return Template(*parts)


def _prose(parts: Iterable[str | Interpolation[object]]) -> str:
    return "".join(part if isinstance(part, str) else _formatted(part, part.value) for part in parts)


def _formatted(field: Interpolation[object], value: object) -> str:
    if isinstance(value, Template):
        return command(value)
    specification = "" if field.format_spec in {"path", "operand"} else field.format_spec
    return format(convert(value, field.conversion), specification)


def _words(field: Interpolation[object]) -> str:
    if isinstance(field.value, Template):
        return command(field.value)
    is_list = type(field.value) in (list, tuple)  # A named tuple, such as a platform, is one value.
    values = cast("Iterable[object]", field.value) if is_list else [field.value]
    words = [_formatted(field, value) for value in values]
    if field.format_spec == "path":
        words = [f"./{word}" if word.startswith("-") else word for word in words]
    elif field.format_spec == "operand" and any(word.startswith("-") for word in words):
        words.insert(0, "--")
    return " ".join(map(_quoted, words))


def _quoted(word: str) -> str:
    if word and _UNQUOTED.issuperset(word):
        return word
    if word.isprintable():
        # Without double quotes, which the daemon's log would escape.
        return "'" + word.replace("'", r"'\''") + "'"
    return "$'" + "".join(map(_escaped, word)) + "'"


def _escaped(character: str) -> str:
    r"""Return a character as it is written in `$'...'`.

    A quote is `\047`, because `\'` would end the word in a shell without this syntax, such as dash before 0.5.13.
    """
    if character.isprintable() and character not in "'\\":
        return character
    is_undecoded_byte = "\udc80" <= character <= "\udcff"
    encoded = character.encode(errors="surrogateescape" if is_undecoded_byte else "surrogatepass")
    return "".join(f"\\{byte:03o}" for byte in encoded)


def _open_quote_after(syntax: str, open_quote: str) -> str:
    """Return the quote that is open after a literal part of a command, or an empty string."""
    characters = iter(syntax)
    for character in characters:
        if character == "\\" and open_quote != "'":
            next(characters, None)
        elif character == open_quote:
            open_quote = ""
        elif character in "'\"" and not open_quote:
            open_quote = character
    return open_quote
