"""Derived state is used only with the code that computed it; other code does not matter."""

from pathlib import Path

import pytest

from engine.aggregates.catalog import ALL_DECIDERS
from engine.eventlog.fingerprint import _imported_files, files_of
from engine.projections.containers import Containers
from engine.projections.events.feed import EventsFeed
from engine.projections.images import Images
from engine.projections.networks import Networks
from engine.projections.volumes import Volumes
from tests.architecture.imports import imports, modules

FOLDS = [*ALL_DECIDERS, Containers, Images, Networks, Volumes, EventsFeed]
BY_NAME = {decider.name: decider for decider in ALL_DECIDERS}


def names(fold: object) -> set[str]:
    return {str(file).rpartition("/engine/")[2] for file in files_of(fold)}  # type: ignore[arg-type]


def test_changing_one_aggregate_does_not_invalidate_the_snapshots_of_another() -> None:
    assert "aggregates/image/image.py" in names(BY_NAME["image"])
    assert "aggregates/image/image.py" not in names(BY_NAME["container"]) | names(BY_NAME["network"]) | names(Networks)


def test_changing_decision_rules_does_not_invalidate_state_snapshots() -> None:
    assert {"aggregates/container/state.py", "aggregates/values/container/config.py"} <= names(BY_NAME["container"])
    assert "aggregates/container/decide.py" not in names(BY_NAME["container"])


def test_changing_an_upcaster_invalidates_all_snapshots() -> None:
    assert all({"eventlog/codec.py", "eventlog/upcasters.py"} <= names(fold) for fold in FOLDS)


@pytest.mark.parametrize(
    "statement",
    [
        "lazy import engine.aggregates.timer",
        "lazy from engine.aggregates import timer",
        "lazy from engine.aggregates.timer import (\n    DECIDER,\n)",
        '__lazy_modules__ = ["engine.aggregates.timer"]\nimport engine.aggregates.timer',
    ],
)
def test_a_lazy_import_is_followed(tmp_path: Path, statement: str) -> None:
    (tmp_path / "fold.py").write_text(statement)
    assert modules()["engine.aggregates.timer"] in _imported_files(tmp_path / "fold.py")


@pytest.mark.slow
@pytest.mark.parametrize("fold", FOLDS, ids=lambda fold: getattr(fold, "name", "") or fold.__name__)
def test_the_fingerprint_covers_every_import_of_the_folding_code(fold: object) -> None:
    paths = modules()
    files = files_of(fold)  # type: ignore[arg-type]
    for module, path in paths.items():
        if path in files:
            for imported in imports()[module]:
                if imported.startswith(("engine.aggregates", "engine.projections")) and imported in paths:
                    assert paths[imported] in files, f"{module} imports {imported}"
