"""Looks up the names of objects one by one.

Use it for a few events of a long log. To print a whole log, a StateAt is quicker, because it reads each event once.
"""

from typing import Protocol

from engine.aggregates.image.image import ImageTagged
from engine.aggregates.values.ids import short
from engine.aggregates.values.image.reference import familiar
from replay.log import swarm_objects
from replay.log.names import container_name, network_name
from replay.log.reader import Log
from replay.log.state import NAMED_KINDS, SINGLETON_LABELS

FEW_EVENTS = 20_000


class Labeller(Protocol):
    """An object that can turn a stream into a name for users. `StateAt` and `Labels` implement it."""

    def label(self, stream: str) -> str: ...


class Labels:
    """Gives event streams readable names, such as `container web (4f5e2a01bc9d)`, by reading their events on demand."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._cache: dict[str, str] = {}

    def label(self, stream: str) -> str:
        """Return a readable name for the object of an event stream, such as `container web (4f5e2a01bc9d)`."""
        if stream not in self._cache:
            self._cache[stream] = self._label(stream)
        return self._cache[stream]

    def _label(self, stream: str) -> str:
        kind, _, key = stream.partition(":")
        if kind in SINGLETON_LABELS:
            return SINGLETON_LABELS[kind]
        name = self._name(kind, key)
        if kind not in (*NAMED_KINDS, "kept") or name == key:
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
                events = (recorded.event for recorded in self._log.history(f"image:{key}"))
                return familiar(next((event.reference for event in events if isinstance(event, ImageTagged)), ""))
            case "volume":
                return key
            case _:
                return swarm_objects.name_of(self._log, f"{kind}:{key}") if kind in swarm_objects.KINDS else ""
