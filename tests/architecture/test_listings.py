"""Entries of /dev, /proc and /sys can vanish while they are listed, so one module lists them."""

import ast
import re

from tests.architecture.imports import modules

LINUX = "engine.drivers.linux"
LISTING = frozenset({"listdir", "scandir", "iterdir", "glob", "rglob", "walk", "fwalk"})
KERNEL_PATH = re.compile(r"/?(proc(?!/self/(fd|ns)\b)|sys)/|/(proc|sys|dev)$")
EXCEPTIONS = {
    f"{LINUX}.host.listing": (2, "the module for it"),
    f"{LINUX}.supervisor.cgroups": (2, "the supervisor imports nothing else; `walk` tolerates cgroups that vanish"),
    f"{LINUX}.supervisor.usage": (1, "the supervisor imports nothing else; it only counts entries"),
    f"{LINUX}.runtime.meter": (2, "it uses the supervisor's `walk`"),
    f"{LINUX}.host.devices": (1, "it lists CDI's specifications"),
    f"{LINUX}.runtime.connection": (1, "it lists a folder of the exec root"),
    f"{LINUX}.volume.folders": (1, "it only asks whether a bind's source is empty"),
    f"{LINUX}.volume.host_paths": (1, "it only asks whether a bind's source is empty"),
    f"{LINUX}.runtime.users": (1, "it lists a layer"),
}
"""The number of listings in a module, and why they are safe."""


def listings(tree: ast.AST) -> list[str]:
    """Return the calls with which a module lists directories, if it has a path of the kernel's."""
    texts = (node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str))
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute))
    found = [ast.unparse(call) for call in calls if call.func.attr in LISTING]
    return [call for call in found if "/proc/self/fd" not in call] if any(map(KERNEL_PATH.match, texts)) else []


def test_only_one_module_lists_the_directories_of_the_kernel() -> None:
    found = {name: len(calls) for name, path in modules().items() if (calls := listings(ast.parse(path.read_text())))}
    assert found == {name: count for name, (count, _) in EXCEPTIONS.items()}
