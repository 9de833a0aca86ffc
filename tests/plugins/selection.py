"""Selects the tests of `make test`, which sets ISHMAEL_SHORT=1.

These are the tests that docs/reliability.md names, each with its first parameters; the unit tests that need no root;
and the tests with the mark `core`. The mark `slow` takes a test out of the last two groups.
"""

import re
from pathlib import Path

import pytest

from tests.sampling import IS_SHORT_RUN

ROOT = Path(__file__).parents[2]


def promised_tests() -> set[str]:
    """Return the tests of the promises, each as `path::function`."""
    return set(re.findall(r"`(tests/[\w/]+\.py::\w+)`", (ROOT / "docs/reliability.md").read_text()))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not IS_SHORT_RUN:
        return
    promised = promised_tests()
    selected = []
    others = []
    for item in items:
        function = item.nodeid.partition("[")[0]
        if function in promised or _is_core(item):
            promised.discard(function)
            selected.append(item)
        else:
            others.append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


def _is_core(item: pytest.Item) -> bool:
    marks = {mark.name for mark in item.iter_markers()}
    is_unit_test = item.nodeid.startswith("tests/unit/") and "root" not in marks
    return (is_unit_test or "core" in marks) and not marks & {"slow", "long"}
