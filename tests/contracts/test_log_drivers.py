"""A log driver needs one file and one line in a table: this module adds one and tests it."""

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from engine.aggregates.container.log_options import LogDriver, check_log_options
from engine.aggregates.values.container.config import LogConfig
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.servers import queue, server
from engine.drivers.linux.logging.table import LOG_DRIVERS
from engine.drivers.linux.runtime.driver import LinuxRuntime
from engine.lib.errors import Rejected
from tests.deadlines import DEADLINE_S
from tests.support.containers import RuntimeFixture, runtime_fixture


def _check(options: Mapping[str, str]) -> None:
    if not options.get("intercom-socket", "").startswith("/"):
        raise ValueError("intercom-socket must be an absolute path")


def _plan(log: LogSpec) -> dict[str, Any]:
    options = log.subject.config
    return {
        "driver": "syslog",
        "server": server(paths=(("unixgram", options["intercom-socket"]),)),
        "queue": queue(options, patience=2),
        "format": "",
        "facility": 1,
        "tag": f"intercom/{log.subject.name}",
        "hostname": log.subject.hostname,
    }


INTERCOM = LinuxLogDriver(LogDriver(name="intercom", options=frozenset({"intercom-socket"}), check=_check), _plan)


class RuntimeWithIntercom(RuntimeFixture):
    def __init__(self, directory: Path, layer: Path) -> None:
        super().__init__(directory, layer)
        drivers = (*LOG_DRIVERS, INTERCOM)
        self.runtime = LinuxRuntime(str(directory / "exec"), str(directory / "data"), log_drivers=drivers)


@pytest.mark.root
async def test_a_custom_log_driver_receives_a_containers_output(tmp_path: Path, layer: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as intercom:
        intercom.bind(str(tmp_path / "intercom"))
        intercom.settimeout(DEADLINE_S)
        options = {"intercom-socket": str(tmp_path / "intercom")}
        async with runtime_fixture(tmp_path, layer, kind=RuntimeWithIntercom) as port:
            launch = port.launch("echo", "all hands", log_driver="intercom", log=options)
            await port.runtime.start(launch)
            assert (await port.exit_of(launch)).exit_code == 0
            message = intercom.recv(1000)
        assert message.startswith(b"<14>")
        assert b" intercom/boat[" in message
        assert message.endswith(b": all hands\n")


def test_the_options_of_a_custom_log_driver_are_validated() -> None:
    table = {driver.record.name: driver.record for driver in (*LOG_DRIVERS, INTERCOM)}
    check_log_options(LogConfig(type="intercom", config={"intercom-socket": "/run/intercom", "tag": "x"}), table)
    for config, message in (
        ({"intercom-socket": "here"}, "intercom-socket must be an absolute path"),
        ({"volume": "11"}, "unknown log opt 'volume'"),
    ):
        with pytest.raises(Rejected, match=message):
            check_log_options(LogConfig(type="intercom", config=config), table)
    with pytest.raises(Rejected, match="no log driver named 'intercom' is registered"):
        check_log_options(LogConfig(type="intercom"))
