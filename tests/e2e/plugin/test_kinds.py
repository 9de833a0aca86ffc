"""Each kind of plugin is used both as a managed plugin and through a socket of the host.

Metrics plugins are always managed (test_plugins.py).
"""

import json
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.guides import config_flag
from tests.support.plugins.servers import Stub, managed
from tests.support.services import container, create, remove_all, running

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


@pytest.fixture(scope="module")
def module_engine(folder: Path) -> Iterator[Engine]:
    with running_engine(config_flag(folder), f"--plugin-dir={folder}") as engine:
        engine.add_uplink()
        engine.cli("swarm", "init")
        yield engine


def use_volume_driver(engine: Engine, name: str, folder: Path) -> None:
    engine.cli("volume", "create", "--driver", name, "data")
    engine.cli("volume", "rm", "data")


def use_log_driver(engine: Engine, name: str, folder: Path) -> None:
    engine.cli("run", "--rm", "--log-driver", name, "busybox", "true")


def use_network_driver(engine: Engine, name: str, folder: Path) -> None:
    engine.cli("network", "create", "--driver", name, "net")
    engine.cli("network", "rm", "net")


def use_ipam_driver(engine: Engine, name: str, folder: Path) -> None:
    engine.cli("network", "create", "--ipam-driver", name, "net")
    assert engine.json("/networks/net")["IPAM"]["Config"][0]["Subnet"] == "10.99.0.0/24"
    engine.cli("network", "rm", "net")


def use_authorization(engine: Engine, name: str, folder: Path) -> None:
    assert engine.process is not None
    for plugins, status in (([name], 403), ([], 200)):
        (folder / "daemon.json").write_text(json.dumps({"authorization-plugins": plugins}))
        engine.process.send_signal(signal.SIGHUP)
        engine.wait_for(lambda status=status: engine.request("GET", "/volumes")[0] == status)


def use_secret_provider(engine: Engine, name: str, folder: Path) -> None:
    engine.cli("secret", "create", "--driver", name, "token")
    create(engine, "web", "--secret=token")
    (task,) = running(engine, "web", 1)
    assert engine.out("exec", container(task), "cat", "/run/secrets/token") == "sesame"
    remove_all(engine, engine)
    engine.cli("secret", "rm", "token")


ANSWERS = {
    "Get": {"Err": "no such volume"},
    "GetCapabilities": {"Scope": "local"},
    "GetDefaultAddressSpaces": {"LocalDefaultAddressSpace": "local", "GlobalDefaultAddressSpace": "global"},
    "RequestPool": {"PoolID": "pool", "Pool": "10.99.0.0/24"},
    "RequestAddress": {"Address": "10.99.0.1/24"},
    "AuthZReq": {"Allow": False},
    "GetSecret": {"Value": "c2VzYW1l"},
    **{method: {} for method in ("Create", "Remove", "Capabilities", "StartLogging", "StopLogging")},
    **{method: {} for method in ("CreateNetwork", "DeleteNetwork", "ReleaseAddress", "ReleasePool")},
}
KINDS = [
    ("volumedriver", use_volume_driver, "Create"),
    ("logdriver", use_log_driver, "StartLogging"),
    ("networkdriver", use_network_driver, "CreateNetwork"),
    ("ipamdriver", use_ipam_driver, "RequestPool"),
    ("authz", use_authorization, "AuthZReq"),
    ("secretprovider", use_secret_provider, "GetSecret"),
]


@pytest.mark.parametrize("form", ["managed", "socket"])
@pytest.mark.parametrize(("kind", "use", "method"), KINDS, ids=[kind for kind, _, _ in KINDS])
def test_the_engine_calls_a_plugin(
    engine: Engine, folder: Path, form: str, kind: str, use: Callable[[Engine, str, Path], None], method: str
) -> None:
    stub = Stub(kind, **{method: lambda _, answer=answer: answer for method, answer in ANSWERS.items()})
    name = f"{form}-{kind}"
    with managed(engine, name, kind, stub) if form == "managed" else stub.serving(folder / f"{name}.sock"):
        use(engine, name, folder)
    assert stub.asked(method)
