"""Whole Dockerfiles give the same graph as BuildKit's own frontend, byte for byte.

samples.txt contains Dockerfiles with the digest of the last vertex of BuildKit's frontend (73ed6825c). A vertex's
digest covers all vertices below it, so it identifies the whole graph.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.formats.dockerfile.support import build_text

SAMPLES = Path(__file__).with_name("samples.txt").read_text()


def samples() -> Iterator[tuple[str, str, dict[str, str], str]]:
    """(title, digest, options, Dockerfile)."""
    for part in SAMPLES.split("=== ")[1:]:
        head, _, text = part.partition("---\n")
        title, digest, *options = head.splitlines()
        yield title, digest, dict(option.split("=", 1) for option in options), text


@pytest.mark.parametrize(
    ("title", "digest", "options", "text"), list(samples()), ids=[sample[0] for sample in samples()]
)
def test_the_graph_matches_buildkits(title: str, digest: str, options: dict[str, str], text: str) -> None:
    """Every instruction with its flags."""
    result = build_text(text, options).graph.result
    assert (result.digest if result else "-") == digest
