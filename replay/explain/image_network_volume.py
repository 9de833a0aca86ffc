"""Answers `replay why` for images, networks and volumes: who created or removed them, and which containers use them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from engine.aggregates import volume
from engine.aggregates.container import decide as container
from engine.aggregates.container.events import ContainerDisconnectRequested
from engine.aggregates.decider import Recorded
from engine.aggregates.image import image
from engine.aggregates.network import network
from engine.aggregates.values.ids import short
from replay.explain.explanation import CHANGES_MAX, Change, Explanation
from replay.log.names import container_name
from replay.log.reader import Log, LogReader, UnknownEvent
from replay.log.state import familiar, living_at
from replay.log.swarm_objects import state_of
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person, person

_STATUS = {"creating": "is being created", "ready": "exists", "removing": "is being removed"}
MEMBERS_MAX = 8
"""A sentence names at most this many containers, and counts the others."""


def why_network(log: Log, stream: str, times: LocalTime) -> Explanation:
    own = list(log.history(stream))
    state = state_of(log, network.DECIDER, own[0].key)
    name, failed = state.settings.name, state.status is network.NetworkStatus.FAILED
    made = _who(own, network.NetworkCreateRequested, "created it", times)
    if failed:
        text = f"network {name} could not be created {times.at(own[-1].time_ns)}: {state.error}."
    elif state.status is network.NetworkStatus.REMOVED:
        text = f"{_who(own, network.NetworkRemoveRequested, f'removed network {name}', times)}."
    else:
        members = _members(log, state.endpoints)
        text = f"network {name} {_STATUS[state.status.value]}: {made}. {_sentence(members, 'is on it', 'are on it')}"
    subnets = ", ".join(pool.subnet for pool in state.settings.pools)
    facts = (("network", f"{short(state.network_id)}, driver {state.settings.driver}{', ' * bool(subnets)}{subnets}"),)
    return _story(stream, name, text, failure=failed, before=_member_changes(log, own), facts=facts)


def why_volume(log: Log, stream: str, times: LocalTime) -> Explanation:
    own = list(log.history(stream))
    state = state_of(log, volume.DECIDER, own[0].key)
    if state.status is volume.VolumeStatus.ABSENT:
        text = f"{_who(own, volume.VolumeRemoveRequested, f'removed volume {state.name}', times)}."
    else:
        made = _who(own, volume.VolumeCreated, "created it", times)
        users = _members(log, state.references)
        text = f"volume {state.name} {_STATUS[state.status.value]}: {made}. {_sentence(users, 'uses it', 'use it')}"
        text += f" Its removal failed: {state.remove_error}." if state.remove_error else ""
    return _story(
        stream,
        state.name,
        text,
        failure=bool(state.remove_error),
        before=_member_changes(log, own),
        facts=(("driver", state.driver or "local"),),
    )


def why_image(log: LogReader, stream: str, times: LocalTime) -> Explanation:
    own = [each for each in log.history(stream) if not isinstance(each.event, UnknownEvent)]
    state = image.DECIDER.initial(own[0].key)
    names: dict[str, None] = {}
    for recorded in own:
        state = image.DECIDER.evolve(state, recorded.event)
        names.update(dict.fromkeys(map(familiar, sorted(state.references))))
    name = next(reversed(names), "") or short(state.image_id.removeprefix("sha256:"))
    came = next((each for each in reversed(own) if isinstance(each.event, image.ImageAdded)), None)
    if came is None:
        text = f"image {name} was never complete."
    elif state.status is image.ImageStatus.READY:
        assert isinstance(came.event, image.ImageAdded)
        containers = living_at(log, [container.DECIDER], log.head).living("container")
        users = sorted(one.name for one in containers if one.image_id == state.image_id)
        first, *others = [*map(familiar, sorted(state.references))] or [f"{name} (without a name)"]
        called = f"{first} (also {', '.join(others)})" if others else first
        how = f" by {came.event.origin}" if came.event.origin else ""
        used = _sentence(users, "uses it", "use it")
        text = f"image {called} exists: it was added{how} {times.at(came.time_ns)}. {used}"
    else:
        text = f"{_who(own, image.ImageRemoveRequested, f'removed image {name}', times)}. {_deleted(own[-1])}"
    return _story(stream, name, text, before=(), facts=(("image", short(state.image_id.removeprefix("sha256:"))),))


def _deleted(last: Recorded) -> str:
    if not isinstance(last.event, image.ImageRemoved):
        return "The layers that no other image uses are being deleted."
    return f"Deleted with it: layers: {len(last.event.layers)}, blobs: {len(last.event.blobs)}."


def _story(
    stream: str, name: str, text: str, *, failure: bool = False, before: tuple[Change, ...],
    facts: tuple[tuple[str, str], ...],
) -> Explanation:  # fmt: skip
    more = ("more", f"replay why --all {name}")
    text = as_sentences(text[0].upper() + text[1:] if text.startswith(("image ", "network ", "volume ")) else text)
    return Explanation(
        stream=stream, label=name, verdict=text, failure=failure, before=before, lately=True, facts=(*facts, more)
    )


def _who(own: Sequence[Recorded], kind: type, verb: str, times: LocalTime) -> str:
    """Describe the latest event of a type: `carol (as root) removed network shop at 03:01:10 UTC`."""
    asked = next(recorded for recorded in reversed(own) if isinstance(recorded.event, kind))
    return f"{person(asked.cause.actor)} {verb} {times.at(asked.time_ns)}"


def _members(log: Log, container_ids: Iterable[str]) -> list[str]:
    return sorted(container_name(log, each, log.head) for each in container_ids)


def _sentence(names: Sequence[str], one: str, several: str) -> str:
    if not names:
        return f"No container {one}."
    more = f" and {len(names) - MEMBERS_MAX} more" if len(names) > MEMBERS_MAX else ""
    return f"{', '.join(names[:MEMBERS_MAX])}{more} {one if len(names) == 1 else several}."


def _member_changes(log: Log, own: Sequence[Recorded]) -> tuple[Change, ...]:
    """Return the latest containers that joined or left, oldest first."""
    newest = (change for recorded in reversed(own) for change in _member_change(log, recorded))
    return tuple(islice(newest, CHANGES_MAX))[::-1]


def _member_change(log: Log, recorded: Recorded) -> Iterator[Change]:
    match recorded.event:
        case network.EndpointAllocated(endpoint=endpoint):
            yield Change(recorded.time_ns, f"{container_name(log, endpoint.container_id, recorded.position)} joined")
        case network.EndpointReleased(container_id=container_id):
            name = container_name(log, container_id, recorded.position)
            asked = _disconnected(log, container_id, recorded)
            yield Change(recorded.time_ns, f"{asked} disconnected {name}" if asked else f"{name} left")
        case volume.VolumeReferenced(container_id=container_id):
            yield Change(recorded.time_ns, f"{container_name(log, container_id, log.head)} was created with it")
        case volume.VolumeReleased(container_id=container_id):
            yield Change(recorded.time_ns, f"{container_name(log, container_id, log.head)} was removed")


def _disconnected(log: Log, container_id: str, released: Recorded) -> str:
    """Return the person who disconnected the container, or "" if it ended."""
    for recorded in log.history(f"container:{container_id}", upto=released.position):
        asked = isinstance(recorded.event, ContainerDisconnectRequested) and is_person(recorded.cause.actor)
        if asked and recorded.cause.correlation == released.cause.correlation:
            return person(recorded.cause.actor)
    return ""
