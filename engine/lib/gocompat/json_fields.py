"""Builds JSON objects as Go's encoder does."""

from typing import Any


def omit_empty(**fields: object) -> dict[str, Any]:
    """Return the fields that are not empty, zero, false or None, like the tag `omitempty`."""
    return {name: value for name, value in fields.items() if value}
