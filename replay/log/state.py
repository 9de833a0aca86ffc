"""Rebuilds the state of all objects at a position in the log, by replaying the events with the engine's own code."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from engine.aggregates.catalog import ALL_DECIDERS, IMAGE, IMAGE_NAME, LOG_FORMAT, MANIFEST
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Decider, Recorded
from engine.aggregates.image.image import ImageState
from engine.aggregates.image.name import ImageNameState
from engine.aggregates.network.network import NetworkState
from engine.aggregates.swarm.config import ConfigState
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.secret import SecretState
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.swarm.volume import ClusterVolumeState
from engine.aggregates.swarm_catalog import SWARM_DECIDERS
from engine.aggregates.system import log_format
from engine.aggregates.values.image.reference import familiar
from engine.aggregates.volume import VolumeState
from engine.eventlog.archive import states
from engine.eventlog.codec import LogError
from engine.projections.images import Images
from engine.projections.legacy_images import LegacyImages
from replay.log.reader import LogReader, UnknownEvent

NAMED_KINDS = (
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

SINGLETON_LABELS = {
    "cluster": "swarm",
    "membership": "engine",
    "daemon": "engine",
    "drift": "host",
    "format": "the log",
    "conditions": "host",
    "refusal": "a client",
}
"""Aggregates whose objects users do not tell apart, and their name for users."""


class NotFoundError(LookupError):
    """What the user asked for is not in the log."""


class UnknownNameError(NotFoundError):
    """A name or id matches no object."""

    def __init__(self, reference: str) -> None:
        super().__init__(f"the log has no object named {reference!r}")


class AmbiguousNameError(NotFoundError):
    """A name or id matches several objects."""


class StateAt:
    """The states and names of objects at a position in the log, as far as the applied events show them.

    An object keeps its entry when an event removes it.

    Attributes:
        position: The position of the last event that was applied.
        states: The states, by stream.
        names: All names that each stream has had, oldest first. If the object still has a name, the last entry is a
            current one.
    """

    def __init__(self, deciders: Mapping[str, Decider[Any]], *, tolerant: bool = False) -> None:
        self.deciders = deciders
        self._tolerant = tolerant
        self.position = 0
        self.states: dict[str, Any] = {}
        self._images = Images()
        self.legacy_images = LegacyImages()
        self._converted: Images | None = None
        self.names: dict[str, dict[str, None]] = {}
        self.skipped: list[Recorded] = []
        """Events that are not in the states: unknown to this version, or, if tolerant, impossible at their position."""

    @property
    def images(self) -> Images:
        """The images, their names and their manifests. Each of the three is there only if its events are replayed."""
        if not self.legacy_images:
            return self._images
        if self._converted is None:
            self._converted = self._images.copy()
            self.legacy_images.add_to(self._converted)
        return self._converted

    def advance(self, events: Iterable[Recorded]) -> StateAt:
        """Apply further events to the states, and return this object.

        Raises:
            LogError: An event contradicts the earlier ones. If this object was created as `tolerant`, the event is
                skipped instead.
        """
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
            self.legacy_images.apply(recorded)
            self.put(stream, state)
        return self

    def put(self, stream: str, state: Any) -> None:
        """Store the new state of a stream, and update `images` and `names` to match."""
        self.states[stream] = state
        if (part := self._images.parts.get(stream.partition(":")[0])) is not None:
            part.settle(stream, state)
            self._converted = None
        if isinstance(state, ImageNameState) and (named := self._images.named(_key(stream))):
            stream, state = f"image:{named.image.image_id}", named.image
        self._note_names(stream, self.names_now(state))

    def _note_names(self, stream: str, current: tuple[str, ...]) -> None:
        if not current:
            return
        names = self.names.setdefault(stream, {})
        names.update(dict.fromkeys(current))
        if next(reversed(names)) not in current:
            names[current[-1]] = names.pop(current[-1])

    def names_now(self, state: object) -> tuple[str, ...]:
        """Return the names that an object has in the given state.

        For an image, these are its tags. A swarm task is named after its service and replica, as in `web.1`.
        """
        if isinstance(state, TaskState) and (service := self.states.get(f"service:{state.service_id}")):
            return (f"{service.name}.{state.slot}",)
        if isinstance(state, ImageState):
            tags = {*self._images.names_of(state.image_id).tags, *self.legacy_images.tags_of(state.image_id)}
            return tuple(map(familiar, sorted(tags)))
        return names_of(state)

    def ended(self, stream: str) -> bool:
        return self.deciders[stream.partition(":")[0]].terminal(self.states[stream])

    def living(self, kind: str) -> list[Any]:
        """Return the states of all objects of one kind, such as `container`, that still exist."""
        prefix = f"{kind}:"
        return [state for stream, state in self.states.items() if stream.startswith(prefix) and not self.ended(stream)]

    def label(self, stream: str) -> str:
        """Return a stream's name for users: `container web (4f5e2a01bc9d)`."""
        kind, _, key = stream.partition(":")
        if kind in SINGLETON_LABELS:
            return SINGLETON_LABELS[kind]
        name = next(reversed(self.names.get(stream, {})), "")
        if kind not in (*NAMED_KINDS, "kept") or name == key:
            return f"{kind} {key}"
        identifier = key.removeprefix("sha256:")[:12]
        return f"{kind} {name} ({identifier})" if name else f"{kind} {identifier}"

    def find(self, reference: str, kinds: Iterable[str] = NAMED_KINDS) -> str:
        """Return the event stream of the object that a name, an id, an id prefix or `container:4f5e...` refers to.

        Several objects may have had the name. Objects that still exist are preferred, and among those the ones that
        still have the name. Next, containers win over images, as in `docker inspect`. Finally, the latest object wins.

        Raises:
            UnknownNameError: No object matches.
            AmbiguousNameError: Several ids begin with the reference.
        """
        kinds = tuple(kinds)
        if reference in self.states:
            return reference
        candidates = [stream for kind in kinds for stream in self.states if stream.startswith(f"{kind}:")]
        kind, _, rest = reference.partition(":")
        if kind in self.deciders and rest:
            return self.find(rest, (kind,))
        with_ids = (stream for stream in candidates if not stream.startswith("volume:"))
        exact = [stream for stream in with_ids if _key(stream) in (reference, f"sha256:{reference}")]
        named = exact or [stream for stream in candidates if _spellings(reference) & self.names.get(stream, {}).keys()]

        def rank(stream: str) -> tuple[bool, bool, int]:
            has_name = not _spellings(reference).isdisjoint(self.names_now(self.states[stream]))
            return not self.ended(stream), has_name, -kinds.index(stream.partition(":")[0])

        if named:
            return max(reversed(named), key=rank)
        by_prefix = [stream for stream in candidates if _key(stream).removeprefix("sha256:").startswith(reference)]
        if len(by_prefix) == 1:
            return by_prefix[0]
        if not by_prefix:
            raise UnknownNameError(reference)
        examples = ", ".join(self.label(stream) for stream in by_prefix[:4])
        raise AmbiguousNameError(
            f"{reference!r} is ambiguous: it matches {len(by_prefix)} ids: {examples}{', ...' if by_prefix[4:] else ''}"
        )


