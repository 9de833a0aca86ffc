"""Checks that the command which starts a restored project would give its containers the restored data.

A source can depend on `~`, on a variable of the shell, or on a link. If it leads elsewhere now, Compose creates an
empty folder without a word, and the next backup saves that.
"""

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.paths import is_within, moved
from engine.cli.plugins.backup.plan import Layout, Place
from engine.formats.project.inventory import Inventory, Kind, Method
from engine.lib.files import is_link

_LINKS_MAX = 40


class Mismatch(NamedTuple):
    """A mount of a service that would not get its restored data.

    Attributes:
        saved: The source that the backup has.
        restored: The volume or the real path to which that was restored.
        given: The source that the Compose files name now; "" if they mount nothing at that path.
    """

    service: str
    path: str
    saved: str
    restored: str
    given: str

    def describe(self, home: str, *, has_moved: bool) -> str:
        """Return the sentences for the user, with the likely cause.

        `home` is the value of HOME, and `has_moved` says that the project is in another folder than before.
        """
        problem = (
            f"{self.service} would get {self.given or 'nothing'} at {self.path}, but its data is in {self.restored}"
        )
        return f"{problem}. {self._cause(home, has_moved)}"

    def home_of_data(self, home: str) -> str:
        """Return the value of HOME with which a source with `~` would lead to the data, or ""."""
        rest = self.given.removeprefix(home := home.rstrip("/"))
        is_in_home = home and rest and is_within(self.given, home)
        return self.restored.removesuffix(rest) if is_in_home and self.restored.endswith(rest) else ""

    def _cause(self, home: str, has_moved: bool) -> str:
        if other_home := self.home_of_data(home):
            return f"The Compose file probably uses `~`: start the project with `HOME={other_home}`."
        if has_moved or self.restored != self.saved:
            return "A folder is in another place than before: name the data's place in the Compose file."
        if not self.given:
            return "A Compose file is probably missing, or was edited after the project was started."
        return (
            "A variable of the shell is probably missing: set it in the project's `.env`. Otherwise a symbolic link "
            "differs, or the Compose file was edited after the project was started."
        )


def mismatches(
    inventory: Inventory, restored: Sequence[Place], model: Mapping[str, Any], resolve: Callable[[str], str]
) -> Iterator[Mismatch]:
    """Yield each mount whose data was restored, and that the model does not lead to. Pure.

    Args:
        inventory: The backup's inventory.
        restored: The places that were restored.
        model: The project as the start command would read it.
        resolve: Returns the real path for a path, and for the name of an existing volume that binds one. Otherwise it
            returns the name.
    """
    destinations = {place.entry.source: place.destination for place in restored}
    services = compose_model.services(model, {})
    for entry in inventory:
        tree = entry if entry.source in destinations else inventory.tree_of(entry)
        if entry.method is Method.NONE or not entry.exists or tree.source not in destinations:
            continue
        expected = (
            entry.source if entry.kind is Kind.VOLUME else moved(entry.source, tree.source, destinations[tree.source])
        )
        # An orphan, or a stopped service of an inactive profile, was not meant to start.
        wanted = (mount for mount in entry.mounts if mount.service in inventory.services or not inventory.services)
        for service, path in sorted({(mount.service, mount.path) for mount in wanted}):
            mounts = {}
            if service in services:
                mounts = services[service]["Mounts"] | compose_model.secret_mounts(model, service)
            given = next(
                (_source_of(mount) for target, mount in mounts.items() if os.path.normpath(target) == path), ""
            )
            is_inherited = objects.is_anonymous(entry.source) or "volumes_from" in model["services"].get(service, ())
            if resolve(given) != expected if given else not is_inherited:
                yield Mismatch(service, path, entry.source, expected, given)


def planted_links(
    inventory: Inventory, layout: Layout, model: Mapping[str, Any], chosen: Collection[str]
) -> Iterator[str]:
    """Yield a sentence for each link that leads a bind out of a container's data, and that no container had used.

    The engine compares a bind with its last start, and knows none after a restore. A link may lead to one of the
    paths that the user has `chosen` with `--folder`. Raises OSError.
    """
    used = (entry.links for entry in inventory if any(mount.container_id for mount in entry.mounts))
    known = {link: target for links in (*used, layout.links) for link, target in links.items()}
    for name, service in compose_model.services(model, {}).items():
        mounts = service["Mounts"] | compose_model.secret_mounts(model, name)
        for link in (link for mount in mounts.values() for link in _links_on_way(_source_of(mount))):
            target = os.path.realpath(link)
            around = (folder for folder in layout.writable_folders if is_within(os.path.dirname(link), folder))
            is_known = target in chosen or (link in known and os.path.realpath(known[link]) == target)
            if not is_known and any(not is_within(target, folder) for folder in around):
                problem = f"{name} would get {target} through the link {link}, which a container could have made"
                yield f"{problem}. Remove that link, or name the real path in the Compose file."


def _links_on_way(source: str) -> Iterator[str]:
    """Yield the symbolic links that a path passes. The name of a volume has none."""
    names, folder, count = source.split("/")[::-1] if source.startswith("/") else [], "/", 0
    while names and count < _LINKS_MAX:
        path = os.path.normpath(os.path.join(folder, names.pop()))
        if is_link(path):
            yield path
            target = os.readlink(path)
            names += target.split("/")[::-1]
            folder, count = "/" if target.startswith("/") else folder, count + 1
        else:
            folder = path


def _source_of(mount: Mapping[str, Any]) -> str:
    return objects.bound_folder(mount.get("Options")) or str(mount["Source"])
