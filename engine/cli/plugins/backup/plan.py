"""Decides where a restore writes each part of a backup, what it keeps, and why it must not begin. Pure."""

import enum
import hashlib
import json
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from engine.cli.plugins.backup.index import Index, saved_links, saved_trees
from engine.cli.plugins.backup.paths import innermost, is_within, moved
from engine.cli.plugins.client import CommandError
from engine.formats.project.inventory import Category, Entry, Kind, Method
from engine.lib import shell

_SUPPLIERS = {
    Category.READ_ONLY: (Category.READ_ONLY, Category.LEFT_OUT, Category.WRITABLE),
    Category.LEFT_OUT: (Category.READ_ONLY, Category.LEFT_OUT),
}
"""For a place of each category, the outer places of other projects from which it is restored."""


class Choices(NamedTuple):
    """The options of a restore.

    Attributes:
        folders: The new path of each source that `--folder` moves, or "" for one that it keeps.
        to: The project's new folder, or "".
    """

    folders: Mapping[str, str] = {}
    to: str = ""


class Place(NamedTuple):
    """A volume, a folder or a single file of a backup.

    Attributes:
        saved_path: Where its files are in restic's snapshot.
        destination: The volume's name, or the real path on this host.
    """

    entry: Entry
    saved_path: str
    destination: str

    @property
    def is_only_read(self) -> bool:
        return self.entry.category in (Category.READ_ONLY, Category.LEFT_OUT) and not self.entry.is_writable


class SharedPath(NamedTuple):
    """A path inside a place that belongs to another project. If it has files, they are that project's, and stay."""

    saved_path: str
    destination: str
    project: str


class Found(enum.Enum):
    """What a host has at the destination of a place.

    FREE is nothing, or no files but those of other places. EMPTY is a volume without files. TAKEN is what an earlier
    attempt of this restore has begun to write. EQUAL is a Compose file or an env file that equals the saved one.
    PARTIAL is a place that the project only reads, and that has files, but lacks some of the backup's.
    """

    FREE = enum.auto()
    EMPTY = enum.auto()
    TAKEN = enum.auto()
    EQUAL = enum.auto()
    PARTIAL = enum.auto()
    OCCUPIED = enum.auto()


class Layout(NamedTuple):
    """Where the parts of a backup belong on this host, whatever it has there.

    Attributes:
        shared: The paths inside the places that belong to other projects.
        unsaved: The real paths inside the places that the backup does not have, and that a restore never touches.
        links: The target of each symbolic link that leads to a place, by the link's real path.
        moves: The new path of each folder or file that the options move, by its former path.
        kept: The destinations that `--folder` keeps as they are.
        key: Stands for the backup and these destinations, so that the engine can tell a repeated restore.
        suppliers: The destinations among `places` and `shared` that come from the backup of another project, each with
            the name of that project.
    """

    places: Sequence[Place]
    shared: Sequence[SharedPath]
    unsaved: Sequence[str]
    links: Mapping[str, str]
    moves: Mapping[str, str]
    kept: Collection[str]
    key: str
    suppliers: Mapping[str, str] = {}

    def is_from_elsewhere(self, place: Place) -> bool:
        return place.destination in self.kept or place.destination in self.suppliers


class RestorePlan(NamedTuple):
    """What a restore does.

    Attributes:
        supplied: The places that come from the backup of another project.
        kept: The places that stay as they are, each with the reason.
        passed_over: The paths of other projects that stay as they are.
        refusals: Why the restore must not begin, each with its remedy.
    """

    restored: Sequence[Place]
    supplied: Sequence[Place]
    kept: Sequence[tuple[Place, str]]
    passed_over: Sequence[SharedPath]
    refusals: Sequence[str]


def check_choices(indexes: Sequence[Index], choices: Choices) -> None:
    """Raise CommandError if `--folder` names what none of the backups has."""
    sources = list(dict.fromkeys(source for index in indexes for source in _sources(index)))
    if unknown := sorted(choices.folders.keys() - set(sources)):
        raise CommandError(
            f"--folder names {unknown[0]}, which is not in the backup. The backup has: {', '.join(sources)}."
        )


def _sources(index: Index) -> list[str]:
    return [*(entry.source for entry in _entries_of_places(index)), *index.external_volumes]


