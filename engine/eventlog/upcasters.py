"""Upcasters convert the fields of old events: one pure function per (name, version), which returns the fields of the
next version.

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
