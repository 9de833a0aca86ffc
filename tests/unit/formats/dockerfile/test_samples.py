"""Whole Dockerfiles give the same graph as BuildKit's own frontend, byte for byte.

tests/support/builds/samples.txt contains Dockerfiles, each with the digest of the last vertex of BuildKit's frontend
(73ed6825c). A vertex's digest covers all vertices below it, so it identifies the whole graph.
"""

import pytest

from tests.support.builds.samples import samples
from tests.unit.formats.dockerfile.support import build_text


@pytest.mark.parametrize(
    ("title", "digest", "options", "text"), list(samples()), ids=[sample[0] for sample in samples()]
)
def test_the_graph_matches_buildkits(title: str, digest: str, options: dict[str, str], text: str) -> None:
    """Every instruction with its flags."""
    result = build_text(text, options).graph.result
    assert (result.digest if result else "-") == digest
