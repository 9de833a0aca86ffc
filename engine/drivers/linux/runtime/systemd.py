"""Creates and changes systemd's transient scopes over D-Bus, for hosts on which systemd manages cgroups.

Owns the calls, and waiting for the jobs that they start. scope_plan.py converts limits to properties. Each call opens a
new connection, because calls are rare and an old connection could have broken. Uses the system bus, or systemd's own
socket if no bus runs. A rootless engine uses its user's bus.

Source: org.freedesktop.systemd1(5).
"""

import os
from collections import deque
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio
from jeepney import DBusAddress, HeaderFields, MatchRule, Message, MessageType, message_bus, new_method_call
from jeepney.auth import BEGIN
from jeepney.io.trio import DBusConnection, open_dbus_connection

from engine.config import rootless
from engine.drivers.linux.runtime.scope_plan import Property, Scope
from engine.lib.errors import DriverError, ErrorKind

SYSTEM_BUS = "/run/dbus/system_bus_socket"
PRIVATE = "/run/systemd/private"
TRANSIENT = "/run/systemd/transient"
"""A transient unit has its file here as long as systemd knows it."""
DEADLINE_S = 30.0
"""The deadline of a call or a job, as in runc."""
RETRY_S = 0.02
MANAGER = DBusAddress("/org/freedesktop/systemd1", "org.freedesktop.systemd1", "org.freedesktop.systemd1.Manager")


class SystemdError(DriverError):
    """An error of systemd, with its D-Bus `name`, such as `org.freedesktop.systemd1.UnitExists`."""

    def __init__(self, operation: str, name: str, message: str) -> None:
        super().__init__(operation, message, kind=ErrorKind.SYSTEM)
        self.name = name


async def start_scope(scope: Scope, pid: int, properties: Iterable[Property], *, description: str) -> None:
    """Create a scope around a process.

    Returns when its cgroup exists. If a unit with this name is being removed, waits for that. Raises DriverError.
    """
    before = units_to_outlast(scope)
    all_properties: list[Property] = [
        ("Description", ("s", description)),
        ("Slice", ("s", scope.slice)),
        ("Delegate", ("b", True)),
        ("PIDs", ("au", [pid])),
        ("DefaultDependencies", ("b", False)),
        ("Before", ("as", before)),
        ("CollectMode", ("s", "inactive-or-failed")),
        *((f"{kind}Accounting", ("b", True)) for kind in ("Memory", "CPU", "IO", "Tasks")),
        *properties,
    ]
    # Of two ordered units, systemd stops one before it starts the other. The start would thus wait for a queued stop of
    # the engine, which may wait for this container. A job that ignores the order does not start the slice either.
    mode = "ignore-dependencies" if before else "replace"
    body: tuple[Any, ...] = (scope.name, mode, all_properties, [])
    try:
        with trio.fail_after(DEADLINE_S):
            if before:
                await _job("StartUnit", "ss", (scope.slice, "replace"))
            while True:
                try:
                    await _job("StartTransientUnit", "ssa(sv)a(sa(sv))", body)
                except SystemdError as failure:
                    if not failure.name.endswith(".UnitExists"):
                        raise
                    await _call("ResetFailedUnit", "s", (scope.name,), missing_ok=True)
                    await trio.sleep(RETRY_S)
                else:
                    return
    except trio.TooSlowError as error:
        raise DriverError("systemd", f"Timeout waiting for systemd to create {scope.name}") from error


def units_to_outlast(scope: Scope) -> list[str]:
    """Return the units before which a scope is ordered, so that it is stopped after them.

    Otherwise a shutdown, which stops the scope's slice, would send SIGTERM to the container while the engine still
    waits for its turn. The host's `system.slice` is never stopped.
    """
    return [] if scope.slice == "system.slice" and not rootless.owner() else engine_units()


def engine_units() -> list[str]:
    """Return the service that runs the engine, if any."""
    with open("/proc/self/cgroup") as file:
        unit = file.read().strip().rpartition("/")[2]
    return [unit] if unit.endswith(".service") else []


def is_known(scope: Scope) -> bool:
    """Whether systemd still has the unit, with or without a cgroup."""
    folder = f"{rootless.runtime_folder()}/systemd/transient" if rootless.owner() else TRANSIENT
    return os.path.exists(f"{folder}/{scope.name}")


async def stop_scope(scope: Scope) -> None:
    """Stop an empty scope, so that systemd removes it. Idempotent."""
    await _call("StopUnit", "ss", (scope.name, "replace"), missing_ok=True)


