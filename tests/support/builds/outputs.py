"""Reads what a build has pushed or exported."""

import json
import urllib.request
from pathlib import Path
from typing import Any

from engine.aggregates.values.image.descriptor import INDEXES, MANIFESTS
from tests.support.engine import Engine
from tests.support.images import digest


def fetched(registry: str, path: str) -> Any:
    request = urllib.request.Request(f"http://{registry}/v2/{path}", headers={"Accept": ",".join(INDEXES | MANIFESTS)})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return json.load(response)


def blob(layout: Path, descriptor: Any) -> Any:
    body = (layout / "blobs" / descriptor["digest"].replace(":", "/")).read_bytes()
    assert (digest(body), len(body)) == (descriptor["digest"], descriptor["size"])
    return json.loads(body)


def top(layout: Path) -> Any:
    return blob(layout, json.loads((layout / "index.json").read_text())["manifests"][0])


def forget(engine: Engine, name: str) -> None:
    """Make the engine one that has never built the image."""
    engine.cli("rmi", name)
    engine.post("/images/prune")
    engine.post("/build/prune?all=1")
