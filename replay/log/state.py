"""The whole state of an engine at a position, folded from the log by the engine's own functions.

Owns: folding, and finding an object by an id, a part of one, or a name. Does not know: how states are printed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Decider, Recorded
from engine.aggregates.image.image import ImageState
from engine.aggregates.network.network import NetworkState
from engine.aggregates.swarm.catalog import CLUSTER_DECIDERS
from engine.aggregates.swarm.config import ConfigState
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.secret import SecretState
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.swarm.volume import ClusterVolumeState
from engine.aggregates.values.image.reference import parse
from engine.aggregates.volume import VolumeState
from engine.eventlog.archive import states
from engine.eventlog.codec import LogError
from replay.log.reader import LogReader, UnknownEvent

PEOPLE_KINDS = (
    "container",
    "image",
    "network",
    "volume",
    "exec",
    "node",
    "secret",
    "config",
    "service",
    "task",
    "swarm_network",
    "cluster_volume",
)
"""Aggregates whose objects users name, in the order of the search. The others are ledgers."""

SINGLE = {
    "cluster": "swarm",
    "membership": "engine",
    "daemon": "engine",
    "drift": "host",
    "conditions": "host",
    "refusal": "a client",
}
"""Aggregates whose objects users do not tell apart, and their name for users."""


class NotFoundError(LookupError):
    """What the user asked for is not in the log."""


class UnknownNameError(NotFoundError):
    """A name or id matches no object."""

    def __init__(self, reference: str) -> None:
        super().__init__(f"the log has nothing that is called {reference!r}")


class AmbiguousNameError(NotFoundError):
    """A name or id matches several objects."""


class StateAt:
    """States by stream, including ended ones, with every name that each ever had."""

    def __init__(self, deciders: Mapping[str, Decider[Any]], *, tolerant: bool = False) -> None:
        self.deciders = deciders
        self._tolerant = tolerant
        self.position = 0
        self.states: dict[str, Any] = {}
        self.names: dict[str, dict[str, None]] = {}
        self.skipped: list[Recorded] = []
        """Events that are not in the states: unknown to this version, or, if tolerant, impossible at their position."""

    def advance(self, events: Iterable[Recorded]) -> StateAt:
        """Fold further events. Raises LogError if one does not match the earlier ones."""
        for recorded in events:
            self.position = recorded.position
            decider = self.deciders.get(recorded.kind)
            if decider is None or isinstance(recorded.event, UnknownEvent):
                self.skipped.append(recorded)
                continue
            stream = recorded.stream
            state = self.states.get(stream)
            try:
                state = decider.evolve(decider.initial(recorded.key) if state is None else state, recorded.event)
            except (AssertionError, LookupError, ValueError) as error:
                if self._tolerant:
                    self.skipped.append(recorded)
                    continue
                raise LogError(f"position {recorded.position}: {error} (see `replay verify`)") from error
            self.states[stream] = state
            for name in self.names_now(state):
                self.names.setdefault(stream, {})[name] = None
        return self

    def names_now(self, state: object) -> tuple[str, ...]:
        """Like `names_of`. A task is named after its service: `web.1`."""
        if isinstance(state, TaskState) and (service := self.states.get(f"service:{state.service_id}")):
            return (f"{service.name}.{state.slot}",)
        return names_of(state)

    def ended(self, stream: str) -> bool:
        return self.deciders[stream.partition(":")[0]].terminal(self.states[stream])

    def living(self, kind: str) -> list[Any]:
        """Return states of an aggregate's existing objects, oldest first."""
        prefix = f"{kind}:"
        return [state for stream, state in self.states.items() if stream.startswith(prefix) and not self.ended(stream)]

    def label(self, stream: str) -> str:
        """Return a stream's name for users: `container web (4f5e2a01bc9d)`."""
        kind, _, key = stream.partition(":")
        if kind in SINGLE:
            return SINGLE[kind]
        name = next(reversed(self.names.get(stream, {})), "")
        if kind not in PEOPLE_KINDS or name == key:
            return f"{kind} {key}"
        identifier = key.removeprefix("sha256:")[:12]
        return f"{kind} {name} ({identifier})" if name else f"{kind} {identifier}"

    def find(self, word: str, kinds: Iterable[str] = PEOPLE_KINDS) -> str:
        """Return the stream for a word: `container:4f5e...`, an id or its beginning, or a name. If several objects had
        the name, existing ones are preferred, then containers before images as in `docker inspect`, then the latest.
        Raises NotFoundError."""
        kinds = tuple(kinds)
        if word in self.states:
            return word
        candidates = [stream for kind in kinds for stream in self.states if stream.startswith(f"{kind}:")]
        kind, _, rest = word.partition(":")
        if kind in self.deciders and rest:
            return self.find(rest, (kind,))
        exact = [stream for stream in candidates if _key(stream) in (word, f"sha256:{word}")]
        named = exact or [stream for stream in candidates if _spelled(word) & self.names.get(stream, {}).keys()]
        if named:
            return max(
                reversed(named), key=lambda stream: (not self.ended(stream), -kinds.index(stream.partition(":")[0]))
            )
        begun = [stream for stream in candidates if _key(stream).removeprefix("sha256:").startswith(word)]
        if len(begun) == 1:
            return begun[0]
        if not begun:
            raise UnknownNameError(word)
        some = ", ".join(self.label(stream) for stream in begun[:4])
        raise AmbiguousNameError(f"{word!r} is the beginning of {len(begun)} ids: {some}{', ...' if begun[4:] else ''}")


