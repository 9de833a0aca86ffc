"""The import rules (architecture.md), checked with the contracts and with the sources."""

import ast
import importlib
import subprocess
import sys
from typing import Protocol

import pytest

from tests.architecture.imports import ROOT, cycles, imports, modules, within

IO_LIBRARIES = ("trio", "eventsourcing", "sqlite3", "subprocess", "socket", "time", "os", "random")
RAFT_CORE = "engine.raft.core"
PURE = (
    *(
        "engine.aggregates",
        "engine.formats.dockerfile",
        "engine.formats.llb",
        "engine.formats.oci",
        "engine.planning.transactions",
    ),
    *("engine.builder.documents", RAFT_CORE),
)
VALUES = "engine.aggregates.values"
INTERFACES = "engine.drivers.interfaces"
READ_ONLY_DRIVERS = frozenset(
    {
        "ClientIdentifier",
        "ConnectedSocket",
        "Explainer",
        "Host",
        "HostDevices",
        "Identities",
        "Logs",
        "Meter",
        "ProcessTable",
    }
)
"""Drivers that change nothing, and so need no `...Reader` beside them."""


def importing(*packages: str) -> list[tuple[str, str]]:
    """Return (module, imported) for every module in the packages; only modules of this project."""
    return [
        (name, other)
        for name, others in imports().items()
        if within(name, *packages)
        for other in sorted(others)
        if within(other, "engine", "replay")
    ]


def test_the_contracts_of_the_import_linter_are_kept() -> None:
    program = "from importlinter.cli import lint_imports_command; lint_imports_command()"
    ran = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=120)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "0 broken" in ran.stdout


def test_there_are_no_import_cycles() -> None:
    assert cycles(imports()) == []


def test_the_cycle_check_finds_a_known_cycle() -> None:
    graph = {"a": frozenset({"b"}), "b": frozenset({"c"}), "c": frozenset({"a", "os"}), "d": frozenset({"a"})}
    assert cycles(graph) == [["a", "b", "c"]]


def test_values_import_no_aggregate() -> None:
    imported = {other for _, other in importing(VALUES) if within(other, "engine.aggregates")}
    assert {other for other in imported if not within(other, VALUES)} == set()


@pytest.mark.parametrize("library", IO_LIBRARIES)
def test_the_pure_core_does_no_io(library: str) -> None:
    pure = [name for name in imports() if within(name, *PURE)]
    assert [name for name in pure if any(within(other, library) for other in imports()[name])] == []


def test_the_core_of_raft_imports_nothing_of_the_engine_but_itself() -> None:
    assert [pair for pair in importing(RAFT_CORE) if not within(pair[1], RAFT_CORE)] == []


def test_drivers_import_values_but_no_events() -> None:
    imported = {other for _, other in importing("engine.drivers") if within(other, "engine.aggregates")}
    # Which configurations a host accepts, and the table of log drivers.
    allowed = (VALUES, "engine.aggregates.container.rules", "engine.aggregates.container.log_options")
    assert {other for other in imported if not within(other, *allowed)} == set()


def test_driver_interfaces_import_no_implementation() -> None:
    imported = {other for _, other in importing("engine.drivers.interfaces") if within(other, "engine.drivers")}
    assert {other for other in imported if not within(other, "engine.drivers.interfaces")} == set()


def test_nothing_runs_under_asyncio() -> None:
    assert [name for name, others in imports().items() if any(within(other, "asyncio") for other in others)] == []


def test_every_module_opens_with_a_header() -> None:
    silent = []
    for name, path in modules().items():
        tree = ast.parse(path.read_text())
        if tree.body and not ast.get_docstring(tree):
            silent.append(name)
    assert silent == []


def driver_protocols() -> set[type]:
    """Return all Protocols of the drivers' interfaces."""
    interfaces = (importlib.import_module(name) for name in modules() if within(name, INTERFACES))
    classes = {item for module in interfaces for item in vars(module).values() if isinstance(item, type)}
    return {item for item in classes if within(item.__module__, INTERFACES) and Protocol in item.__bases__}


def test_operations_and_the_api_name_only_drivers_that_read() -> None:
    """They change the host through a reactor. mypy then refuses a call of a method that a reader does not have."""
    acting = {item.__name__ for item in driver_protocols() if not item.__name__.endswith("Reader")} - READ_ONLY_DRIVERS
    violations = [
        f"{name} imports {alias.name}"
        for name, path in modules().items()
        if within(name, "engine.operations", "engine.api")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and within(node.module or "", INTERFACES)
        for alias in node.names
        if alias.name in acting or f"{node.module}.{alias.name}" in modules()
    ]
    assert violations == []
