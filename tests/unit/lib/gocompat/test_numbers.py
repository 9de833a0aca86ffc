"""Durations and integers have Go's syntax and limits. The expected values are those of Go's own tests."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.lib.gocompat.duration import format_duration, parse_duration
from engine.lib.gocompat.strconv import integer


@pytest.mark.parametrize(
    ("text", "duration_ns"),
    [
        ("-0", 0),
        ("1µs", 1000),
        ("1μs", 1000),
        ("5.s", 5 * 10**9),
        ("-1.5h", -5400 * 10**9),
        ("0.100000000000000000000h", 360 * 10**9),
        ("9223372036854775807ns", 2**63 - 1),
        ("-9223372036854775808ns", -(2**63)),
    ],
)
def test_durations_are_parsed_exactly(text: str, duration_ns: int) -> None:
    assert parse_duration(text) == duration_ns


@pytest.mark.parametrize(
    "text", ["", "-", "3", "s", ".s", "1d", "١s", "9223372036854775808ns", "1" * 5000 + "s"], ids=len
)
def test_invalid_durations_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"^time: "):
        parse_duration(text)


@given(st.integers(-(2**63), 2**63 - 1))
def test_a_formatted_duration_parses_to_the_same_value(duration_ns: int) -> None:
    assert parse_duration(format_duration(duration_ns)) == duration_ns


def test_integers_have_64_bits() -> None:
    assert integer("9223372036854775807") == 2**63 - 1
    assert integer("-0009223372036854775808") == -(2**63)
    with pytest.raises(ValueError, match="value out of range"):
        integer("9223372036854775808")
