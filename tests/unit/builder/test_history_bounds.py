"""What is kept of past builds is bounded in bytes."""

from unittest.mock import Mock

import pytest

from engine.aggregates.builder.build import BuildFinished, BuildStarted
from engine.aggregates.decider import Cause, Recorded
from engine.aggregates.values.ids import Digest
from engine.builder.progress import Progress, VertexState
from engine.builder.server.history import BuildDetails, History
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.projections.builds import Builds

LARGE = "x" * 1_000_000


def test_builds_with_large_options_evict_each_other_but_not_small_builds() -> None:
    builds = Builds()
    cause = Cause(actor="test", correlation="")
    for number in range(10):
        for event in (BuildStarted(at=1, options={"target": LARGE if number else ""}), BuildFinished(at=2)):
            builds.apply(Recorded(position=1, stream=f"build:{number}", version=1, time_ns=1, cause=cause, event=event))
    assert [build.build_id for build in builds.all()] == ["0", "6", "7", "8", "9"]


@pytest.mark.parametrize("part", ["name", "error", "response", "provenance", "failure"])
def test_every_part_of_the_details_counts(part: str) -> None:
    def text(name: str) -> str:
        return LARGE if name == part else ""

    progress = Progress()
    progress.show(VertexState(digest=Digest("a"), name=text("name"), error=text("error")))
    details = BuildDetails(
        progress=progress,
        response={"a": text("response")},
        provenances={"": text("provenance").encode()},
        failure=pb.Failure(message=text("failure")),
    )
    history = History(Mock())
    for number in range(30):
        history.add(str(number), details)
    assert list(history.details) == list(map(str, range(13, 30)))
