"""The interface to RE2 gives the results of the module `re`, in characters, for any text."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from engine.lib.gocompat import regexp
from engine.lib.gocompat.regexp_limits import compiled

TEXTS = st.text(st.sampled_from(["a", "b", " ", "é", "😀", "\udcff"]), max_size=12)
SOURCES = ["a+", "(a)|(b)", "[^a ]+", "(.)(é)?", " +"]


@settings(max_examples=60, deadline=None)
@given(TEXTS, st.lists(st.integers(0, 12), max_size=4))
def test_results_are_those_of_the_standard_library(string: str, positions: list[int]) -> None:
    for source in SOURCES:
        compiled_here, reference = regexp.compile(source), re.compile(source)
        matches = [(match.start(), match.end(), match.groups()) for match in compiled_here.finditer(string)]
        assert matches == [(*match.span(), match.groups("")) for match in reference.finditer(string)]
        assert compiled_here.sub("-", string) == reference.sub("-", string)
        text = regexp.Text(string)
        for position in positions:
            match, expected = compiled_here.match(text, position), reference.match(string, position)
            assert (match and (match[0], match.end())) == (expected and (expected[0], expected.end()))
    assert regexp.compile(" +").split(string, maxsplit=1) == re.split(" +", string, maxsplit=1)


def test_empty_matches_count_as_in_go() -> None:
    assert regexp.sub("a*", "-", "éaab") == "-é-b-"


def test_an_escaped_string_matches_only_itself() -> None:
    string = "".join(map(chr, range(256)))
    assert regexp.fullmatch(regexp.escape(string), string)
    assert regexp.findall(f"[{regexp.escape('^a-c]')}]", "^abc-]") == ["^", "a", "c", "-", "]"]


def test_a_client_cannot_match_a_part_of_a_character() -> None:
    with pytest.raises(regexp.PatternError, match="invalid escape sequence"):
        compiled(r"\C")
    assert compiled(r"\\C").fullmatch(r"\C")
