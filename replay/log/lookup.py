"""Finds an object by its name or id without reading the whole log.

The order is that of `docker inspect`: container, image, network, volume. If several objects had a name, the one that
has it now is selected, or else the latest.
"""

from __future__ import annotations

from engine.aggregates.system.names import NameKind
from engine.aggregates.values.ids import short
from engine.aggregates.values.image.reference import DEFAULT_TAG, parse
from engine.errors import Rejected
from engine.gocompat import regexp
from replay.log import swarm_objects
from replay.log.names import container_name, owner_of
from replay.log.reader import LogReader
from replay.log.state import AmbiguousNameError, UnknownNameError

_ID = regexp.compile(r"[0-9a-f]{1,64}")
_DIGEST = regexp.compile(r"(?:sha256:)?[0-9a-f]{6,64}")
SHOWN_MAX = 4


def find_stream(log: LogReader, word: str) -> str | None:
    """Return the stream of a container, image, network or volume. Return None if the word may be a part of an image's
    id or a digest, which need the whole log. Raises NotFoundError."""
    if log.is_of_cluster:
        return swarm_objects.find(log, word)
    name = word.removeprefix("/")
    container = owner_of(log, NameKind.CONTAINER, name)
    if container:
        return f"container:{container}"
    image = owner_of(log, NameKind.IMAGE, _reference(name))
    if image:
        return f"image:{image}"
    if ":" in word:
        return None
    network = owner_of(log, NameKind.NETWORK, name)
    if network:
        return f"network:{network}"
    if any(log.history(f"volume:{name}")):
        return f"volume:{name}"
    return _by_id(log, word)


def _by_id(log: LogReader, word: str) -> str | None:
    begun = log.streams(f"container:{word}", f"network:{word}") if _ID.fullmatch(word) else set()
    if len(begun) == 1:
        return begun.pop()
    if begun:
        some = ", ".join(_label(log, stream) for stream in sorted(begun)[:SHOWN_MAX])
        more = ", ..." if len(begun) > SHOWN_MAX else ""
        raise AmbiguousNameError(f"{word!r} is the beginning of {len(begun)} ids: {some}{more}")
    if _DIGEST.fullmatch(word):
        return None
    raise UnknownNameError(word)


def _label(log: LogReader, stream: str) -> str:
    kind, _, key = stream.partition(":")
    return (
        f"{kind} {container_name(log, key, log.head)} ({short(key)})" if kind == "container" else f"{kind} {short(key)}"
    )


def _reference(word: str) -> str:
    """Return `docker.io/library/redis:latest` for `redis`, or "" for an invalid reference."""
    try:
        reference = parse(word)
    except Rejected:
        return ""
    return f"{reference.repository}:{reference.tag or DEFAULT_TAG}"
