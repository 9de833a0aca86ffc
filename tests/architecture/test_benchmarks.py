"""The suite does not run the benchmarks, so a rename could break one unnoticed."""

from __future__ import annotations

import ast
import importlib
from pathlib import Path
from types import ModuleType

import pytest

from tests.architecture.imports import ROOT


@pytest.mark.parametrize("path", sorted((ROOT / "benchmarks").glob("*.py")), ids=lambda path: path.stem)
def test_a_benchmark_uses_only_names_that_exist(path: Path) -> None:
    names = vars(importlib.import_module(f"benchmarks.{path.stem}"))
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            module = names.get(node.value.id)
            if isinstance(module, ModuleType) and module.__name__.startswith(("engine.", "replay.")):
                assert hasattr(module, node.attr), f"line {node.lineno}"
