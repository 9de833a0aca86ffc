"""Runs a registry beside a real engine, and pushes to it."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.engine import Engine
from tests.support.images import image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import TestRegistry, running_registry


def pushed(output: str) -> str:
    """Return the digest of the last line: `tag: digest: sha256:... size: n`."""
    return output.splitlines()[-1].partition("digest: ")[2].partition(" size")[0]


IMAGE = image_of(layer_of({"hello": b"hello\n"}), layer_of({"below": None, "below/more": b"more\n"}), Cmd=["/hello"])


@contextmanager
def registry_beside(engine: Engine, directory: Path, **options: Any) -> Iterator[TestRegistry]:
    with standing_in(engine.name), running_registry(directory, **options) as registry:
        yield registry


def remove_all(engine: Engine) -> None:
    """Remove every image except busybox."""
    for row in engine.json("/images/json?all=1"):
        if "busybox:latest" not in (row["RepoTags"] or ()):
            engine.request("DELETE", f"/images/{row['Id']}?force=1")
    engine.forget()
