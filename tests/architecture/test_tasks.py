"""A `Task` declares the types of a function that the engine does not import. mypy checks the calls against that
declaration, and these tests check the declaration against the function."""

import importlib
from typing import Any, get_origin, get_type_hints

import msgspec
import pytest

from engine.cli.migration import source, trees
from engine.drivers.linux.runtime import users
from engine.drivers.linux.sandbox.launcher import Task
from engine.drivers.linux.signatures import verifier
from engine.drivers.linux.storage import git, workers
from tests.architecture.imports import within
from tests.support.project.loaded_modules import loaded_by

TASKS = {
    name: value
    for module in (source, trees, users, verifier, git, workers)
    for name, value in vars(module).items()
    if isinstance(value, Task)
}
CONVERTED_RESULTS = (verifier.VERIFY_WITH_KEYS, verifier.VERIFY_KEYLESS, workers.EXTRACT_ARCHIVE)
"""The engine decodes their JSON into other types than the worker has encoded."""


def keys_of(fields: Any) -> dict[str, Any]:
    return (get_origin(fields) or fields).__annotations__


@pytest.mark.parametrize("name", TASKS)
def test_a_task_has_the_types_of_its_function(name: str) -> None:
    task = TASKS[name]
    if task is verifier.VERIFY_KEYLESS:
        pytest.importorskip("sigstore")
    module, _, function = task.function.partition(":")
    hints = get_type_hints(getattr(importlib.import_module(module), function))
    assert keys_of(hints["fields"]).items() <= keys_of(task.fields).items()
    assert hints["return"] == task.result or task in CONVERTED_RESULTS
    msgspec.json.Decoder(task.result)  # raises if msgspec cannot validate the type


def test_the_engine_imports_no_function_of_a_task() -> None:
    modules = {task.function.partition(":")[0] for task in TASKS.values()}
    assert modules & set(loaded_by("engine.daemon.bootstrap")) == set()


def test_the_fields_of_tasks_load_no_library_into_a_worker() -> None:
    loaded = loaded_by("engine.drivers.linux.storage.tasks.fields")
    assert [name for name in loaded if within(name, "msgspec", "trio", "engine.aggregates")] == []
