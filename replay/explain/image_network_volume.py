"""Answers `replay why` for images, networks and volumes: who created or removed them, and which containers use them."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, pairwise

from engine.aggregates import volume
from engine.aggregates.catalog import IMAGE
from engine.aggregates.container import decide as container
from engine.aggregates.container.events import ContainerDisconnectRequested, ContainerRemoveRequested
from engine.aggregates.decider import Recorded
from engine.aggregates.image import image
from engine.aggregates.network import network
from engine.aggregates.values.ids import short
from engine.aggregates.values.image.reference import familiar
from engine.lib import shell
from engine.lib.gocompat.duration import human_duration
from engine.lib.printable import abridged
from replay.explain.explanation import CHANGES_MAX, Change, Explanation
from replay.explain.snapshot import snapshot_changes
from replay.log.names import container_name
from replay.log.reader import Log, LogReader, UnknownEvent
from replay.log.state import living_at
from replay.log.swarm_objects import state_of
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person, person

_STATUS = {
    "creating": "is being created",
    "ready": "exists",
    "removing": "is being removed",
    "restoring": "is being restored",
}
MEMBERS_MAX = 8
"""A sentence names at most this many containers, and counts the others."""


def why_network(log: Log, stream: str, times: LocalTime) -> Explanation:
    events = list(log.history(stream))
    state = state_of(log, network.DECIDER, events[0].key)
    name = state.settings.name
    failed = state.status is network.NetworkStatus.FAILED
    requests = [recorded.event for recorded in events if isinstance(recorded.event, network.NetworkCreateRequested)]
    verb = "restored it" if requests[-1].restored else "created it"
    creation = _action_clause(events, network.NetworkCreateRequested, verb, times)
    if failed:
        text = f"network {name} could not be created {times.at(events[-1].time_ns)}: {state.error}."
    elif state.status is network.NetworkStatus.REMOVED:
        text = f"{_action_clause(events, network.NetworkRemoveRequested, f'removed network {name}', times)}."
    else:
        members = _users_sentence(_members(log, state.endpoints), "is on it", "are on it")
        text = f"network {name} {_STATUS[state.status.value]}: {creation}. {members}"
    subnets = ", ".join(pool.subnet for pool in state.settings.pools)
    facts = (
        ("network", f"{short(state.network_id)}, driver {state.settings.driver}{', ' if subnets else ''}{subnets}"),
    )
    return _explanation(stream, name, text, failure=failed, before=_member_changes(log, events), facts=facts)


def why_volume(log: LogReader, stream: str, times: LocalTime) -> Explanation:
    events = list(log.history(stream))
    state = state_of(log, volume.DECIDER, events[0].key)
    if state.status is volume.VolumeStatus.ABSENT:
        text = f"{_volume_removal(log, events, times)}."
    else:
        origins = (volume.VolumeCreated, volume.VolumeRestoreRequested)
        origin = next(type(recorded.event) for recorded in reversed(events) if isinstance(recorded.event, origins))
        creation = _action_clause(events, origin, "created it" if origin is origins[0] else "restored it", times)
        users = _users_sentence(_members(log, state.references), "uses it", "use it")
        text = f"volume {state.name} {_STATUS[state.status.value]}: {creation}. {users}"
        text += f" Its removal failed: {state.remove_error}." if state.remove_error else ""
    changes = (*_member_changes(log, events), *snapshot_changes(log, state.name))
    return _explanation(
        stream,
        state.name,
        text,
        failure=bool(state.remove_error),
        before=tuple(sorted(changes, key=lambda change: change.time_ns)[-CHANGES_MAX:]),
        facts=(("driver", state.driver or "local"),),
    )


def _volume_removal(log: Log, events: Sequence[Recorded], times: LocalTime) -> str:
    """Say who removed a volume. After `docker rm -v`, the person is in the events of the container."""
    verb = f"removed volume {events[0].key}"
    before, request = next(
        pair for pair in reversed(list(pairwise(events))) if isinstance(pair[1].event, volume.VolumeRemoveRequested)
    )
    if isinstance(before.event, volume.VolumeReleased) and before.cause == request.cause:
        container_id = before.event.container_id
        history = list(log.history(f"container:{container_id}", upto=request.position))
        if any(isinstance(recorded.event, ContainerRemoveRequested) for recorded in history):
            verb += f" with the container {container_name(log, container_id, request.position)}"
            return _action_clause(history, ContainerRemoveRequested, verb, times)
    return _action_clause(events, volume.VolumeRemoveRequested, verb, times)


def why_image(log: LogReader, stream: str, times: LocalTime) -> Explanation:
    events = [candidate for candidate in log.history(stream) if not isinstance(candidate.event, UnknownEvent)]
    state = image.DECIDER.initial(events[0].key)
    tags: set[str] = set()
    name = short(state.image_id.removeprefix("sha256:"))
    for recorded in events:
        state = image.DECIDER.evolve(state, recorded.event)
        if isinstance(recorded.event, image.ImageTagged):
            tags.add(familiar(recorded.event.reference))
        elif isinstance(recorded.event, image.ImageUntagged):
            tags.discard(familiar(recorded.event.reference))
        name = max(tags, default=name)
    added = next((candidate for candidate in reversed(events) if isinstance(candidate.event, image.ImageAdded)), None)
    if added is None:
        text = f"image {name} was never complete."
    elif state.status is image.ImageStatus.READY:
        assert isinstance(added.event, image.ImageAdded)
        now = living_at(log, [container.DECIDER, IMAGE], log.head)
        users = sorted(user.name for user in now.living("container") if user.image_id == state.image_id)
        current_tags = now.images.names_leading_to(state.image_id).tags
        first, *others = [*map(familiar, current_tags)] or [f"{name} (without a name)"]
        title = f"{first} (also {', '.join(others)})" if others else first
        how = f" by {added.event.origin}" if added.event.origin else ""
        used = _users_sentence(users, "uses it", "use it")
        text = f"image {title} exists: it was added{how} {times.at(added.time_ns)}. {used}"
        if state.replaced_at and not current_tags:
            text += (
                f" A later build took its last name {times.at(state.replaced_at)}, so it belongs to the build cache."
            )
            text += " To keep it, give it a name with `docker tag`."
    else:
        removal = _action_clause(events, image.ImageRemoveRequested, f"removed image {name}", times)
        text = f"{removal}{_reason_for_collection(events)}. {_deleted(events[-1])}"
    signers = "; ".join(
        f"by {signature.signer} for {signature.repository}, verified {times.at(signature.verified_at)}"
        for signature in state.signatures
    )
    facts = (("image", short(state.image_id.removeprefix("sha256:"))), *([("signed", signers)] if signers else ()))
    changes = (change for recorded in reversed(events) for change in _tag_change(log, recorded))
    return _explanation(stream, name, text, before=tuple(islice(changes, CHANGES_MAX))[::-1], facts=facts)


def _tag_change(log: LogReader, recorded: Recorded) -> Iterator[Change]:
    match recorded.event:
        case image.ImageTagged(reference=reference):
            action = f"tagged it {familiar(reference)}"
        case image.ImageUntagged(reference=reference, implied=has_moved) if "@" not in reference:
            tag = familiar(reference)
            action = f"moved the tag {tag} to another image" if has_moved else f"removed the tag {tag}"
        case _:
            return
    # The engine itself records the result of a pull, a load or a commit, with the position of the request.
    causation = recorded.cause.causation
    request = log.event(int(causation[1:])) if causation.startswith("@") else None
    yield Change(recorded.time_ns, f"{person((request or recorded).cause.actor)} {action}")


def _reason_for_collection(events: Sequence[Recorded]) -> str:
    """Return the clause that says why the engine itself removed an image, or ""."""
    requests = [recorded.event for recorded in events if isinstance(recorded.event, image.ImageRemoveRequested)]
    if not requests[-1].unused_ns:
        naming = (image.ImageAdded, image.ImageBuilt, image.ImageTagged, image.ImageReplaced, image.ImageLoadedAgain)
        last = next(recorded.event for recorded in reversed(events) if isinstance(recorded.event, naming))
        is_replaced = isinstance(last, image.ImageReplaced)
        return "; it was build cache, because a later build had taken its last name" if is_replaced else ""
    return (
        ", because the disk had less free space than keep-free, and nothing had used the image for "
        f"{human_duration(requests[-1].unused_ns).lower()}, which is longer than images-unused-for. It came from a "
        "registry, so `docker pull` can fetch it again"
    )


def _deleted(last: Recorded) -> str:
    if not isinstance(last.event, image.ImageRemoved):
        return "The layers that no other image uses are being deleted."
    return f"Deleted with it: layers: {len(last.event.layers)}, blobs: {len(last.event.blobs)}."


def _explanation(
    stream: str, name: str, text: str, *, failure: bool = False, before: tuple[Change, ...],
    facts: tuple[tuple[str, str], ...],
) -> Explanation:  # fmt: skip
    more = ("more", shell.command(t"replay why --all {name}"))
    text = as_sentences(text[0].upper() + text[1:] if text.startswith(("image ", "network ", "volume ")) else text)
    return Explanation(
        stream=stream, label=name, verdict=text, failure=failure, before=before, lately=True, facts=(*facts, more)
    )


def _action_clause(events: Sequence[Recorded], kind: type, verb: str, times: LocalTime) -> str:
    """Describe the latest event of a type: `carol (as root) removed network shop at 03:01:10 UTC`."""
    request = next(recorded for recorded in reversed(events) if isinstance(recorded.event, kind))
    return f"{person(request.cause.actor)} {verb} {times.at(request.time_ns)}"


def _members(log: Log, container_ids: Iterable[str]) -> list[str]:
    return sorted(container_name(log, container_id, log.head) for container_id in container_ids)


def _users_sentence(names: Sequence[str], singular: str, plural: str) -> str:
    if not names:
        return f"No container {singular}."
    return f"{abridged(names, MEMBERS_MAX)} {singular if len(names) == 1 else plural}."


def _member_changes(log: Log, events: Sequence[Recorded]) -> tuple[Change, ...]:
    """Return the latest containers that joined or left, oldest first."""
    newest = (change for recorded in reversed(events) for change in _member_change(log, recorded))
    return tuple(islice(newest, CHANGES_MAX))[::-1]


def _member_change(log: Log, recorded: Recorded) -> Iterator[Change]:
    match recorded.event:
        case network.EndpointAllocated(endpoint=endpoint):
            yield Change(recorded.time_ns, f"{container_name(log, endpoint.container_id, recorded.position)} joined")
        case network.EndpointReleased(container_id=container_id):
            name = container_name(log, container_id, recorded.position)
            requester = _disconnected_by(log, container_id, recorded)
            yield Change(recorded.time_ns, f"{requester} disconnected {name}" if requester else f"{name} left")
        case volume.VolumeReferenced(container_id=container_id):
            yield Change(recorded.time_ns, f"{container_name(log, container_id, log.head)} was created with it")
        case volume.VolumeReleased(container_id=container_id):
            yield Change(recorded.time_ns, f"{container_name(log, container_id, log.head)} was removed")


def _disconnected_by(log: Log, container_id: str, released: Recorded) -> str:
    """Return the person who disconnected the container, or "" if it ended."""
    for recorded in log.history(f"container:{container_id}", upto=released.position):
        is_request = isinstance(recorded.event, ContainerDisconnectRequested) and is_person(recorded.cause.actor)
        if is_request and recorded.cause.correlation == released.cause.correlation:
            return person(recorded.cause.actor)
    return ""
