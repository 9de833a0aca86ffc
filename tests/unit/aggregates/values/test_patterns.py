"""Regular expressions of users: Go's syntax, in time that is linear in the length of the text."""

import pytest

from engine.lib.gocompat.regexp_limits import compiled

HOPELESS = ("^(a|a)*$", "^(a+)+$", "^" + "a*" * 60 + "b")
"""An engine with backtracking would try 2^4000 ways."""


def test_no_pattern_takes_excessive_time() -> None:
    """A filter `name=` cannot block the engine."""
    for pattern in HOPELESS:
        assert compiled(pattern).search("a" * 4000 + "!") is None


@pytest.mark.parametrize(
    ("pattern", "text", "matches"),
    [("^/?web", "web1", True), ("(?i)WEB", "a-web", True), ("b$", "abc", False), ("[^a-c]", "ab", False)],
)
def test_a_pattern_matches_anywhere_in_the_text(pattern: str, text: str, matches: bool) -> None:
    assert (compiled(pattern).search(text) is not None) == matches


@pytest.mark.parametrize("pattern", ["(", "[", "a{1001}", r"\1", "(?=a)", "*", "x{1000}" * 99 + "{1000}", "\ud800"])
def test_patterns_that_go_refuses_are_refused(pattern: str) -> None:
    """Go's rules apply, even if Python accepts the pattern."""
    with pytest.raises(ValueError, match="regexp"):
        compiled(pattern)
