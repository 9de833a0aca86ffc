"""Keeps what may be secret in a build's options out of the log, and out of default attestations."""

from __future__ import annotations

import re
from collections.abc import Mapping

ARGUMENT = "build-arg:"
_PRIVATE = (ARGUMENT, "context:", "label:", "input-metadata:", "cache-imports")
_USER = re.compile(r"(?<=://)[^/@\s]{1,4096}@")
_NAME_LENGTH_MAX = 64
_SECRET_LENGTH_MIN = 8
"""Shorter values (`1`, `dev`) occur in texts by chance."""


def without_credentials(text: str) -> str:
    """Hide user and password of all URLs in a text."""
    return _USER.sub(lambda user: "xxxxx:xxxxx@" if ":" in user[0] else "xxxxx@", text)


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
    if names:
        longest_first = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
        text = re.sub(longest_first, lambda value: names[value[0]], text)
    return without_credentials(text)
