"""The supervisor's requests, and engines that meet a supervisor of another protocol version."""

import os
import socket
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from engine.config.daemon import ConfigError, DaemonConfig
from engine.daemon.bootstrap import check_supervisor
from engine.drivers.linux.runtime import connection as connection_module
from engine.drivers.linux.runtime.connection import Connection
from engine.drivers.linux.runtime.copier_policy import copier_sandbox
from engine.drivers.linux.supervisor.protocol import messages, wire
from engine.drivers.linux.supervisor.server.server import Supervisor
from engine.lib.errors import DriverError
from tests.support.containers import RuntimeFixture
from tests.support.parts.processes import sleeper

pytestmark = pytest.mark.root


def test_every_verb_has_a_handler(tmp_path: Path) -> None:
    verbs = {verb.name for verb in vars(messages).values() if isinstance(verb, messages.Verb)}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        assert (
            Supervisor(listener, str(tmp_path), str(tmp_path), copier_sandbox(), "")._request_handlers().keys() == verbs
        )


async def test_a_supervisor_of_another_version_is_reported_and_keeps_its_containers(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await sleeper(port)
    before = await port.runtime.list()
    upgraded = Connection(port.runtime._connection._exec_root, port.runtime._connection._data_root)
    await upgraded.check_version()
    monkeypatch.setattr(wire, "PROTOCOL_VERSION", wire.PROTOCOL_VERSION + 1)
    with pytest.raises(DriverError, match=r"has protocol version \d+, and this engine needs .* keep running"):
        await upgraded.open()
    with pytest.raises(ConfigError, match="has protocol version"):  # what `ishmaeld dry-run` asks
        await check_supervisor(DaemonConfig(exec_root=upgraded._exec_root, data_root=upgraded._data_root))
    assert before.running
    assert await port.runtime.list() == before


async def test_a_supervisor_from_before_0_6_is_not_taken_over(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    await sleeper(port)
    before = await port.runtime.list()
    hello = {"protocol": 1, "pid": 7, "copier": 0, "spare": False, "extensions": wire.EXTENSIONS}
    monkeypatch.setattr(connection_module, "_greet", AsyncMock(return_value=hello))
    upgraded = Connection(port.runtime._connection._exec_root, port.runtime._connection._data_root)
    with pytest.raises(ConfigError, match=r"is from a version before 0\.6.* keep running"):
        await check_supervisor(DaemonConfig(exec_root=upgraded._exec_root, data_root=upgraded._data_root))
    with pytest.raises(DriverError, match=r"before 0\.6"):
        await upgraded.open()
    assert await port.runtime.list() == before


async def test_a_spare_supervisor_of_another_build_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class ReplacedError(Exception):
        pass

    async def start() -> None:
        raise ReplacedError

    connection = Connection(str(tmp_path / "exec"), str(tmp_path / "data"))
    await connection._start()
    monkeypatch.setattr(connection_module, "supervisor_build", lambda: "newer")
    monkeypatch.setattr(connection, "_start", start)
    assert not await connection.is_there()
    assert os.path.exists(connection.path), "an engine that only reads leaves it alone"
    with pytest.raises(ReplacedError):
        await connection.open()
    assert not os.path.exists(connection.path)
