"""The pulls of `docker upgrade --all` have a time limit."""

import pytest

from engine.cli.plugins.upgrade import error_of


@pytest.mark.parametrize("timeout_s", [0.1, -1.0], ids=["during the pull", "after the deadline"])
def test_a_pull_that_never_ends_is_a_failed_pull(timeout_s: float) -> None:
    assert "too long for a timer" in error_of(["sleep", "1000"], timeout_s)