def state_at(reader: LogReader, deciders: Iterable[Decider[Any]], position: int, *, tolerant: bool = False) -> StateAt:
    """Fold everything up to and including a position. tolerant: for names only; events that cannot be folded are
    skipped."""
    engine_state = StateAt({decider.name: decider for decider in deciders}, tolerant=tolerant)
    return engine_state.advance(reader.events(upto=position))


def living_at(reader: LogReader, deciders: Sequence[Decider[Any]], position: int) -> StateAt:
    """Like `state_at`, but only with these aggregates, and with objects that existed then (or ended after the last
    state snapshot before), so that earlier events need not be folded. Names are those at that moment."""
    # Snapshots have only the aggregates of their own kind of log. Asking for another one would fold the whole archive.
    own = CLUSTER_DECIDERS if reader.is_of_cluster else ALL_DECIDERS
    living = states.live_states_at(reader.archive, [each for each in deciders if each in own], position)
    engine_state = StateAt({decider.name: decider for decider in deciders})
    engine_state.states = living.states
    engine_state.names = {
        stream: dict.fromkeys(engine_state.names_now(state)) for stream, state in living.states.items()
    }
    engine_state.position = living.position
    return engine_state.advance(reader.events(after=living.position, upto=position, kinds=engine_state.deciders))


def names_of(state: Any) -> tuple[str, ...]:
    """Return an object's names in this state."""
    match state:
        case ContainerState():
            return (state.name,) if state.name else ()
        case NetworkState():
            return (state.settings.name,) if state.settings.name else ()
        case VolumeState():
            return (state.name,)
        case NodeState() | SecretState() | ConfigState() | ServiceState() | SwarmNetworkState() | ClusterVolumeState():
            return (state.name,) if state.name else ()
        case ImageState():
            return tuple(familiar(reference) for reference in sorted(state.references))
        case _:
            return ()


def familiar(reference: str) -> str:
    """Return `alpine:3.20` for `docker.io/library/alpine:3.20`; unchanged if it is not a reference."""
    try:
        return parse(reference).familiar
    except Exception:
        return reference


def _key(stream: str) -> str:
    return stream.partition(":")[2]


def _spelled(word: str) -> set[str]:
    """Return the possible spellings of a name: `/web` for `web`, `alpine` for `alpine:latest`."""
    return {word, word.removeprefix("/"), f"{word}:latest", familiar(word)}