def _entries_of_places(index: Index) -> list[Entry]:
    """Return the saved trees, and what the project mounts from its folder, which it needs even if that is kept."""
    trees = saved_trees(index.inventory)
    inside = (entry for entry in index.inventory if entry.category is Category.PROJECT_FOLDER and entry not in trees)
    mounted = (replace(entry, category=Category.READ_ONLY) for entry in inside if entry.mounts and entry.exists)
    return sorted((*trees, *mounted), key=lambda entry: entry.source)


def lay_out(index: Index, backup_id: str, choices: Choices, real_path: Callable[[str], str]) -> Layout:
    """Return the destinations. What lies in a folder moves with it. `real_path` resolves the links of this host.

    Raises:
        CommandError: `--to` has no folder to move, two places would be the same, or a container could have chosen one.
    """
    trees = _entries_of_places(index)
    moves = {old: new for old, new in choices.folders.items() if new}
    if choices.to:
        if index.deployment is None:
            raise CommandError("--to cannot be used, because this backup does not contain the project's folder.")
        moves = (
            dict.fromkeys((index.deployment.folder, _saved_real_path(index, index.deployment.folder)), choices.to)
            | moves
        )

    relocated = partial(relocate, moves)

    def destination(saved_path: str) -> str:
        """Resolve only the links of the host's owner. A container could have made those in a folder that it writes."""
        path = relocated(saved_path)
        folders = (relocated(folder) for folder in index.writable_folders)
        outer = min((folder for folder in folders if is_within(path, folder)), key=len, default=path)
        return moved(path, outer, real_path(outer))

    places = [
        Place(tree, index.path_of(tree), tree.source if tree.kind is Kind.VOLUME else destination(tree.source))
        for tree in trees
    ]
    _check_places(places, choices, real_path)
    links = {
        os.path.join(destination(os.path.dirname(path)), os.path.basename(path)): relocated(target)
        for path, target in saved_links(index.inventory)
        if path not in moves
    }
    kept = [source for source in _sources(index) if choices.folders.get(source) == ""]
    described = [backup_id, [place.destination for place in places], kept]
    key = hashlib.sha256(json.dumps(described).encode()).hexdigest()
    holes = (entry.source for entry in index.inventory if entry.method is Method.NONE and entry.kind is not Kind.VOLUME)
    return Layout(
        places=places,
        shared=[SharedPath(path, real_path(relocated(path)), project) for path, project in index.shared.items()],
        unsaved=[real_path(relocated(path)) for path in (*holes, *index.repository_paths)],
        links={path: target for path, target in links.items() if path != target},
        moves=moves,
        kept={*kept, *(place.destination for place in places if place.entry.source in kept)},
        key=key,
    )


def relocate(moves: Mapping[str, str], path: str) -> str:
    old = innermost(path, moves)
    return moved(path, old, moves[old]) if old else path


def _check_places(places: Sequence[Place], choices: Choices, real_path: Callable[[str], str]) -> None:
    for place in places:
        is_written = place.entry.kind is not Kind.VOLUME and choices.folders.get(place.entry.source) != ""
        if is_written and (target := real_path(place.destination)) != place.destination:
            problem = (
                f"{place.destination} leads to {target}, through a symbolic link that a container could have created"
            )
            option = t"--folder {place.entry.source}={target}"
            raise CommandError(
                shell.message(t"{problem}. Remove that link. If you have made it yourself, use `{option}`.")
            )
    if len({place.destination for place in places}) < len(places):
        raise CommandError(
            "Two parts of the backup would be restored to the same path. Check your `--folder` and `--to` options."
        )


def share_out(layouts: Mapping[str, Layout], outdated: Collection[str] = ()) -> dict[str, Layout]:
    """Choose the one backup from which each path comes, for projects that are restored together.

    It is that of the project with the innermost place for the path. Among equal places, a snapshot goes before a copy,
    a writer before a reader, and then the newer backup. But a copy inside another comes from the outer one, so that
    hard links stay. And what a project only reads in another's snapshot comes from that, so that it is of one moment.

    Args:
        layouts: The layout of each project, with the oldest backup first.
        outdated: The projects whose backups have failed in the last run. Their older files are not used for a path that
            a current backup has, except that a snapshot still goes before a copy.
    Returns:
        The same layouts with their `suppliers`.
    """
    candidates = [(project, place) for project, layout in layouts.items() for place in layout.places]
    current = [(project, place) for project, place in candidates if project not in outdated]

    def is_superseded(place: Place) -> bool:
        return any(
            is_within(place.destination, other.destination)
            and not innermost(place.destination, layouts[project].unsaved)
            and (other.entry.method is Method.SNAPSHOT or place.entry.method is Method.COPY)
            for project, other in current
        )

    candidates = [pair for pair in candidates if pair[0] not in outdated or not is_superseded(pair[1])]
    candidates.sort(key=lambda pair: (pair[1].entry.method is Method.SNAPSHOT, pair[1].entry.is_writable))
    chosen = {place.destination: (project, place) for project, place in candidates}
    for destination, (project, place) in sorted(chosen.items()):
        if outer := innermost(os.path.dirname(destination), chosen):
            supplier, outer_place = chosen[outer]
            layout = layouts[supplier]
            has_it = supplier != project and outer not in layout.kept and not innermost(destination, layout.unsaved)
            is_older = supplier in outdated and project not in outdated and outer_place.entry.method is Method.COPY
            if has_it and not is_older and outer_place.entry.category in _SUPPLIERS.get(place.entry.category, ()):
                del chosen[destination]
    owners = {destination: project for destination, (project, _) in chosen.items()}
    return {project: _with_suppliers(project, layout, owners) for project, layout in layouts.items()}


