"""Durations in the sentences of `replay why` and of the console."""

import pytest

from engine.lib.clock import SECOND_NS
from replay.output.local_time import duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-1, "less than a second"),
        (1, "1 second"),
        (60, "1 minute"),
        (119, "1 minute 59 seconds"),
        (3601, "1 hour"),
        (89 * 60, "1 hour 29 minutes"),
        (50 * 3600 + 61, "2 days 2 hours"),
    ],
)
def test_a_duration_has_its_two_largest_units(seconds: int, text: str) -> None:
    assert duration(seconds * SECOND_NS) == text
