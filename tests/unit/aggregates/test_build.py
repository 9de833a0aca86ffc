"""Builds: what the log says about one."""

from engine.aggregates.builder.build import DECIDER, BeginBuild, BuildStarted
from tests.support.memory import Story


def test_a_build_is_recorded_with_what_was_requested() -> None:
    request = {"at": 1, "frontend": "dockerfile.v0", "options": {"target": "app"}, "names": ("web",), "reference": "r"}
    Story(DECIDER, "b").when(BeginBuild(build_id="b", **request)).then(BuildStarted(**request))