def _with_suppliers(project: str, layout: Layout, owners: Mapping[str, str]) -> Layout:
    own = {place.destination: place for place in layout.places}
    suppliers = {path: owner for path in own if (owner := owners[innermost(path, owners)]) != project}
    shared = {found.destination: found for found in layout.shared}
    for path, owner in owners.items():
        outer = innermost(os.path.dirname(path), owners)
        if owner != project and path not in own and owners.get(outer) == project:
            shared[path] = SharedPath(moved(path, outer, own[outer].saved_path), path, owner)
            suppliers[path] = owner
    return layout._replace(shared=list(shared.values()), suppliers=suppliers)


def plan_restore(layout: Layout, found: Mapping[str, Found]) -> RestorePlan:
    """Decide about each place, so that nothing is overwritten. `found` is what each destination has."""
    restored, supplied, kept, refusals = [], [], [], []
    for place in layout.places:
        present = found[place.destination]
        if place.destination in layout.kept:
            kept.append((place, "--folder"))
        elif place.destination in layout.suppliers:
            supplied.append(place)
        elif present in (Found.FREE, Found.TAKEN) or (present is Found.EMPTY and place.is_only_read):
            restored.append(place)
        elif present is Found.EQUAL:
            kept.append((place, "it is the same as in the backup"))
        elif place.is_only_read and present is not Found.PARTIAL:
            kept.append((place, "it has files, and the project only reads it"))
        else:
            refusals.append(_refusal(place, present))
    passed_over = [
        shared
        for shared in layout.shared
        if found[shared.destination] is Found.OCCUPIED or shared.destination in layout.suppliers
    ]
    return RestorePlan(restored, supplied, kept, passed_over, refusals)


def describe_plan(plan: RestorePlan, suppliers: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each place that is restored or kept. `suppliers` is that of the plan's layout."""
    for place in plan.restored:
        where = "" if place.destination == place.entry.source else f" to {place.destination}"
        yield f"{place.entry.kind.value} {place.entry.source}{where}"
    for place in plan.supplied:
        yield f"{place.entry.kind.value} {place.destination}: from the backup of {suppliers[place.destination]}"
    for place, reason in plan.kept:
        yield f"{place.entry.kind.value} {place.destination}: kept as it is ({reason})"
    for shared in plan.passed_over:
        if shared.destination in suppliers:
            yield f"{shared.destination}: from the backup of {shared.project}"
        else:
            yield f"{shared.destination}: kept as it is (it has files, and belongs to the project {shared.project})"


def _refusal(place: Place, present: Found) -> str:
    option = t"--folder {place.entry.source}="
    name = place.destination
    problem = "exists, and may differ from the backup" if place.entry.kind is Kind.FILE else "is not empty"
    if present is Found.PARTIAL:
        problem = "already exists, but some files of the backup are missing from it"
    if place.entry.kind is Kind.VOLUME:
        problem = problem if present is Found.PARTIAL else "exists, and may be newer than the backup"
        return shell.message(
            t"The volume {name} {problem}. Keep it with `{option}`, or remove it with `docker volume rm {name}`."
        )
    return shell.message(t"{name} {problem}. Move it away, or keep it as it is with `{option}`.")


def _saved_real_path(index: Index, path: str) -> str:
    """Return where a path led on the host of the backup, by the links that were recorded."""
    links = dict(saved_links(index.inventory))
    for _ in range(len(links)):
        if link := innermost(path, links):
            path = os.path.normpath(moved(path, link, links[link]))
    return path