def state_at(reader: LogReader, deciders: Iterable[Decider[Any]], position: int, *, tolerant: bool = False) -> StateAt:
    """Replay the log up to and including a position, and return the state of the objects.

    With `tolerant`, events that contradict earlier ones are skipped; use that only to find names.
    """
    engine_state = StateAt({decider.name: decider for decider in deciders}, tolerant=tolerant)
    return engine_state.advance(reader.events(upto=position))


def living_at(reader: LogReader, deciders: Sequence[Decider[Any]], position: int) -> StateAt:
    """Return the state of the objects at a position, starting from the last saved state snapshot before it.

    This is faster than `state_at`, which replays the whole log. But the result may lack removed objects, and names
    that objects no longer have.

    `deciders` selects the kinds of object. If it includes images, image names and manifests are added.
    """
    if IMAGE in deciders:
        deciders = [*deciders, *(decider for decider in (IMAGE_NAME, MANIFEST, LOG_FORMAT) if decider not in deciders)]
    # Snapshots have only the aggregates of their own kind of log. Asking for another one would fold the whole archive.
    log_deciders = SWARM_DECIDERS if reader.is_of_cluster else ALL_DECIDERS
    wanted: list[Decider[Any]] = [candidate for candidate in deciders if candidate in log_deciders]
    living = states.live_states_at(reader.archive, wanted, position)
    engine_state = StateAt({decider.name: decider for decider in deciders})
    if IMAGE in wanted and LOG_FORMAT.stream(log_format.KEY) not in living.states:
        for recorded in reader.events(upto=living.position, kinds=(IMAGE.name,)):
            engine_state.legacy_images.apply(recorded)
    for stream, state in living.states.items():
        engine_state.put(stream, state)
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
        case _:
            return ()


def _key(stream: str) -> str:
    return stream.partition(":")[2]


def _spellings(name: str) -> set[str]:
    """Return the possible spellings of a name: `/web` for `web`, `alpine` for `alpine:latest`."""
    return {name, name.removeprefix("/"), f"{name}:latest", familiar(name)}
