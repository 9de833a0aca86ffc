"""A supervisor that holds nothing is ended, and no request notices that."""

import errno
import signal
import socket
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from engine.drivers.linux.runtime import connection, driver
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.protocol import messages
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S
from tests.support.containers import RuntimeFixture, logged
from tests.support.parts.processes import until

pytestmark = pytest.mark.root


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "SPARE_S", 0.004)
    monkeypatch.setattr(connection, "UNUSED_S", 0)


async def until_dismissed(port: RuntimeFixture) -> None:
    with trio.fail_after(DEADLINE_S):
        while await port.runtime._connection.is_there():
            await trio.sleep(0.01)


async def test_a_supervisor_stays_while_it_has_a_process_or_an_unforgotten_exit(port: RuntimeFixture) -> None:
    await until_dismissed(port)
    assert not (await port.runtime.list()).running
    assert port.runtime._connection.dismissed
    launch = port.launch("sh", "-c", "sleep 0.2; echo ahoy; exit 3")
    await port.runtime.start(launch)
    await port.runtime.drained(launch.container_id, 1)
    await trio.sleep(0.1)
    assert [exited.exit_code for exited in (await port.runtime.list()).exits] == [3]
    await port.runtime.forget(launch.container_id, 1)
    await until_dismissed(port)
    assert (logged(launch), (await port.runtime.list()).orphans) == ("ahoy\n", ())


async def test_requests_that_wait_for_a_supervisor_keep_their_order(port: RuntimeFixture) -> None:
    """If `start` overtook `attach`, the client would miss the output, and wait for the next run."""
    sent: list[str] = []

    async def request(name: str) -> None:
        await port.runtime._connection.request(messages.HELLO, {}, sent=lambda: sent.append(name))

    for _ in range(6):  # trio wakes tasks in a random order
        await until_dismissed(port)
        sent.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request, "second")
            await request("first")
        assert sent == ["first", "second"]


async def test_an_attachment_outwaits_a_slow_supervisor_and_gets_the_output(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a later start could succeed, and `docker run` would end with code 0 and without output."""
    may_start, real = trio.Event(), trio.run_process

    async def start_slowly(*arguments: Any, **options: Any) -> Any:
        await may_start.wait()
        return await real(*arguments, **options)

    await until_dismissed(port)
    launch, (ours, theirs) = port.launch("echo", "ahoy"), socket.socketpair()
    attach = partial(port.runtime.attach, stdin=False, stdout=True, stderr=True, multiplexed=False)
    with ours, theirs:
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as slow:
                slow.setattr(trio, "run_process", start_slowly)
                slow.setattr(connection, "REQUEST_WAIT_S", 0.01)
                nursery.start_soon(attach, launch.container_id, theirs.fileno())
                await trio.testing.wait_all_tasks_blocked()
                with pytest.raises(DriverError, match="not reachable"):
                    await attach("step", theirs.fileno(), registered=lambda: None)  # A build waits for this one.
            may_start.set()
            await port.runtime.start(launch)
        assert ours.recv(100) == b"ahoy\n"


@pytest.mark.slow
async def test_no_request_is_lost_around_a_dismissal(port: RuntimeFixture) -> None:
    for step in range(40):
        await port.runtime.signal("nobody", signal.SIGTERM)
        await trio.sleep(0.003 + step / 10_000)


@pytest.mark.parametrize("lack", [OSError(24, "Too many open files"), RuntimeError("can't start new thread")])
async def test_a_request_waits_until_a_supervisor_can_be_started(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch, lack: Exception
) -> None:
    async def fail_once(*arguments: object, **options: object) -> None:
        monkeypatch.setattr(trio, "run_process", real)
        raise ExceptionGroup("", [lack])

    await until_dismissed(port)
    real = trio.run_process
    monkeypatch.setattr(trio, "run_process", fail_once)
    monkeypatch.setattr(driver, "RESTART_INTERVAL_S", 0)
    await port.runtime.signal("nobody", signal.SIGTERM)


async def test_requests_work_after_a_dismissal_that_could_not_be_sent(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send(self: connection.Connection, data: bytes, fds: tuple[int, ...]) -> bool:
        if b"leave" in data:
            raise OSError(errno.ENOBUFS, "No buffer space available")
        return real(self, data, fds)

    real = connection.Connection._try_send
    monkeypatch.setattr(connection.Connection, "_try_send", send)
    monkeypatch.setattr(connection, "REQUEST_WAIT_S", 5)
    await port.runtime.signal("nobody", signal.SIGTERM)
    await until(lambda: port.runtime._connection.dismissed)
    await port.runtime.signal("nobody", signal.SIGTERM)


async def test_a_request_that_finds_no_descriptor_does_not_keep_the_supervisor(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(kernel, "memfd_create", fail)
    with pytest.raises(DriverError, match="Too many open files"):
        await port.runtime.start(port.launch("true", env=(f"LARGE={'x' * 100_000}",)))
    await until_dismissed(port)


async def test_a_start_without_its_log_server_makes_no_scope(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scope's placeholder would keep the supervisor, and its unit would hold up the next start."""
    scopes: list[object] = []

    async def start_scope(scope: object, *arguments: object, **options: object) -> None:
        scopes.append(scope)

    monkeypatch.setattr(driver.systemd, "start_scope", start_scope)
    launch = port.launch("true", log_driver="syslog", log={"syslog-address": f"unix://{port.directory}/missing"})
    launch.spec["linux"]["cgroupsPath"] = f"system.slice:docker:{launch.container_id}"
    with pytest.raises(DriverError, match="failed to initialize logging driver"):
        await port.runtime.start(launch)
    assert not scopes
    await until_dismissed(port)
