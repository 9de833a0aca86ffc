"""Only engine/lib/removal.py deletes trees, because it alone stops at mounts.

Code that decides about data does not take a failed disk or a denied access for "nothing there".
"""

import ast
from pathlib import Path

import pytest

from engine.lib import files
from engine.lib.file_patterns import matching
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
FUNCTIONS = frozenset(
    {"os.walk", "os.fwalk", *(f"os.path.{name}" for name in ("exists", "lexists", "isdir", "isfile", "islink"))}
)
PREDICATES = frozenset({"exists", "is_dir", "is_file", "is_symlink"})
HARMLESS = {
    "engine.cli.doctor": "chooses a socket",
    "engine.cli.plugins.snapshot": "tells a pipe from a file that it is about to write",
    "engine.daemon.roots": "sets the modes of the folders that it can reach",
    f"{LINUX}.diagnostics": "features of the kernel",
    f"{LINUX}.host": "features and devices of the host",
    f"{LINUX}.logging": "certificates, and when to stop following a log",
    f"{LINUX}.network": "the kernel's state and the exec root",
    f"{LINUX}.runtime.container_groups": "cgroups",
    f"{LINUX}.runtime.limits": "cgroups",
    f"{LINUX}.runtime.systemd": "cgroups",
    f"{LINUX}.sandbox": "cgroups and Python's path",
    f"{LINUX}.storage.builder.build_trees": "a miss in the build cache",
    f"{LINUX}.storage.builder.packed_snapshots": "a blob is written again, with the same content",
    f"{LINUX}.storage.container.docker_layout": "links for cAdvisor",
    f"{LINUX}.storage.image.blobs": "a blob is written again, with the same content",
    f"{LINUX}.storage.image.speculative_unpack": "a layer is unpacked in vain",
    f"{LINUX}.storage.plugin_files": "something is not deleted",
    f"{LINUX}.storage.tasks.container_files": "what the worker's own root has",
    f"{LINUX}.storage.tasks.container_root": "what the worker's own root has",
    f"{LINUX}.storage.tasks.git": "the times of a new checkout",
    f"{LINUX}.storage.tree.xattrs": "a feature of the kernel",
    f"{LINUX}.supervisor": "cgroups, sockets, bundles and the marks of overlays",
    f"{LINUX}.volume.host_paths": "the mkdir that follows reports the error",
    f"{LINUX}.volume.local": "a stray volume is not listed, and so not deleted",
    "engine.drivers.plugins": "the discovery of plugins",
    "engine.drivers.registry": "the configuration of a registry",
    "engine.eventlog.fingerprint": "the engine's own source files",
    "engine.projections.database": "a cache, whose errors SQLite reports",
}
"""Where calls that hide errors remain, and what they decide there."""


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


def hides_errors(node: ast.AST) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        return node.func.attr in PREDICATES and not node.args and not node.keywords
    if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "Path":
        return node.attr in PREDICATES
    return isinstance(node, ast.Attribute) and (node.attr in ("glob", "rglob") or ast.unparse(node) in FUNCTIONS)


def test_other_code_uses_the_functions_that_report_errors() -> None:
    found = [
        f"{path}:{node.lineno}"
        for module, path in modules().items()
        if within(module, "engine") and not within(module, *HARMLESS)
        for node in ast.walk(ast.parse(path.read_text()))
        if hides_errors(node)
    ]
    assert found == [], "use engine.lib.files or engine.lib.file_patterns"


def test_those_functions_tell_an_error_from_a_missing_file(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    for function in (files.exists, files.has_entry, files.is_directory, files.is_file, files.is_link, files.names_in):
        assert not function(tmp_path / "missing/file")
        with pytest.raises(OSError, match="symbolic links"):
            function(tmp_path / "loop/file")
    assert (matching(tmp_path, "l*p"), matching(tmp_path, "loo*op")) == ([tmp_path / "loop"], [])
    with pytest.raises(OSError, match="symbolic links"):
        matching(tmp_path, "*/file")
