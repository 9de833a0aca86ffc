"""Why a step ran again although an earlier build had it with the same key."""

from unittest.mock import Mock

import pytest

from engine.aggregates.builder.build import BuildStarted, BuildStepDone, Step
from replay.explain.rebuilt import why_rebuilt


@pytest.mark.parametrize(("first_made_at", "reason"), [(0, "0.4.0 and earlier is not used"), (1, "out of date")])
def test_a_result_that_was_not_used_is_explained(first_made_at: int, reason: str) -> None:
    reader = Mock()
    reader.events.return_value = [
        Mock(key=build, event=event)
        for build, made_at in (("first", first_made_at), ("second", 2))
        for event in (
            BuildStarted(at=made_at),
            BuildStepDone(at=made_at, step=Step(key="key", name="RUN make", operation="make", made_at=made_at)),
        )
    ]
    (step,) = why_rebuilt(reader).done
    assert reason in step.why
