"""Generates docs/reference/events.md from the event classes.

Run `python -m scripts.reference.events`; with `--check` it only compares.

Owns: the page. A test fails if the page in the tree is outdated.
"""

from __future__ import annotations

import enum
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec

from engine.aggregates.decider import Decider, Event
from engine.aggregates.swarm_catalog import EVERY_DECIDER

PAGE = Path("docs/reference/events.md")

_HEAD = """# Events

Generated from the code by `python -m scripts.reference.events`; do not edit. What a row of the log looks like is told
in [the log](../internals/design/log.md); fields that have their default are left out of the stored payload.
"""

_TABLE = "| field | type | default | meaning |\n|---|---|---|---|\n"


def events_page(deciders: Iterable[Decider[Any]] = EVERY_DECIDER) -> str:
    """Return the whole page."""
    parts = [_HEAD]
    for decider in sorted(deciders, key=lambda decider: decider.name):
        parts.append(f"\n## {decider.name}\n\nStream `{decider.name}:<key>`. {_title_of(decider)}\n")
        parts.extend(_section(event) for event in decider.events)
    parts.append("\n## Values\n\nWhat fields are made of, with their stored names.\n")
    values = _values_of(event for decider in deciders for event in decider.events)
    parts.extend(_value_section(value) for value in sorted(values, key=attrgetter("__name__", "__module__")))
    return "".join(parts)


def _values_of(types: Iterable[Any]) -> set[type]:
    """Return the structs and enumerations in the fields of these types, at any depth."""
    visited: set[type] = set()
    waiting = [field.type for type_ in types for field in msgspec.structs.fields(type_)]
    while waiting:
        type_ = waiting.pop()
        waiting.extend(getattr(type_, "__args__", ()))
        if not isinstance(type_, type) or type_ in visited:
            continue
        if issubclass(type_, msgspec.Struct):
            visited.add(type_)
            waiting.extend(field.type for field in msgspec.structs.fields(type_))
        elif issubclass(type_, enum.Enum):
            visited.add(type_)
    return visited


def _value_section(value: type) -> str:
    text = f"\n### {value.__name__}\n"
    if issubclass(value, enum.Enum):
        return text + "\nOne of " + ", ".join(f"`{member.value}`" for member in value) + ".\n"
    description = _description(value)
    return text + (f"\n{description}\n" if description else "") + "\n" + _TABLE + "".join(_rows(value))


def _section(event: type[Event]) -> str:
    low = " Low retention." if event.RETENTION.value == "low" else ""
    text = f"\n### `{event.NAME}` (version {event.SCHEMA})\n\n"
    description = _description(event)
    text += f"{description}{low}\n" if description or low else f"`{event.__name__}`.\n"
    rows = list(_rows(event))
    if rows:
        text += "\n" + _TABLE + "".join(rows)
    return text


def _rows(event: Any) -> Iterator[str]:
    meanings = _attribute_descriptions(event)
    for field in msgspec.structs.fields(event):
        if field.required:
            default = "required"
        elif field.default is not msgspec.NODEFAULT:
            default = f"`{_default(field.default)}`"
        else:
            default = "empty"
        yield f"| `{field.encode_name}` | `{_type_name(field.type)}` | {default} | {meanings.get(field.name, '')} |\n"


def _default(value: Any) -> str:
    if isinstance(value, msgspec.Struct):
        return f"{type(value).__name__}()"
    return repr(value)


def _type_name(type_: Any) -> str:
    """Return `tuple[Endpoint, ...]`, `Sealed or None`; for a NewType its own name."""
    if type_ is type(None):
        return "None"
    name = getattr(type_, "__name__", None)
    arguments = getattr(type_, "__args__", ())
    if arguments and (name is None or name in ("Union", "UnionType", "Optional")):
        return " or ".join(_type_name(argument) for argument in arguments)
    if arguments:
        inner = ", ".join("..." if argument is Ellipsis else _type_name(argument) for argument in arguments)
        return f"{name}[{inner}]"
    return name or str(type_)


def _title_of(decider: Decider[Any]) -> str:
    """Return the first line of the aggregate's module (for a package, of its events module)."""
    module = sys.modules[decider.events[0].__module__]
    return (module.__doc__ or "").strip().partition("\n")[0]


def _docstring(struct: type) -> str:
    # A class without a docstring would inherit that of its base, which does not describe it.
    return inspect.cleandoc(struct.__dict__.get("__doc__") or "")


def _description(struct: type) -> str:
    """Return a class's docstring without its `Attributes:` section, in one line."""
    return " ".join(_docstring(struct).partition("\nAttributes:")[0].split())


def _attribute_descriptions(struct: type) -> dict[str, str]:
    """Return the entries of a docstring's `Attributes:` section by name, each as the cell of a table."""
    section = _docstring(struct).partition("\nAttributes:")[2]
    entries = re.findall(r"(?m)^    (\w+): (.*(?:\n        .*)*)", section)
    return {name: " ".join(text.split()).replace("|", r"\|") for name, text in entries}


def main(arguments: list[str]) -> int:
    """Write the page, or with `--check` report whether it is current. Return the exit code."""
    page = events_page()
    if "--check" in arguments:
        current = PAGE.exists() and PAGE.read_text() == page
        sys.stdout.write(f"{PAGE} is {'current' if current else 'stale: run python -m scripts.reference.events'}\n")
        return 0 if current else 1
    PAGE.parent.mkdir(parents=True, exist_ok=True)
    PAGE.write_text(page)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
