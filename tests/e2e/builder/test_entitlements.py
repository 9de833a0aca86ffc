"""Privileges of build steps: the client and the engine's administrator must allow them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.builds.classic import write
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine, running_engine
from tests.support.images import layer_of

pytestmark = [pytest.mark.root, pytest.mark.slow]
INSECURE = "# syntax=docker/dockerfile:1-labs\nFROM busybox\nRUN --security=insecure grep CapEff /proc/self/status\n"


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """An engine whose administrator allows everything."""
    file = tmp_path_factory.mktemp("etc") / "daemon.json"
    file.write_text('{"builder": {"entitlements": {"security-insecure": true}}}')
    with running_engine("--config-file", str(file)) as engine:
        yield engine


def test_insecure_steps_need_permission_from_both_client_and_engine(engine: Engine, tmp_path: Path) -> None:
    install_buildx(engine)
    write(tmp_path, {"Dockerfile": INSECURE})
    assert "security.insecure is not allowed" in engine.cli("build", str(tmp_path), check=False).stderr
    output = engine.cli("build", "--progress=plain", "--allow", "security.insecure", str(tmp_path)).stderr
    assert "CapEff:\t00000000a80425fb" not in output
    assert "CapEff" in output
    with running_engine() as strict:
        install_buildx(strict)
        refused = strict.cli("build", "--allow", "security.insecure", str(tmp_path), check=False)
        assert "entitlement security.insecure is not allowed" in refused.stderr


def test_the_client_must_allow_the_hosts_network(engine: Engine, tmp_path: Path) -> None:
    """`docker build --network=host` includes the client's permission."""
    install_buildx(engine)
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN --network=host ip link > /links\n"})
    assert "network.host is not allowed" in engine.cli("build", str(tmp_path), check=False).stderr
    engine.cli("build", "--network", "host", "-t", "hosts", str(tmp_path))
    assert "docker0" in engine.out("run", "--rm", "hosts", "cat", "/links")
    assert "network.host is not allowed" in engine.cli("build", str(tmp_path), check=False).stderr, (
        "though it is cached"
    )
    context = layer_of({"Dockerfile": (tmp_path / "Dockerfile").read_bytes()})
    assert b"network.host is not allowed" in engine.request("POST", "/build", context)[1]
    assert b"Successfully built" in engine.request("POST", "/build?networkmode=host", context)[1]
