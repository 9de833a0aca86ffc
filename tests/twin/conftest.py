from collections.abc import Iterator

import pytest

from tests.twin.twins import Twins, running_twins


@pytest.fixture(scope="module")
def twins() -> Iterator[Twins]:
    with running_twins() as running:
        yield running
