"""Upcasters: pure functions that convert the fields of an old event to those of its next version.

An entry `("container.started", 1): f` converts the dict of version 1 to that of version 2. The codec applies as many as
it needs. An entry stays as long as logs with that version may exist, and has a stored sample under
tests/unit/eventlog/samples.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

Upcaster = Callable[[dict[str, Any]], dict[str, Any]]
Upcasters = Mapping[tuple[str, int], Upcaster]

UPCASTERS: Upcasters = {}
"""No event has changed its fields yet."""
