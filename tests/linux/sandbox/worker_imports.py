"""Changes what runs in the sandbox's workers."""

import pytest

from engine.drivers.linux.sandbox.launcher import Task


def import_in_workers(monkeypatch: pytest.MonkeyPatch, *modules: str) -> None:
    """Let the worker of every task also import these modules."""
    own_modules = Task.modules.fget
    monkeypatch.setattr(Task, "modules", property(lambda task: [*own_modules(task), *modules]))
