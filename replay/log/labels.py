"""Looks up the names of objects one by one.

Use it for a few events of a long log. To print a whole log, a World is quicker, because it reads each event once.
"""

from __future__ import annotations

from typing import Protocol

from engine.aggregates.image.image import ImageTagged
from engine.aggregates.values.ids import short
from replay.log import swarm_objects
from replay.log.names import container_name, network_name
from replay.log.reader import Log
from replay.log.state import PEOPLE_KINDS, SINGLE, familiar

FEW_EVENTS = 20_000


class Labeller(Protocol):
    """A World or Labels."""

    def label(self, stream: str) -> str: ...


class Labels:
    def __init__(self, log: Log) -> None:
        self._log = log
        self._known: dict[str, str] = {}

    def label(self, stream: str) -> str:
        """Return the same as World.label."""
        if stream not in self._known:
            self._known[stream] = self._label(stream)
        return self._known[stream]

    def _label(self, stream: str) -> str:
        kind, _, key = stream.partition(":")
        if kind in SINGLE:
            return SINGLE[kind]
        name = self._name(kind, key)
        if kind not in PEOPLE_KINDS or name == key:
            return f"{kind} {key}"
        identifier = short(key.removeprefix("sha256:"))
        return f"{kind} {name} ({identifier})" if name not in ("", identifier) else f"{kind} {identifier}"

    def _name(self, kind: str, key: str) -> str:
        match kind:
            case "container":
                return container_name(self._log, key, self._log.head)
            case "network":
                return network_name(self._log, key)
            case "image":
                events = (each.event for each in self._log.history(f"image:{key}"))
                return familiar(next((event.reference for event in events if isinstance(event, ImageTagged)), ""))
            case "volume":
                return key
            case _:
                return swarm_objects.name_of(self._log, f"{kind}:{key}") if kind in swarm_objects.KINDS else ""
