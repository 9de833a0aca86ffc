"""An engine with ids for sandboxes, and an internet around it."""

from collections.abc import Iterator

import pytest

from tests.e2e.conftest import clear
from tests.support.engine import Engine
from tests.support.network.internet import Internet, engine_with_internet
from tests.support.security.own_ids import BASE
from tests.support.security.user_namespaces import copy_of_etc


@pytest.fixture(scope="module")
def internet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Internet]:
    ids = f"ishmael:{BASE}:{1 << 20}\n"
    with engine_with_internet(etc=copy_of_etc(tmp_path_factory.mktemp("ids") / "etc", subuid=ids, subgid=ids)) as net:
        yield net


@pytest.fixture
def engine(internet: Internet) -> Iterator[Engine]:
    yield internet.engine
    clear(internet.engine)
    assert "Traceback" not in internet.engine.log.read_text()
