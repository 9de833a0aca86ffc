"""Whoever chooses objects to delete asks planning/claims.py, and commits with its guard."""

import ast
from collections.abc import Iterator
from functools import cache

from tests.architecture.imports import ROOT

REMOVALS = {"RemoveContainer", "RemoveImage", "RemoveNetwork", "RemoveVolume", "DiscardKept"}
GUARDED = {
    "builder/cache/images.py",
    "operations/container/lifecycle.py",
    "operations/disk/reclaim.py",
    "operations/network/lifecycle.py",
    "operations/volume/lifecycle.py",
}
PLANNERS = {
    "planning/image/removal.py": "operations/image/delete.py",
    "planning/undo/limits.py": "operations/undo/workflow.py",
}
"""Modules that only compose removals, each with the one that commits them."""
GIVEN_THEIR_OBJECTS = {
    "operations/undo/requests.py",  # `undo --forget`
    "operations/upgrade/rollbacks.py",  # `rollback --forget`
    "planning/undo/successors.py",  # rehearses `undo --replace`
    "reactors/container/remove.py",  # the anonymous volumes of a removed container
    "reactors/network/local_networks.py",  # a node's copy of a swarm's network
    "reactors/recovery/inspectors.py",  # records whose files are gone
    "reactors/volume/reactor.py",  # a volume that could not be created, or is forgotten
    "swarm/agent/executor.py",  # the container of a task
}
REASONS = {
    "protected_objects": {"planning/disk.py"},  # only to report sizes
    "rollback_objects": {"planning/upgrade/targets.py"},
    "is_restoring": set(),
    "has_image": {"reactors/image/reactor.py", "projections/images.py"},
    "awaits_start_at_boot": {"daemon/reactors.py"},
}
"""The functions behind the claims, each with the modules that may call it besides planning/claims.py."""


@cache
def calls() -> dict[str, list[ast.Call]]:
    engine = ROOT / "engine"
    return {
        str(path.relative_to(engine)): [
            node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)
        ]
        for path in engine.rglob("*.py")
        if any(name in path.read_text() for name in (*REMOVALS, *REASONS, "check"))
    }


def callers_of(*names: str) -> Iterator[str]:
    for module, found in calls().items():
        if any(getattr(call.func, "attr", getattr(call.func, "id", "")) in names for call in found):
            yield module


def test_only_known_modules_remove_objects() -> None:
    assert set(callers_of(*REMOVALS)) == GUARDED | PLANNERS.keys() | GIVEN_THEIR_OBJECTS


def test_deleters_commit_with_a_guard() -> None:
    for module in (*GUARDED, *PLANNERS.values()):
        assert any(keyword.arg == "check" for call in calls()[module] for keyword in call.keywords), module


def test_no_deleter_has_its_own_list_of_reasons() -> None:
    for function, allowed in REASONS.items():
        assert set(callers_of(function)) <= {"planning/claims.py", *allowed}, function
