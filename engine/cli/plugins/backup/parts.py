"""Turns the entries of an inventory that are copied while in use into the parts of a backup."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup.index import is_within
from engine.cli.plugins.backup.project_files import ProjectFiles
from engine.cli.plugins.backup.restic import local_repository
from engine.cli.plugins.client import Client, CommandError
from engine.formats.project.inventory import Category, Inventory, Kind, Method
from engine.lib.files import has_entry


class Parts(NamedTuple):
    """What the client copies.

    Attributes:
        trees: The path of each folder and volume, by its source.
        holes: The paths in each of these that are in another part, or in none.
        singles: The single files.
    """

    trees: dict[str, str]
    holes: dict[str, list[str]]
    singles: list[str]


def parts_of(client: Client, inventory: Inventory, files: ProjectFiles) -> Parts:
    """Return the parts. Raises CommandError if the repository would be saved in itself."""
    copied = [tree for tree in inventory.trees(Method.COPY) if tree.exists]
    repository = local_repository()
    holder = inventory.entry_at(repository)
    if holder is not None and (holder.method is Method.SNAPSHOT or (holder in copied and holder.source == repository)):
        raise CommandError("The repository lies in the project's data, so it would be saved in itself: move it.")
    places = (_place_of_file(inventory, path) for path in (*files.env, *files.compose))
    singles = {path for path in places if not _is_in_snapshot(inventory, path)}
    singles.update(tree.source for tree in copied if tree.kind is Kind.FILE)
    parts = Parts({}, {}, sorted(singles))
    for tree in (tree for tree in copied if tree.kind is not Kind.FILE):
        path = tree.source
        if tree.kind is Kind.VOLUME:
            path = os.path.realpath(client.json("GET", f"/volumes/{tree.source}")["Mountpoint"])
        others = (*(hole.source for hole in inventory.holes(tree)), *singles, repository)
        parts.trees[tree.source] = path
        parts.holes[tree.source] = sorted(other for other in others if is_within(other, path))
    return parts


def inactive_binds(inventory: Inventory, model: Mapping[str, Any] | None, active: Collection[str]) -> Iterator[str]:
    """Yield what only the services of inactive profiles bind, with the reason. `model` has all profiles, or is None."""
    if model is None:
        yield "what the services of inactive profiles bind (Compose cannot read them)"
        return
    for name in sorted(model["services"].keys() - set(active)):
        for path in filter(has_entry, compose_model.bound_paths(model, name)):
            entry = inventory.entry_at(os.path.realpath(path))
            if entry is None or (entry.category is Category.SYSTEM and entry.source != os.path.realpath(path)):
                yield f"{path} (of {name}, whose profile is not active)"


def _place_of_file(inventory: Inventory, path: str) -> str:
    """Return where a file is restored. It takes the place of a link to it, unless the snapshot has that link."""
    place = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    return os.path.realpath(place) if _is_in_snapshot(inventory, place) else place


def _is_in_snapshot(inventory: Inventory, path: str) -> bool:
    entry = inventory.entry_at(path)
    return entry is not None and entry.method is Method.SNAPSHOT
