"""Keeps what may be secret in a build's options out of the log, and out of default attestations."""

from __future__ import annotations

from collections.abc import Mapping

from engine.aggregates.values import regexp

ARGUMENT = "build-arg:"
_PRIVATE = (ARGUMENT, "context:", "label:", "input-metadata:", "cache-imports")
_USER = regexp.compile(r"://([^/@\s]+)@")
_NAME_LENGTH_MAX = 64
_SECRET_LENGTH_MIN = 8
"""Shorter values (`1`, `dev`) occur in texts by chance."""


def without_credentials(text: str) -> str:
    """Hide user and password of all URLs in a text."""
    return _USER.sub(lambda user: "://xxxxx:xxxxx@" if ":" in user[1] else "://xxxxx@", text)


def without_values(options: Mapping[str, str]) -> dict[str, str]:
    """Return a frontend's options with only the names of arguments, labels, contexts and caches."""
    return {name: "" if name.startswith(_PRIVATE) else without_credentials(value) for name, value in options.items()}


def without_arguments(text: str, options: Mapping[str, str]) -> str:
    """Return a step's name or an error with `$NAME` in the place of each build argument's value."""
    names = {
        value: f"${name.removeprefix(ARGUMENT)[:_NAME_LENGTH_MAX]}"
        for name, value in options.items()
        if name.startswith(ARGUMENT) and len(value) >= _SECRET_LENGTH_MIN and value in text
    }
    pieces = [text]  # Names have odd indexes, and are not searched again.
    for value in sorted(names, key=len, reverse=True):
        pieces = [
            part
            for index, piece in enumerate(pieces)
            for part in ([piece] if index % 2 else _split_around(piece, value, names[value]))
        ]
    return without_credentials("".join(pieces))


def _split_around(text: str, value: str, name: str) -> list[str]:
    """Split a text at a value, and put the name between the parts."""
    return [piece for part in text.split(value) for piece in (name, part)][1:]
