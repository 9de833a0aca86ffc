"""Lone surrogates in JSON."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.lib.gocompat.unicode import without_lone_surrogates

PIECES = (r"\ud800", r"\uDBFF", r"\udc00", r"\uDFFF", r"\ud7ff", r"\u0041", r"\\", r"\n", "ud800", "a")


@given(st.lists(st.sampled_from(PIECES), max_size=6))
def test_only_lone_surrogates_are_replaced(pieces: list[str]) -> None:
    document = f'"{"".join(pieces)}"'
    expected = "".join("\ufffd" if "\ud800" <= letter <= "\udfff" else letter for letter in json.loads(document))
    assert msgspec.json.decode(without_lone_surrogates(document)) == expected


@pytest.mark.parametrize("document", [r'"\ud8"', r'"\ud8zz"', r'"\ud8', r'"\ud800\udc"'])
def test_a_malformed_escape_stays_an_error(document: str) -> None:
    with pytest.raises(msgspec.DecodeError):
        msgspec.json.decode(without_lone_surrogates(document))
