"""Lets restic see a project as it is to be saved: under its own paths, with the engine's snapshots over the live data.

All of it is read-only, and no symbolic link in it is followed. So a container that swaps a directory for a link while
restic reads cannot put other files of the host into the backup.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from engine.cli.plugins.backup.index import Index, saved_trees
from engine.cli.plugins.backup.namespace import NO_LINKS, READ_ONLY, MountNamespace
from engine.cli.plugins.backup.paths import exclusions, innermost, is_within, outermost
from engine.cli.plugins.client import CommandError
from engine.formats.project.inventory import Kind, Method

_OF_SYSTEM = ("/", "/etc", "/usr", "/var", "/run")
"""restic needs the links in these folders to run. A container that can write one of them controls the host anyway."""


class Layer(NamedTuple):
    """A mount of the view: `source`, as the host has it, is shown at `path`."""

    path: str
    source: str
    attributes: int = READ_ONLY | NO_LINKS


class View(NamedTuple):
    """What restic is given.

    Attributes:
        layers: The mounts, outer ones first.
        paths: The paths to save.
        excluded: The patterns for what is not saved inside them.
    """

    layers: Sequence[Layer]
    paths: Sequence[str]
    excluded: Sequence[str]


def plan_view(
    index: Index,
    snapshots: Mapping[str, str],
    writable_folders: Collection[str],
    own_files: Collection[str],
) -> View:
    """Return the view of one backup. Pure.

    Args:
        index: The backup's index.
        snapshots: The directory with the files of the engine's snapshot, by the source of each tree that has one.
        writable_folders: The folders in which a container can swap a link.
        own_files: The index and the images, which the caller puts into the view.
    """
    inventory = index.inventory
    private = index.repository_paths
    trees = {index.path_of(tree): tree for tree in saved_trees(inventory)}
    holes = {hole.source: hole for tree in trees.values() for hole in inventory.holes(tree)}
    guards = (folder for folder in writable_folders if any(is_within(path, folder) for path in trees))
    layers = {folder: Layer(folder, folder) for folder in outermost(set(guards).difference(_OF_SYSTEM))}
    # The snapshot has an empty directory for a hole. What is saved inside the hole needs the live one as its way.
    layers |= {hole: Layer(hole, hole) for hole in holes if any(is_within(path, hole) for path in (*trees, *private))}
    for path, tree in trees.items():
        if tree.method is Method.SNAPSHOT:
            name = os.path.basename(path) if tree.kind is Kind.FILE else ""
            layers[path] = Layer(path, os.path.join(snapshots[tree.source], name).rstrip("/"))
        elif tree.kind is not Kind.FILE:
            layers[path] = Layer(path, path)
        elif (parent := inventory.parent_of(path)) is None or parent.method is not Method.SNAPSHOT:
            layers.pop(path, None)  # An editor may replace the file meanwhile, which would end its mount.
    for folder in private:
        holder = innermost(folder, {*trees, *holes})
        if holder in trees and (holder == folder or trees[holder].method is Method.SNAPSHOT):
            raise CommandError(
                "restic's repository or cache is inside the data that is to be backed up. Move it to another folder."
            )
        if innermost(folder, layers):
            layers[folder] = Layer(folder, folder, attributes=0)
    wanted = {*trees, *own_files}
    skipped = {*(source for source, hole in holes.items() if hole.method is Method.NONE), *private}
    paths = [*outermost(trees), *own_files]  # A restore finds the index among the paths that the snapshot lists.
    return View(
        layers=[layers[path] for path in sorted(layers)],
        paths=paths,
        excluded=exclusions({path for path in skipped if innermost(path, paths)}, wanted),
    )


def mount_layers(namespace: MountNamespace, layers: Sequence[Layer]) -> dict[str, int]:
    """Mount the layers, and return the descriptor of each by its path. Raises OSError."""
    trees = {layer.path: namespace.clone(layer.source, layer.attributes) for layer in layers}  # Before any is hidden.
    for path, tree in trees.items():
        namespace.attach(tree, path)
    return trees
