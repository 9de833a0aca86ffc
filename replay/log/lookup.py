"""Finds an object by its name or id, usually without reading the whole log.

Kinds are tried in the order of `docker inspect`: container, image, network, volume. If several objects have had the
name, the current owner is selected, or else the most recent one. A Compose project is tried last, except that it wins
over an image with the same name. To select that image, add its tag.
"""

from collections.abc import Iterator

from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.system.names import NameKind
from engine.aggregates.values.container.compose import project_of
from engine.aggregates.values.ids import short
from engine.aggregates.values.image.reference import parse
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp
from replay.log import swarm_objects
from replay.log.names import container_name, image_of, owner_of
from replay.log.reader import LogReader
from replay.log.state import AmbiguousNameError, UnknownNameError

_ID = regexp.compile(r"[0-9a-f]{1,64}")
_DIGEST = regexp.compile(r"(?:sha256:)?[0-9a-f]{6,64}")
SHOWN_MAX = 4


def find_stream(log: LogReader, reference: str, *, any_project: bool = False) -> str | None:
    """Return the stream of a container, image, network, volume, snapshot or project, or of an object in a swarm's log.

    Args:
        log: The log.
        reference: A name or an id.
        any_project: Also find a Compose project that has never been upgraded. Its stream, `upgrade:NAME`, is empty.

    Returns:
        None if no name matches and the reference contains a colon, as in `volume:db`, or may be an image id. The caller
        must then search the whole log.

    Raises:
        NotFoundError: No object matches, or several do.
    """
    if log.is_of_cluster:
        return swarm_objects.find(log, reference)
    name = reference.removeprefix("/")
    if "@" in name and any(log.history(f"snapshot:{reference}")):
        return f"snapshot:{reference}"
    container = owner_of(log, NameKind.CONTAINER, name)
    if container:
        return f"container:{container}"
    has_default_network = any_project and bool(owner_of(log, NameKind.NETWORK, f"{name}_default"))
    has_backups = any_project and any(log.history(f"backup:{name}"))
    is_project = has_default_network or has_backups or any(log.history(f"upgrade:{name}"))
    image = image_of(log, _full_image_name(name))
    if image and not is_project:
        return f"image:{image}"
    if ":" in reference:
        return None
    network = owner_of(log, NameKind.NETWORK, name)
    if network:
        return f"network:{network}"
    if any(log.history(f"volume:{name}")):
        return f"volume:{name}"
    if is_project:
        return f"upgrade:{name}"
    try:
        return _by_id(log, reference)
    except UnknownNameError:
        if any_project and any(project_containers(log, name)):
            return f"upgrade:{name}"
        raise


def project_containers(log: LogReader, project: str) -> Iterator[str]:
    """Yield the streams of all containers that a Compose project has had. This searches the whole log."""
    for recorded in log.events(kinds=("container",), mentioning=f"label:{project}"):
        if isinstance(recorded.event, ContainerCreated) and project_of(recorded.event.config.labels) == project:
            yield recorded.stream


def namesakes(log: LogReader, name: str, stream: str) -> list[str]:
    """Return references, such as `volume:db`, to a network or volume that shares its name with another object.

    `stream` identifies the object that `name` was resolved to. Objects of the same kind as that one are left out.
    """
    has_name = {"network": bool(owner_of(log, NameKind.NETWORK, name)), "volume": any(log.history(f"volume:{name}"))}
    return [f"{kind}:{name}" for kind in has_name if has_name[kind] and not stream.startswith(f"{kind}:")]


def _by_id(log: LogReader, reference: str) -> str | None:
    matches = log.streams(f"container:{reference}", f"network:{reference}") if _ID.fullmatch(reference) else set()
    if len(matches) == 1:
        return matches.pop()
    if matches:
        examples = ", ".join(_label(log, stream) for stream in sorted(matches)[:SHOWN_MAX])
        more = ", ..." if len(matches) > SHOWN_MAX else ""
        raise AmbiguousNameError(f"{reference!r} is ambiguous: it matches {len(matches)} ids: {examples}{more}")
    if _DIGEST.fullmatch(reference):
        return None
    raise UnknownNameError(reference)


def _label(log: LogReader, stream: str) -> str:
    kind, _, key = stream.partition(":")
    return (
        f"{kind} {container_name(log, key, log.head)} ({short(key)})" if kind == "container" else f"{kind} {short(key)}"
    )


def _full_image_name(name: str) -> str:
    """Return `docker.io/library/redis:latest` for `redis`, or "" for an invalid reference."""
    try:
        parsed = parse(name)
    except Rejected:
        return ""
    return f"{parsed.repository}@{parsed.digest}" if parsed.digest else str(parsed.with_default_tag())
