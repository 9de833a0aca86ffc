"""One engine per module, cleaned after each test. If the engine logged an exception, the test fails, whatever the
client saw."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.engine import Engine, is_stall, running_engine
from tests.support.models import cache_round_trip
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.company_registry import company_registry
from tests.support.servers.registry import RegistryRunner, running_registry


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    """Override this in a module that needs other flags."""
    with running_engine() as engine:
        yield engine


@pytest.fixture
def engine(module_engine: Engine) -> Iterator[Engine]:
    """The module's engine, which has only busybox when the test begins."""
    log_length = len(module_engine.log.read_text())
    yield module_engine
    clear(module_engine)
    complaints = module_engine.log.read_text()[log_length:]
    assert "Traceback" not in complaints, complaints[-6000:]
    assert not any(map(is_stall, complaints.splitlines())), complaints[-6000:]


@pytest.fixture(autouse=cache_round_trip.IS_ENABLED)
def builds_also_test_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    cache_round_trip.watch_builds(monkeypatch)


def clear(engine: Engine) -> None:
    """Remove every container, custom network and volume, for good."""
    for row in engine.json("/containers/json?all=1"):
        status, body = engine.request("DELETE", f"/containers/{row['Id']}?force=1&v=1")
        assert status in (204, 404, 409), body
    engine.wait_for(lambda: not engine.json("/containers/json?all=1"))
    for network in engine.json("/networks"):
        if network["Name"] not in ("bridge", "host", "none"):
            engine.request("DELETE", f"/networks/{network['Id']}")
    for volume in engine.json("/volumes")["Volumes"] or ():
        engine.request("DELETE", f"/volumes/{volume['Name']}?force=1")
    engine.request("POST", "/undo/forget?all=1")


@pytest.fixture(params=["plain", pytest.param("company", marks=pytest.mark.slow)])
def any_registry(request: pytest.FixtureRequest, engine: Engine, tmp_path: Path) -> Iterator[RegistryRunner]:
    """Run the test with each kind of registry, in the engine's network namespace. The engine needs its own /etc."""
    with standing_in(engine.name):
        if request.param == "plain":
            yield partial(running_registry, tmp_path)
        else:
            yield partial(company_registry, tmp_path, engine.covers["/etc"] / "docker/certs.d")
