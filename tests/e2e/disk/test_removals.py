"""When a removal answers, its space is free. The kubelet measures at once, and evicts pods otherwise."""

from collections.abc import Iterator

import pytest

from tests.e2e.disk.small_disk import MB, engine_on_small_disk, free_bytes
from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.slow]
WRITE = "head -c 30000000 /dev/urandom > /home/file"
IMAGE = (
    ("run", "--name=writer", "busybox", "sh", "-c", f"mkdir -p /home; {WRITE}"),
    ("commit", "--change=LABEL large=1", "writer", "large"),
    ("container", "prune", "-f"),
)
VOLUME = (("run", "--rm", "-v", "large:/home", "busybox", "sh", "-c", WRITE),)
CASES = {
    "rmi": (IMAGE, ("rmi", "large")),
    "image-prune": (IMAGE, ("image", "prune", "-af", "--filter=label=large")),
    "container-prune": (IMAGE[:1], ("container", "prune", "-f")),
    "volume-rm": (VOLUME, ("volume", "rm", "large")),
    "volume-prune": (VOLUME, ("volume", "prune", "-af")),
}


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with engine_on_small_disk(500 * MB, {"undo": {"enabled": False}}) as engine:
        engine.load_busybox()
        yield engine


@pytest.mark.parametrize("case", CASES)
def test_the_space_is_free_when_a_removal_answers(engine: Engine, case: str) -> None:
    preparation, removal = CASES[case]
    free_before = free_bytes(engine)
    for command in preparation:
        engine.cli(*command)
    assert free_bytes(engine) < free_before - 25 * MB
    engine.cli(*removal)
    assert free_bytes(engine) > free_before - 10 * MB
