"""Replays the fuzzers' corpus, which has their starting points and the inputs with which they found faults."""

import pytest

from tests.fuzz.growth import check_growth
from tests.fuzz.targets import CORPUS, TARGETS


@pytest.mark.parametrize("path", sorted(str(path.relative_to(CORPUS)) for path in CORPUS.glob("*/*")))
def test_an_input_is_read_or_refused_at_linear_cost(path: str) -> None:
    target, data = TARGETS[path.partition("/")[0]], (CORPUS / path).read_bytes()
    target(data)
    check_growth(target, data)


def test_every_target_has_a_corpus() -> None:
    assert {folder.name for folder in CORPUS.iterdir()} == set(TARGETS)


def test_the_fuzzer_detects_quadratic_time() -> None:
    with pytest.raises(AssertionError, match="then"):
        check_growth(lambda data: [data.count(b"a") for _ in range(len(data))], b"a")


def test_the_fuzzer_detects_unbounded_memory() -> None:
    with pytest.raises(AssertionError, match="bytes for"):
        check_growth(lambda data: bytes(data[0] << 18), b"a")
