"""Answers `replay why DIGEST`: says what uses an image layer or a blob, or what used it last.

The digest may be that of the blob, or the layer's DiffID or ChainID. The engine has no reference counts. It keeps a
layer or blob while something refers to it: an image, a container, a lease (a temporary claim, as by a pull), or a
removed image that `docker undo` can restore.
"""

from collections.abc import Iterator, Sequence, Set

from engine.aggregates.decider import Event, Recorded
from engine.aggregates.image import content, image, manifest, transfer
from engine.aggregates.image.indexed import ImageIndexed
from engine.aggregates.values.image.reference import familiar
from engine.lib.printable import abridged
from replay.explain.explanation import Explanation, steps
from replay.log.reader import LogReader
from replay.log.state import AmbiguousNameError, StateAt, UnknownNameError
from replay.output import event_sentences
from replay.output.to_plain import clock_time

DIGEST_CHARACTERS_MIN = 6
USERS_MAX = 8
_ENDS = (image.ImageRemoved, transfer.TransferDone, transfer.TransferFailed, transfer.LeaseReleased)


def why_content(reader: LogReader, engine_state: StateAt, reference: str) -> Explanation:
    """Explain a blob or layer.

    Raises:
        NotFoundError: No image or transfer (such as a pull) ever referred to the digest, or an abbreviated digest is
            ambiguous.
    """
    digest = _find(reader, engine_state, reference)
    streams: set[str] = set()
    related: list[Recorded] = []
    aliases = {digest}
    for recorded in reader.events(upto=engine_state.position):
        event = recorded.event
        if isinstance(event, image.ImageAdded):
            aliases |= {layer.chain_id for layer in event.layers if layer.diff_id == digest}
        if aliases & mentioned(event):
            streams.add(recorded.stream)
            related.append(recorded)
        elif recorded.stream in streams and isinstance(event, (*_ENDS, *_INTERRUPTIONS)):
            related.append(recorded)
    verdict = _verdict(engine_state, digest, related, aliases)
    return Explanation(stream=digest, label=f"content {digest}", steps=steps(related), verdict=verdict)


_INTERRUPTIONS = (image.ImageRemoveRequested, transfer.TransferInterrupted)


def mentioned(event: Event) -> frozenset[str]:
    """Return the digests of the blobs and layers under which `replay why DIGEST` lists an event."""
    match event:
        case image.ImageAdded():
            parts = [part.digest for part in (event.config, event.manifest) if part is not None]
            layers = (digest for layer in event.layers for digest in (layer.diff_id, layer.chain_id, layer.blob.digest))
            return frozenset((*parts, *layers))
        case ImageIndexed():
            return frozenset((event.index.digest, event.manifest.digest))
        case manifest.ManifestRecorded():
            return frozenset(blob.digest for blob in event.manifest.blobs)
        case manifest.IndexRecorded():
            return frozenset((event.index.descriptor.digest,))
        case image.ImageRemoveRequested():
            return frozenset(event.blobs)
        case image.LayerCompressed():
            return frozenset((event.layer, event.blob.digest))
        case image.ImageRemoved() | content.ContentDiscarded() | transfer.ContentLeased():
            return frozenset((*event.blobs, *event.layers))
        case _:
            return frozenset()


def _find(reader: LogReader, engine_state: StateAt, reference: str) -> str:
    prefix = reference.removeprefix("sha256:")
    matches: set[str] = set()
    if len(prefix) >= DIGEST_CHARACTERS_MIN:
        for recorded in reader.events(upto=engine_state.position):
            matches |= {
                digest for digest in mentioned(recorded.event) if digest.removeprefix("sha256:").startswith(prefix)
            }
    if len(matches) > 1:
        raise AmbiguousNameError(
            f"{reference!r} is ambiguous: it matches {len(matches)} digests: {', '.join(sorted(matches)[:4])}"
        )
    if not matches:
        raise UnknownNameError(reference)
    return matches.pop()


def _verdict(engine_state: StateAt, digest: str, related: Sequence[Recorded], aliases: Set[str]) -> str:
    """Write the verdict. `aliases` are the content's own digest, and the ChainIDs of a layer given by its DiffID."""
    users = list(_users(engine_state, digest))
    if users:
        return f"It is kept by {abridged(users, USERS_MAX)}."
    discard = next((recorded for recorded in reversed(related) if aliases & _discarded(recorded.event)), None)
    discard_text = f"It was discarded @{discard.position}" if discard is not None else ""
    if discard is not None and isinstance(discard.event, content.ContentDiscarded):
        discard_text += f"; {discard.event.why}"
    ends = [recorded for recorded in related if isinstance(recorded.event, _ENDS)]
    if not ends:
        return f"Nothing has ever used it. {discard_text}." if discard_text else "Nothing has used it yet."
    last = ends[-1]
    who = event_sentences.actor(last.cause.actor)
    label = engine_state.label(last.stream)
    text = f"It has been unused since @{last.position}: {label} {event_sentences.sentence(last)} ({who})."
    if discard is None or discard.position < last.position:
        return f"{text} The next collection discards it."
    if discard is last:
        return f"{text} With that it was discarded."
    return f"{text} {discard_text}."


def _discarded(event: Event) -> frozenset[str]:
    """Return the content that was removed with an event."""
    return mentioned(event) if isinstance(event, image.ImageRemoved | content.ContentDiscarded) else frozenset()


def _users(engine_state: StateAt, digest: str) -> Iterator[str]:
    chains = set()
    for state in engine_state.living("image"):
        layer_ids = {
            layer_id for layer in state.layers for layer_id in (layer.diff_id, layer.chain_id, layer.blob.digest)
        }
        if digest in layer_ids | engine_state.images.blobs_of(state):
            chains |= {layer.chain_id for layer in state.layers if digest in (layer.diff_id, layer.chain_id)}
            yield engine_state.label(f"image:{state.image_id}")
    for state in engine_state.living("container"):
        if (chains | {digest}) & set(state.layers):
            yield engine_state.label(f"container:{state.container_id}")
    for state in engine_state.living("transfer"):
        if digest in state.blobs | state.layers:
            until = f" until {clock_time(state.kept_until)}" if state.kept_until else ""
            subject = f" of {familiar(state.reference)}" if state.reference else ""
            yield f"the {state.status.value} {state.kind}{subject}{until}"
