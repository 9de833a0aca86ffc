"""Decides where a restore writes each part of a backup, what it keeps, and why it must not begin. Pure."""

from __future__ import annotations

import enum
import hashlib
import json
import os
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from engine.cli.plugins.backup.index import Deployment, Index, saved_links, saved_trees
from engine.cli.plugins.backup.paths import innermost, moved
from engine.cli.plugins.client import CommandError
from engine.formats.project.inventory import Category, Entry, Kind, Method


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


class SharedPath(NamedTuple):
    """A path inside a place that belongs to another project. If it has files, they are that project's, and stay."""

    saved_path: str
    destination: str
    project: str


class Found(enum.Enum):
    """What a host has at the destination of a place.

    FREE is nothing, or no files but those of other places. EMPTY is a volume without files. TAKEN is what an earlier
    attempt of this restore has begun to write. EQUAL is a Compose file or an env file that equals the saved one.
    """

    FREE = enum.auto()
    EMPTY = enum.auto()
    TAKEN = enum.auto()
    EQUAL = enum.auto()
    OCCUPIED = enum.auto()


class Layout(NamedTuple):
    """Where the parts of a backup belong on this host, whatever it has there.

    Attributes:
        shared: The paths inside the places that belong to other projects.
        unsaved: The real paths inside the places that the backup does not have, and that a restore never touches.
        links: The target of each symbolic link that leads to a place, by the link's path.
        deployment: How to call Compose here; None if the backup has no Compose files.
        key: Stands for the backup and these destinations, so that the engine can tell a repeated restore.
    """

    places: Sequence[Place]
    shared: Sequence[SharedPath]
    unsaved: Sequence[str]
    links: Mapping[str, str]
    deployment: Deployment | None
    key: str


class RestorePlan(NamedTuple):
    """What a restore does.

    Attributes:
        kept: The places that stay as they are, each with the reason.
        passed_over: The paths of other projects that stay as they are.
        refusals: Why the restore must not begin, each with its remedy.
    """

    restored: Sequence[Place]
    kept: Sequence[tuple[Place, str]]
    passed_over: Sequence[SharedPath]
    refusals: Sequence[str]


def lay_out(index: Index, backup_id: str, choices: Choices, real_path: Callable[[str], str]) -> Layout:
    """Return the destinations. What lies in a folder moves with it. `real_path` resolves the links of this host.

    Raises:
        CommandError: A choice names nothing in the backup, or two places would be the same.
    """
    trees = saved_trees(index.inventory)
    sources = [*(tree.source for tree in trees), *index.external_volumes]
    if unknown := sorted(choices.folders.keys() - set(sources)):
        raise CommandError(f"The backup has no {unknown[0]}. It has: {', '.join(sources)}.")
    moves = {old: new for old, new in choices.folders.items() if new}
    if choices.to:
        if index.deployment is None:
            raise CommandError("--to needs the project's folder, which this backup does not have.")
        moves = (
            dict.fromkeys((index.deployment.folder, _saved_real_path(index, index.deployment.folder)), choices.to)
            | moves
        )

    def relocated(path: str) -> str:
        old = innermost(path, moves)
        return moved(path, old, moves[old]) if old else path

    places = [
        Place(tree, index.path_of(tree), tree.source if tree.kind is Kind.VOLUME else real_path(relocated(tree.source)))
        for tree in trees
    ]
    if len({place.destination for place in places}) < len(places):
        raise CommandError("Two parts of the backup would go to the same place.")
    links = {relocated(path): relocated(target) for path, target in saved_links(index.inventory)}
    deployment = index.deployment and Deployment(
        folder=relocated(index.deployment.folder),
        files=list(map(relocated, index.deployment.files)),
        env_files=list(map(relocated, index.deployment.env_files)),
        profiles=index.deployment.profiles,
    )
    described = [backup_id, [place.destination for place in places], sorted(choices.folders.items())]
    key = hashlib.sha256(json.dumps(described).encode()).hexdigest()
    holes = (entry.source for entry in index.inventory if entry.method is Method.NONE and entry.kind is not Kind.VOLUME)
    return Layout(
        places=places,
        shared=[SharedPath(path, real_path(relocated(path)), project) for path, project in index.shared.items()],
        unsaved=[real_path(relocated(path)) for path in (*holes, *index.repository_paths)],
        links={path: target for path, target in links.items() if path != target},
        deployment=deployment,
        key=key,
    )


def plan_restore(layout: Layout, choices: Choices, found: Mapping[str, Found]) -> RestorePlan:
    """Decide about each place, so that nothing is overwritten. `found` is what each destination has."""
    restored, kept, refusals = [], [], []
    for place in layout.places:
        entry = place.entry
        present = found[place.destination]
        is_only_read = entry.category in (Category.READ_ONLY, Category.LEFT_OUT) and not entry.is_writable
        if choices.folders.get(entry.source) == "":
            kept.append((place, "--folder"))
        elif present in (Found.FREE, Found.TAKEN) or (present is Found.EMPTY and is_only_read):
            restored.append(place)
        elif present is Found.EQUAL:
            kept.append((place, "it equals the backup"))
        elif is_only_read:
            kept.append((place, "it has files, and the project only reads it"))
        else:
            refusals.append(_refusal(place))
    passed_over = [shared for shared in layout.shared if found[shared.destination] is Found.OCCUPIED]
    return RestorePlan(restored, kept, passed_over, refusals)


def describe_plan(plan: RestorePlan) -> Iterator[str]:
    """Yield a line for each place that is restored or kept."""
    for place in plan.restored:
        where = "" if place.destination == place.entry.source else f" to {place.destination}"
        yield f"{place.entry.kind.value} {place.entry.source}{where}"
    for place, reason in plan.kept:
        yield f"{place.entry.kind.value} {place.destination}: kept as it is ({reason})"
    for shared in plan.passed_over:
        yield f"{shared.destination}: kept as it is (it has files, and belongs to the project {shared.project})"


def _refusal(place: Place) -> str:
    option = f"--folder {shlex.quote(place.entry.source)}="
    name = place.destination
    if place.entry.kind is Kind.VOLUME:
        return f"The volume {name} exists. Remove it with `docker volume rm {name}`, or keep it with `{option}`."
    problem = "exists, and may differ from the backup" if place.entry.kind is Kind.FILE else "is not empty"
    return f"{name} {problem}. Move it away, or keep it as it is with `{option}`."


def _saved_real_path(index: Index, path: str) -> str:
    """Return where a path led on the host of the backup, by the links that were recorded."""
    links = dict(saved_links(index.inventory))
    for _ in range(len(links)):
        if link := innermost(path, links):
            path = os.path.normpath(moved(path, link, links[link]))
    return path
