"""Only engine/lib/removal.py deletes trees, because it alone stops at mounts."""

from __future__ import annotations

import ast

from tests.architecture.imports import modules, within

RECURSIVE = frozenset({"rmtree", "removedirs", "TemporaryDirectory"})
LINUX = "engine.drivers.linux"
SINGLE_FOLDERS = {
    "engine.cli.migration.trees": "a folder that a worker has emptied",
    "engine.daemon.listeners": "an empty folder in the place of a socket",
    f"{LINUX}.runtime.checkpoint_copies": "a flat folder outside the data root",
    f"{LINUX}.sandbox.cgroups": "cgroups",
    f"{LINUX}.sandbox.root": "a mount point",
    f"{LINUX}.storage.kept": "an empty volume",
    f"{LINUX}.storage.plugin_files": "a folder that a worker has emptied",
    f"{LINUX}.storage.tasks.stubs": "empty mount points of a build step",
    f"{LINUX}.storage.workers": "an empty scratch folder",
    f"{LINUX}.supervisor.cgroups": "cgroups",
    f"{LINUX}.supervisor.init.rootfs": "the mark of a volatile overlay",
    f"{LINUX}.supervisor.server.external_runtime": "a bundle in the exec root",
    f"{LINUX}.volume.csi": "a mount point",
    f"{LINUX}.volume.memory_files": "a mount point",
    "engine.swarm.node.folder": "the empty folder of a swarm",
}
"""The modules that call rmdir, and what they remove with it. A deletion that is written by hand would need it too."""


def users_of(names: frozenset[str]) -> set[str]:
    users = set()
    for module, path in modules().items():
        source = path.read_text()
        if within(module, "engine") and any(name in source for name in names):
            nodes = list(ast.walk(ast.parse(source)))
            attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
            imported = {node.name for node in nodes if isinstance(node, ast.alias)}
            if names & (attributes | imported):
                users.add(module)
    return users


def test_no_library_deletes_a_tree_for_the_engine() -> None:
    assert users_of(RECURSIVE) == set()


def test_other_modules_remove_only_single_folders() -> None:
    assert users_of(frozenset({"rmdir"})) == {"engine.lib.removal", *SINGLE_FOLDERS}
