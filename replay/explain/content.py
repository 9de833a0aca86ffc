"""Answers `replay why` for content: what uses a layer or blob, or used it last.

A digest may be that of the blob, its DiffID or its ChainID. There are no reference counts: content is kept while an
image, a container or a lease names it, and then discarded.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set

from engine.aggregates.decider import Event, Recorded
from engine.aggregates.image import content, image, transfer
from replay.explain.explanation import Explanation, steps
from replay.log.reader import LogReader
from replay.log.state import AmbiguousNameError, StateAt, UnknownNameError, familiar
from replay.output import event_sentences
from replay.output.to_plain import clock_time

DIGEST_CHARACTERS_MIN = 6
USERS_MAX = 8
_ENDS = (image.ImageRemoved, transfer.TransferDone, transfer.TransferFailed, transfer.LeaseReleased)


def why_content(reader: LogReader, engine_state: StateAt, word: str) -> Explanation:
    """Explain a blob or layer. Raises NotFoundError if no image and no transfer ever named it."""
    digest = _find(reader, engine_state, word)
    streams: set[str] = set()
    told: list[Recorded] = []
    same = {digest}
    for recorded in reader.events(upto=engine_state.position):
        event = recorded.event
        if isinstance(event, image.ImageAdded):
            same |= {layer.chain_id for layer in event.layers if layer.diff_id == digest}
        if same & mentioned(event):
            streams.add(recorded.stream)
            told.append(recorded)
        elif recorded.stream in streams and isinstance(event, (*_ENDS, *_TURNS)):
            told.append(recorded)
    verdict = _of_content(engine_state, digest, told, same)
    return Explanation(stream=digest, label=f"content {digest}", steps=steps(told), verdict=verdict)


_TURNS = (image.ImageRemoveRequested, transfer.TransferInterrupted)


def mentioned(event: Event) -> frozenset[str]:
    """Return the content that an event names."""
    match event:
        case image.ImageAdded():
            parts = [part.digest for part in (event.config, event.manifest) if part is not None]
            layers = (each for layer in event.layers for each in (layer.diff_id, layer.chain_id, layer.blob.digest))
            return frozenset((*parts, *layers))
        case image.ImageIndexed():
            return frozenset((event.index.digest, event.manifest.digest))
        case image.LayerCompressed():
            return frozenset((event.layer, event.blob.digest))
        case image.ImageRemoved() | content.ContentDiscarded() | transfer.ContentLeased():
            return frozenset((*event.blobs, *event.layers))
        case _:
            return frozenset()


def _find(reader: LogReader, engine_state: StateAt, word: str) -> str:
    wanted = word.removeprefix("sha256:")
    found: set[str] = set()
    if len(wanted) >= DIGEST_CHARACTERS_MIN:
        for recorded in reader.events(upto=engine_state.position):
            found |= {each for each in mentioned(recorded.event) if each.removeprefix("sha256:").startswith(wanted)}
    if len(found) > 1:
        raise AmbiguousNameError(f"{word!r} is the beginning of {len(found)} digests: {', '.join(sorted(found)[:4])}")
    if not found:
        raise UnknownNameError(word)
    return found.pop()


def _of_content(engine_state: StateAt, digest: str, told: Sequence[Recorded], same: Set[str]) -> str:
    """same: the content's names in events: its own digest, and the ChainIDs of a layer that is given by its DiffID."""
    users = list(_users(engine_state, digest))
    if users:
        more = f" and {len(users) - USERS_MAX} more" if len(users) > USERS_MAX else ""
        return f"It is kept by {', '.join(users[:USERS_MAX])}{more}."
    gone = next((each for each in reversed(told) if same & _discarded(each.event)), None)
    went = f"It was discarded @{gone.position}" if gone is not None else ""
    if gone is not None and isinstance(gone.event, content.ContentDiscarded):
        went += f"; {gone.event.why}"
    ends = [each for each in told if isinstance(each.event, _ENDS)]
    if not ends:
        return f"Nothing has ever used it. {went}." if went else "Nothing has used it yet."
    last = ends[-1]
    who = event_sentences.actor(last.cause.actor)
    label = engine_state.label(last.stream)
    story = f"It has been unused since @{last.position}: {label} {event_sentences.sentence(last)} ({who})."
    if gone is None or gone.position < last.position:
        return f"{story} The next collection discards it."
    if gone is last:
        return f"{story} With that it was discarded."
    return f"{story} {went}."


def _discarded(event: Event) -> frozenset[str]:
    """Return the content that was removed with an event."""
    return mentioned(event) if isinstance(event, image.ImageRemoved | content.ContentDiscarded) else frozenset()


def _users(engine_state: StateAt, digest: str) -> Iterator[str]:
    chains = set()
    for state in engine_state.living("image"):
        own = {each for layer in state.layers for each in (layer.diff_id, layer.chain_id, layer.blob.digest)}
        if digest in own | state.blobs:
            chains |= {layer.chain_id for layer in state.layers if digest in (layer.diff_id, layer.chain_id)}
            yield engine_state.label(f"image:{state.image_id}")
    for state in engine_state.living("container"):
        if (chains | {digest}) & set(state.layers):
            yield engine_state.label(f"container:{state.container_id}")
    for state in engine_state.living("transfer"):
        if digest in state.blobs | state.layers:
            until = f" until {clock_time(state.kept_until)}" if state.kept_until else ""
            of = f" of {familiar(state.reference)}" if state.reference else ""
            yield f"the {state.status.value} {state.kind}{of}{until}"
