"""Parsing of positions and times."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from engine.lib.gocompat.duration import human_duration
from engine.lib.gocompat.units import human_size
from engine.lib.times import MomentError, parse_time

NOW = 1_700_000_000_000_000_000
SECOND = 1_000_000_000


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10m ago", NOW - 600 * SECOND),
        ("1h30m", NOW - 5400 * SECOND),
        ("1.5s", NOW - 3 * SECOND // 2),
        ("2d", NOW - 172800 * SECOND),
        ("1700000000", NOW),
        ("1700000000.000000007", NOW + 7),
        ("2023-11-14T22:13:20Z", NOW),
        ("2023-11-14T22:13:20.000000009Z", NOW + 9),
        ("2023-11-14T23:13:20+01:00", NOW),
        ("2023-11-14T22:13", NOW - 20 * SECOND),
        ("2023-11-14 22:13:20", NOW),
        ("2023-11-14", NOW - 80000 * SECOND),
        ("2 hours ago", NOW - 7200 * SECOND),
        ("a week ago", NOW - 7 * 86400 * SECOND),
    ],
)
def test_a_time_is_understood(text: str, expected: int) -> None:
    assert parse_time(text, NOW, zone=UTC) == expected


CET = timezone(timedelta(hours=1))
AFTERNOON = datetime(2026, 12, 17, 15, 30, tzinfo=CET)
"""A Thursday."""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("03:00", "17 03:00"),
        ("3:00", "17 03:00"),
        ("16:00", "16 16:00"),
        ("today", "17 00:00"),
        ("Yesterday", "16 00:00"),
        ("yesterday 14:30", "16 14:30"),
        ("yesterday at 14:30", "16 14:30"),
        ("monday 08:00", "14 08:00"),
        ("thursday", "10 00:00"),
        ("2026-12-17T09:00", "17 09:00"),
        ("2026-12-17T09:00Z", "17 10:00"),
    ],
)
def test_a_time_is_interpreted_in_the_readers_time_zone(text: str, expected: str) -> None:
    """A time of day means its last occurrence."""
    actual = parse_time(text, int(AFTERNOON.timestamp()) * SECOND, zone=CET)
    assert f"{datetime.fromtimestamp(actual // SECOND, CET):%d %H:%M}" == expected


def test_a_time_of_day_may_have_a_fraction() -> None:
    now = int(AFTERNOON.timestamp()) * SECOND
    seconds, part = (parse_time(text, now, zone=CET) for text in ("03:00:04", "03:00:04.050"))
    assert part - seconds == 50_000_000


def test_a_night_is_a_range() -> None:
    now = int(AFTERNOON.timestamp()) * SECOND
    first, last = (parse_time("last night", now, zone=CET, edge=edge) for edge in (0, 1))
    assert last - first == 12 * 3600 * SECOND
    with pytest.raises(MomentError, match="add a time"):
        parse_time("last night", now, zone=CET)


@pytest.mark.parametrize(
    "text", ["", "soon", "12 o'clock", "2023-13-01", "m10", "25:00", "yesterday night", "today at"]
)
def test_an_invalid_time_is_refused(text: str) -> None:
    with pytest.raises(MomentError):
        parse_time(text, NOW)


@pytest.mark.parametrize("text", ["2030-01-01", "1900000000", "today 23:59"])
def test_the_future_is_refused(text: str) -> None:
    with pytest.raises(MomentError, match="is in the future"):
        parse_time(text, NOW, zone=UTC)


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0, "Less than a second"),
        (1, "1 second"),
        (59, "59 seconds"),
        (60, "About a minute"),
        (125, "2 minutes"),
        (3600, "About an hour"),
        (3 * 3600, "3 hours"),
        (3 * 86400, "3 days"),
        (20 * 86400, "2 weeks"),
        (90 * 86400, "3 months"),
        (800 * 86400, "2 years"),
    ],
)
def test_durations_are_formatted_as_by_docker(seconds: int, expected: str) -> None:
    assert human_duration(seconds * SECOND) == expected


def test_sizes_are_formatted_as_by_docker() -> None:
    assert human_size(0) == "0B"
    assert human_size(4_260_000) == "4.26MB"
    assert human_size(1_234) == "1.23kB"
