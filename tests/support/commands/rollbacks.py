"""Prepares a real engine for `docker rollback`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.clients import compose
from tests.support.engine import Engine


@pytest.fixture(autouse=True)
def plugins(engine: Engine) -> Iterator[None]:
    compose.install_plugin(engine)
    yield
    for name in engine.json("/deployments"):
        engine.request("DELETE", f"/deployments/{name}")
    for row in engine.json("/snapshots"):
        engine.request("DELETE", f"/snapshots/{row['Volume']}@{row['Name']}")


def inspect(engine: Engine, name: str) -> Any:
    return engine.json(f"/containers/{name}/json")