async def set_properties(scope: Scope, properties: list[Property]) -> None:
    """Change the properties of a running scope until it ends."""
    await _call("SetUnitProperties", "sba(sv)", (scope.name, True, properties))


async def _call(method: str, signature: str, body: tuple[Any, ...], *, missing_ok: bool = False) -> None:
    try:
        with trio.fail_after(DEADLINE_S):
            async with _open_session() as session:
                await session.call(method, signature, body)
    except SystemdError as failure:
        if not (missing_ok and failure.name.endswith(".NoSuchUnit")):
            raise
    except trio.TooSlowError as error:
        raise DriverError("systemd", f"{method}: systemd does not answer") from error


async def _job(method: str, signature: str, body: tuple[Any, ...]) -> None:
    """Make a call that returns a job, and wait for the job's end."""
    async with _open_session() as session:
        await session.listen("JobRemoved")
        (job,) = await session.call(method, signature, body)
        while True:
            _, path, unit, result = await session.signal()
            if path == job:
                break
    if result != "done":
        raise DriverError("systemd", f"error creating systemd unit `{unit}`: got `{result}`")


class BusSession:
    """A connection that handles one call at a time, and keeps the signals that arrive meanwhile.

    jeepney's router would need a task of its own, and wrap every error in a group.
    """

    def __init__(self, connection: DBusConnection) -> None:
        self._connection = connection
        self._signals: deque[tuple[Any, ...]] = deque()

    async def call(self, method: str, signature: str, body: tuple[Any, ...]) -> tuple[Any, ...]:
        return await self._send_and_wait(new_method_call(MANAGER, method, signature or None, body))

    async def greet(self) -> None:
        """Send `Hello`.

        A bus requires this before any other call.
        """
        (self._connection.unique_name,) = await self._send_and_wait(message_bus.Hello())

    async def listen(self, member: str) -> None:
        """Subscribe to a signal of systemd's manager."""
        await self.call("Subscribe", "", ())
        if self._connection.unique_name:
            rule = MatchRule(type="signal", interface=MANAGER.interface, member=member, path=MANAGER.object_path)
            await self._send_and_wait(message_bus.AddMatch(rule))

    async def signal(self) -> tuple[Any, ...]:
        """Return the content of the next signal."""
        while not self._signals:
            self._queue_signal(await self._connection.receive())
        return self._signals.popleft()

    def _queue_signal(self, message: Message) -> None:
        if message.header.fields.get(HeaderFields.member) == "JobRemoved":
            self._signals.append(message.body)

    async def _send_and_wait(self, request: Message) -> tuple[Any, ...]:
        serial = next(self._connection.outgoing_serial)
        await self._connection.send(request, serial=serial)
        while True:
            message = await self._connection.receive()
            if message.header.fields.get(HeaderFields.reply_serial) != serial:
                self._queue_signal(message)
            elif message.header.message_type is MessageType.error:
                name = str(message.header.fields.get(HeaderFields.error_name, ""))
                method = str(request.header.fields[HeaderFields.member])
                raise SystemdError(method, name, f"{method}: {message.body[0] if message.body else name}")
            else:
                return tuple(message.body)


@asynccontextmanager
async def _open_session() -> AsyncIterator[BusSession]:
    try:
        async with await _open() as connection:
            yield BusSession(connection)
    except (OSError, trio.BrokenResourceError, trio.EndOfChannel) as error:
        raise DriverError("systemd", f"cannot talk to systemd: {error}") from error


async def _open() -> DBusConnection:
    """Open a connection. systemd's own socket has no bus, so there is no greeting on it."""
    if rootless.owner():
        connection = await _authenticated(f"{rootless.runtime_folder()}/bus")
        await BusSession(connection).greet()
        return connection
    with suppress(FileNotFoundError, ConnectionRefusedError):  # A stopped bus leaves its socket file.
        return await open_dbus_connection(f"unix:path={SYSTEM_BUS}")
    return await _authenticated(PRIVATE)


async def _authenticated(path: str) -> DBusConnection:
    # The other end knows the user by its id on the host, while jeepney would send the one in the user namespace.
    stream = await trio.open_unix_socket(path)
    await stream.send_all(f"\0AUTH EXTERNAL {str(rootless.user_id()).encode().hex()}\r\n".encode())
    if not (await stream.receive_some()).startswith(b"OK "):
        await stream.aclose()
        raise PermissionError(f"{path} has refused this user")
    await stream.send_all(BEGIN)
    return DBusConnection(stream.socket)
