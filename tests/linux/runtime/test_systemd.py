"""Requests to systemd, with a test manager that replies in the same order as the real one."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from jeepney import HeaderFields, Message, new_error, new_method_return, new_signal
from jeepney.low_level import Parser

from engine.drivers.linux.host.cgroups import HostFacts
from engine.drivers.linux.runtime import systemd
from engine.drivers.linux.runtime.connection import SupervisorError
from engine.drivers.linux.runtime.container_groups import ContainerGroups
from engine.drivers.linux.runtime.scope_plan import Scope
from engine.drivers.linux.runtime.start_errors import start_error
from engine.lib.errors import DriverError
from engine.planning.container.start_failures import is_transient
from tests.support.containers import RuntimeFixture

SCOPE = Scope(name="docker-x.scope", slice="system.slice")


class Manager:
    """A systemd with its units. results: of the next jobs; all others are `done`."""

    def __init__(self) -> None:
        self.units: dict[str, dict[str, Any]] = {}
        self.results: list[str] = []
        self.on_reset: Callable[[], None] = lambda: None
        self.asked: list[str] = []
        self._serials = count(1)

    async def serve(self, stream: trio.SocketStream) -> None:
        data = b""
        while b"BEGIN\r\n" not in data:
            more = await stream.receive_some()
            data += more
            if more.endswith(b"\r\n") and b"BEGIN" not in data:
                await stream.send_all(b"OK 0123456789abcdef0123456789abcdef\r\n" if b"AUTH" in more else b"ERROR\r\n")
        parser = Parser()
        parser.add_data(data.partition(b"BEGIN\r\n")[2])
        while True:
            while (question := parser.get_next_message()) is not None:
                for answer in self._answers(question):
                    await stream.send_all(answer.serialise(next(self._serials)))
            received = await stream.receive_some()
            if not received:
                return
            parser.add_data(bytes(received))

    def _answers(self, question: Message) -> list[Message]:
        method = str(question.header.fields[HeaderFields.member])
        self.asked.append(method)
        body = question.body
        if method == "StartTransientUnit":
            name = body[0]
            if name in self.units:
                message = f"Unit {name} was already loaded or has a fragment file."
                return [new_error(question, "org.freedesktop.systemd1.UnitExists", "s", (message,))]
            self.units[name] = {key: value for key, (_, value) in body[2]}
            result = self.results.pop(0) if self.results else "done"
            other = new_signal(systemd.MANAGER, "JobRemoved", "uoss", (1, "/job/1", "other.service", "failed"))
            signal = new_signal(systemd.MANAGER, "JobRemoved", "uoss", (2, "/job/2", name, result))
            # A short job ends before its reply is sent
            return [other, signal, new_method_return(question, "o", ("/job/2",))]
        if method == "StartUnit":
            self.units[body[0]] = {}
            signal = new_signal(systemd.MANAGER, "JobRemoved", "uoss", (3, "/job/3", body[0], "done"))
            return [new_method_return(question, "o", ("/job/3",)), signal]
        if method == "ResetFailedUnit":
            self.on_reset()
        if method in ("SetUnitProperties", "StopUnit", "ResetFailedUnit") and body[0] not in self.units:
            message = f"Unit {body[0]} not loaded."
            return [new_error(question, "org.freedesktop.systemd1.NoSuchUnit", "s", (message,))]
        if method == "SetUnitProperties":
            self.units[body[0]] |= {key: value for key, (_, value) in body[2]}
        return [new_method_return(question)]


@asynccontextmanager
async def managed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Manager]:
    monkeypatch.setattr(systemd, "SYSTEM_BUS", str(tmp_path / "no-bus"))
    monkeypatch.setattr(systemd, "PRIVATE", str(tmp_path / "private"))
    manager = Manager()
    listening = trio.socket.socket(trio.socket.AF_UNIX)
    await listening.bind(str(tmp_path / "private"))
    listening.listen()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, manager.serve, [trio.SocketListener(listening)])
        yield manager
        nursery.cancel_scope.cancel()


async def test_a_scope_exists_when_its_job_is_done(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with managed(tmp_path, monkeypatch) as manager:
        limits = [("MemoryMax", ("t", 9)), ("AllowedCPUs", ("ay", b"\x01"))]
        await systemd.start_scope(SCOPE, 7, limits, description="x")
        unit = manager.units[SCOPE.name]
        assert (unit["PIDs"], unit["Slice"], unit["Delegate"], unit["MemoryMax"]) == ([7], "system.slice", True, 9)
        assert manager.asked == ["Subscribe", "StartTransientUnit"]


async def test_a_scope_is_stopped_after_the_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd, "engine_units", lambda: ["ishmael.service"])
    async with managed(tmp_path, monkeypatch) as manager:
        await systemd.start_scope(Scope(name=SCOPE.name, slice="apps.slice"), 7, [], description="x")
        assert manager.units[SCOPE.name]["Before"] == ["ishmael.service"]
        assert "apps.slice" in manager.units


async def test_a_unit_that_is_being_removed_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with managed(tmp_path, monkeypatch) as manager:
        manager.units[SCOPE.name] = {}
        manager.on_reset = manager.units.clear
        await systemd.start_scope(SCOPE, 7, [], description="x")
        assert manager.asked.count("StartTransientUnit") == 2


async def test_a_failed_job_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refusal: DriverError | None = None
    async with managed(tmp_path, monkeypatch) as manager:
        manager.results = ["failed"]
        try:
            await systemd.start_scope(SCOPE, 7, [], description="x")
        except DriverError as error:
            refusal = error
    assert refusal is not None
    assert refusal.message == "error creating systemd unit `docker-x.scope`: got `failed`"


async def test_a_missing_unit_can_be_stopped_but_not_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refusal: DriverError | None = None
    async with managed(tmp_path, monkeypatch):
        await systemd.stop_scope(SCOPE)
        try:
            await systemd.set_properties(SCOPE, [("TasksMax", ("t", 5))])
        except DriverError as error:
            refusal = error
    assert refusal is not None
    assert refusal.message == "SetUnitProperties: Unit docker-x.scope not loaded."


async def test_a_unit_whose_cgroup_is_already_gone_is_removed_with_its_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """systemd checks whether the cgroup is empty. If the cgroup was removed before, it keeps the unit."""
    transient = tmp_path / "transient"
    transient.mkdir()
    monkeypatch.setattr(systemd, "TRANSIENT", str(transient))
    groups = ContainerGroups(str(tmp_path / "claims"), HostFacts(version=2, unified=str(tmp_path)))
    groups.learn({"x": SCOPE.path})
    async with managed(tmp_path, monkeypatch) as manager:
        manager.units[SCOPE.name] = {}
        (transient / SCOPE.name).touch()
        await groups.leave_scope("x")
        assert manager.asked == ["StopUnit"]
        (transient / SCOPE.name).unlink()
        await groups.leave_scope("x")
        assert manager.asked == ["StopUnit"], "it is gone, and nobody is asked"


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize("outcome", ["emptied", "removed", "unkillable"])
async def test_a_scope_is_stopped_only_after_its_killed_processes_had_time_to_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    stop_scope = AsyncMock()
    monkeypatch.setattr(systemd, "stop_scope", stop_scope)
    events = Path(f"{tmp_path}{SCOPE.path}/cgroup.events")
    events.parent.mkdir(parents=True)
    events.write_text("populated 1")
    groups = ContainerGroups(str(tmp_path / "claims"), HostFacts(version=2, unified=str(tmp_path)))
    groups.learn({"x": SCOPE.path})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(groups.leave_scope, "x")
        await trio.sleep(0.1)
        assert not stop_scope.called
        if outcome == "emptied":
            events.write_text("populated 0")
        elif outcome == "removed":
            events.unlink()
        await trio.sleep(0.1)
        assert stop_scope.called == (outcome != "unkillable")
    stop_scope.assert_awaited_once_with(SCOPE)


async def test_a_missing_systemd_gives_a_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd, "SYSTEM_BUS", str(tmp_path / "no-bus"))
    monkeypatch.setattr(systemd, "PRIVATE", str(tmp_path / "nobody"))
    with pytest.raises(DriverError, match="cannot talk to systemd"):
        await systemd.stop_scope(SCOPE)


async def test_a_bus_that_was_stopped_is_not_needed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(socket.AF_UNIX) as bus:
        bus.bind(str(tmp_path / "no-bus"))
    async with managed(tmp_path, monkeypatch) as manager:
        await systemd.stop_scope(SCOPE)
    assert manager.asked == ["StopUnit"]


async def test_a_bus_that_does_not_answer_fails_the_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """During a shutdown, systemd still accepts connections to the bus, but no longer starts it."""
    monkeypatch.setattr(systemd, "SYSTEM_BUS", str(tmp_path / "bus"))
    monkeypatch.setattr(systemd, "DEADLINE_S", 0.05)
    with socket.socket(socket.AF_UNIX) as bus:
        bus.bind(systemd.SYSTEM_BUS)
        bus.listen()
        with pytest.raises(DriverError, match="StopUnit: systemd does not answer"):
            await systemd.stop_scope(SCOPE)


@pytest.mark.root
async def test_a_start_that_timed_out_in_systemd_can_be_retried(
    port: RuntimeFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(systemd, "SYSTEM_BUS", str(tmp_path / "bus"))
    monkeypatch.setattr(systemd, "DEADLINE_S", 0.05)
    launch = port.launch("true")
    launch.spec["linux"]["cgroupsPath"] = f"system.slice:docker:{launch.container_id}"
    with socket.socket(socket.AF_UNIX) as bus:
        bus.bind(systemd.SYSTEM_BUS)
        bus.listen()
        with pytest.raises(DriverError, match="Timeout waiting for systemd") as failure:
            await port.runtime.start(launch)
    assert is_transient(failure.value)


@pytest.mark.parametrize(
    ("message", "is_tried_again"),
    [
        ('unable to apply cgroup configuration: unable to start unit "x.scope": Message recipient disconnected', True),
        ("unable to apply cgroup configuration: Timeout waiting for systemd to create x.scope", True),
        ("error setting cgroup config: unable to set unit properties: Message recipient disconnected", True),
        ('error setting cgroup config: failed to write "1": invalid argument', False),
    ],
)
def test_a_start_is_tried_again_if_systemd_does_not_answer_runc(message: str, is_tried_again: bool) -> None:
    failure = SupervisorError({"message": message, "errno": 0, "exit_code": 0})
    assert is_transient(start_error("start", "", failure)) == is_tried_again
