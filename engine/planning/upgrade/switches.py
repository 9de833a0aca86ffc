"""Finds the paths of a service that would get another volume, folder or file in an upgrade. Pure.

The new version might run well on an empty database, so the check after the upgrade would not notice that.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from engine.formats.project.inventory import Category, Entry, Inventory, Kind, folders_above
from engine.planning.project.services import WantedService
from engine.planning.snapshot import normalized


class Switch(NamedTuple):
    """A path of a service whose source changes.

    Attributes:
        new: None if nothing would be mounted at that path.
        outer: In that case, the source of the innermost mount above the path, if there is one.
    """

    service: str
    path: str
    old: Entry
    new: Entry | None
    outer: Entry | None = None


def switched_sources(inventory: Inventory) -> set[str]:
    """Return the old and the new source of each path at which a container and the Compose file differ."""
    sources: dict[tuple[str, str], set[str]] = {}
    for entry in inventory:
        for mount in entry.mounts:
            sources.setdefault((mount.service, mount.path), set()).add(entry.source)
    return {source for found in sources.values() if len(found) > 1 for source in found}


def switches_of(
    inventory: Inventory, service: str, wanted: WantedService, image_volumes: Collection[str] | None
) -> Iterator[Switch]:
    """Yield each path of a service that gets another source, or none.

    Compose takes the old source over if the file has an anonymous volume there, or the new image a `VOLUME`.
    `image_volumes` are the paths of those, or None if the image is not pulled yet.
    """
    mounts = [(mount, entry) for entry in inventory for mount in entry.mounts if mount.service == service]
    new_sources = {mount.path: entry for mount, entry in mounts if not mount.container_id}
    inherited = set(map(normalized, (*wanted.mounts, *(image_volumes or ()))))
    old_sources = {(mount.path, entry.source): entry for mount, entry in mounts if mount.container_id}
    for (path, _), old in sorted(old_sources.items()):
        if path in new_sources:
            if new_sources[path] is not old:
                yield Switch(service, path, old, new_sources[path])
        elif image_volumes is not None and path not in inherited and not wanted.has_volumes_from:
            outer = next((new_sources[folder] for folder in folders_above(path) if folder in new_sources), None)
            yield Switch(service, path, old, None, outer)


def danger_of(switch: Switch, empty: Collection[str]) -> str:
    """Return why a switch needs the user's consent, as a sentence without its full stop; "" if it does not.

    Data that the project writes must not be exchanged at all. Any other files must not give way to an empty source.
    `empty` has those of `switched_sources` that are missing or have no files.
    """
    service, path, old, new, outer = switch
    is_written = old.category in (Category.WRITABLE, Category.PARTIAL_FILE) and any(m.is_writable for m in old.mounts)
    had_files = old.category is not Category.NO_DATA and old.source not in empty
    if new is not None and new.source in empty and (is_written or had_files):
        return f"{service} would start with an empty {path}: it would mount {new.name} there instead of {old.name}"
    if not is_written:
        return ""
    if new is not None:
        return f"{service} would mount {new.name} at {path} instead of {old.name}, which has its data"
    if outer is not None:
        return f"{service} would no longer mount {old.name} at {path}, and would see a part of {outer.name} there"
    state = "without" if old.kind is Kind.FILE else "with an empty"
    return f"{service} would start {state} {path}, because {old.name} is no longer mounted there"
