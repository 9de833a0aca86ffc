"""Runtime, Streams and Meter with the simulated machine's supervisor, like LinuxRuntime with the real one.

If the supervisor is lost, requests in progress fail (retriable, because their outcome is unknown), and its processes
are reported as lost.
"""

import os
import re
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import trio

from engine.aggregates.values.container.id_map import IdRange
from engine.aggregates.values.container.usage import Usage
from engine.drivers.interfaces.runtime import (
    ExecLaunch,
    Exit,
    Inventory,
    Launch,
    OutOfMemory,
    Prerequisite,
    Running,
    Sample,
    StreamEnd,
)
from engine.lib.errors import DriverError, ErrorKind
from tests.simulation.faults import Faults, Gate
from tests.simulation.machine import Behaviour, Key, Machine, Namespace, Process

PREFIX = "failed to create task for container: OCI runtime create failed: "

EXEC_PREFIX = "OCI runtime exec failed: exec failed: unable to start container process: "


class SimulatedRuntime:
    def __init__(self, machine: Machine, gate: Gate, faults: Faults) -> None:
        self._machine = machine
        self._gate = gate
        self._faults = faults
        self._exits: dict[Key, Exit] = {}
        self._held: dict[Key, int] = {}
        self._changed = trio.Event()

    async def is_responsive(self, timeout_s: float) -> bool:
        return True

    def is_outdated(self) -> bool:
        return False

    def dropped_output(self, within_s: float) -> list[str]:
        return []

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connection until cancelled."""
        machine = self._machine
        self._exits = dict(machine.journal)
        self._held = {p.key: p.pid for p in machine.processes.values() if p.held}
        machine.listeners.append(self._add)
        machine.lost.append(self._on_lost)
        try:
            task_status.started()
            await trio.sleep_forever()
        finally:
            machine.listeners.remove(self._add)
            machine.lost.remove(self._on_lost)

    def _add(self, exited: Exit) -> None:
        key = (exited.container_id, exited.run, exited.exec_id)
        self._held.pop(key, None)
        if key not in self._exits:
            self._exits[key] = exited
            self._changed.set()
            self._changed = trio.Event()

    def _on_lost(self) -> None:
        """Report processes that the engine knew and that have no exit in the journal."""
        for key in list(self._held):
            now = self._machine._now_ns()
            container_id, run, exec_id = key
            self._add(
                Exit(container_id=container_id, run=run, exec_id=exec_id, exit_code=255, lost=True, finished_at_ns=now)
            )

    async def _ask[T](self, verb: str, effect: Callable[[], T], *, may_lie: bool = False, may_fail: bool = True) -> T:
        generation = self._machine.generation

        def once() -> T:
            if self._machine.generation != generation:
                raise self._lost(verb)
            return effect()

        done = await self._faults.perform(self._gate, verb, once, may_lie=may_lie, may_fail=may_fail)
        if self._machine.generation != generation:
            raise self._lost(verb)
        return done

    @staticmethod
    def _lost(verb: str) -> DriverError:
        return DriverError(verb, "the supervisor is not reachable", kind=ErrorKind.UNAVAILABLE, retriable=True)

    # -- Runtime -------------------------------------------------------------------------------------------------------

    async def start(self, launch: Launch, prerequisite: Prerequisite | None = None) -> int:
        key = (launch.container_id, launch.run, "")
        if prerequisite is not None:
            generation = self._machine.generation
            await prerequisite()
            if self._machine.generation != generation:  # the waiting process has died with its supervisor
                raise self._lost("start")

        def begin() -> int:
            running = self._machine.find(launch.container_id)
            if running is not None and running.key == key:
                return running.pid
            if running is not None:
                message = f"run {launch.run} of {launch.container_id[:12]} was asked for beside run {running.key[1]}"
                # The real driver refuses it, and an engine should not request it
                self._machine.violations.append(message)
                raise DriverError("start", f"{PREFIX}container {launch.container_id} is already running", errno=17)
            namespace = self._namespace(launch)
            arguments = list(launch.spec["process"]["args"])
            if arguments[:1] == ["nosuchcmd"]:
                message = 'exec: "nosuchcmd": executable file not found in $PATH'
                raise DriverError("start", PREFIX + message, kind=ErrorKind.INVALID, exit_code=127)
            if launch.container_id in self._machine.unstartable:
                raise DriverError("start", f"{PREFIX}no such device")
            if launch.container_id not in self._machine.rootfs | self._machine.parts.keys():
                self._machine.violations.append(f"{launch.container_id[:12]} starts without a read-write layer")
            process = self._machine.spawn(key, Behaviour.of(arguments), namespace)
            self._held[key] = process.pid
            return process.pid

        return await self._ask("start", begin)

    def _namespace(self, launch: Launch) -> Namespace | None:
        if launch.netns_fd >= 0:
            return self._machine_namespace(launch.netns_fd)
        for namespace in launch.spec["linux"]["namespaces"]:
            if namespace["type"] == "network" and (
                match := re.fullmatch(r"/proc/(\d+)/ns/net", namespace.get("path", ""))
            ):
                owner = self._machine.processes.get(int(match[1]))
                if owner is None:
                    raise DriverError("start", PREFIX + "no such process", exit_code=128)
                return owner.namespace
        return None

    def _machine_namespace(self, fd: int) -> Namespace:
        return namespace_of(self._machine, fd)

    async def execute(self, launch: ExecLaunch) -> int:
        def begin() -> int:
            first = self._machine.find(launch.container_id)
            if first is None:
                message = f"{EXEC_PREFIX}container {launch.container_id} is not running"
                raise DriverError("execute", message, exit_code=128)
            arguments = list(launch.process["args"])
            if arguments[:1] == ["nosuchcmd"]:
                message = EXEC_PREFIX + 'exec: "nosuchcmd": executable file not found in $PATH'
                raise DriverError("execute", message, kind=ErrorKind.INVALID, exit_code=127)
            key = (launch.container_id, first.key[1], launch.exec_id)
            process = self._machine.spawn(key, Behaviour.of(arguments), None)
            self._held[key] = process.pid
            return process.pid

        return await self._ask("execute", begin)

    async def signal(self, container_id: str, signal_number: int, *, exec_id: str = "") -> None:
        def send() -> None:
            process = self._machine.find(container_id, exec_id)
            if process is not None:
                self._machine.signal(process, signal_number)

        await self._ask("signal", send, may_lie=True)

    async def clear(self, container_id: str) -> None:
        """Simulated containers create no cgroups."""

    async def abort_fuse_connections(self, uids: IdRange) -> None:
        """Simulated containers mount nothing."""

    async def kill_exec(self, container_id: str, exec_id: str, pid: int) -> None:
        await self.signal(container_id, 9, exec_id=exec_id)

    def usage(self, container_id: str) -> Usage | None:
        return None

    async def freeze(self, container_id: str) -> None:
        await self._turn(container_id, frozen=True)

    async def thaw(self, container_id: str) -> None:
        await self._turn(container_id, frozen=False)

    async def _turn(self, container_id: str, *, frozen: bool) -> None:
        """The kernel freezes the cgroup, without the supervisor."""

        def apply() -> None:
            if not self._machine.freeze(container_id, frozen=frozen):
                raise DriverError("freeze", f"container {container_id} is not running", kind=ErrorKind.CONFLICT)

        await self._faults.perform(self._gate, "freeze" if frozen else "thaw", apply)

    async def update(self, container_id: str, resources: Mapping[str, Any]) -> None:
        def write() -> None:
            if container_id not in self._machine.cgroups:
                raise DriverError("update", f"container {container_id} is not running", kind=ErrorKind.CONFLICT)

        await self._faults.perform(self._gate, "update", write)

    async def list(self) -> Inventory:
        def look() -> Inventory:
            running = tuple(_running(p) for p in self._machine.processes.values() if p.held)
            exits = tuple(self._machine.journal.values())
            known_ids = {process.container_id for process in (*running, *exits)}
            return Inventory(running=running, exits=exits, orphans=tuple(sorted(self._machine.cgroups - known_ids)))

        return await self._ask("list", look)

    async def forget(self, container_id: str, run: int, *, exec_id: str = "") -> None:
        key = (container_id, run, exec_id)

        def drop() -> None:
            self._exits.pop(key, None)
            self._machine.forget(key)

        await self._ask("forget", drop, may_lie=True)

    async def exits(self) -> AsyncIterator[Exit]:
        seen: set[Key] = set()
        while True:
            changed = self._changed
            for key, exited in list(self._exits.items()):
                if key not in seen:
                    seen.add(key)
                    yield exited
            seen.intersection_update(self._exits)
            await changed.wait()

    async def ooms(self) -> AsyncIterator[OutOfMemory]:
        while True:
            changed = self._machine.short_of_memory
            for container_id, run, exec_id in list(self._held):
                count = self._machine.ooms.get((container_id, run), 0)
                if count and not exec_id:
                    yield OutOfMemory(container_id=container_id, run=run, count=count)
            await changed.wait()

    def leave_clients_attached(self) -> None:
        """There are no attached clients."""

    # -- Streams -------------------------------------------------------------------------------------------------------

    async def attach(
        self,
        container_id: str,
        client_fd: int,
        *,
        exec_id: str = "",
        stdin: bool,
        stdout: bool,
        stderr: bool,
        multiplexed: bool,
        detach_keys: bytes = b"",
        early_input: bytes = b"",
        run: int = 0,
        pauses: bool = False,
        registered: Callable[[], object] | None = None,
    ) -> StreamEnd:
        """A process writes one word when it ends, so there is no output to pause."""
        if pauses:
            return StreamEnd(reason="gone")
        if registered:
            registered()
        own_fd = os.dup(client_fd)
        before = len(self._machine.begun)
        try:
            while (process := self._machine.find(container_id, exec_id)) is None:
                if any((key[0], key[2]) == (container_id, exec_id) for key in self._machine.begun[before:]):
                    break  # it has ended already
                await trio.sleep(0.01)
            if process is not None:
                await process.ending.wait()
            os.write(own_fd, b"ahoy\n")
        except OSError:
            return StreamEnd(reason="gone")
        finally:
            os.close(own_fd)
        return StreamEnd(reason="eof")

    async def resize(self, container_id: str, height: int, width: int, *, exec_id: str = "") -> None:
        await trio.lowlevel.checkpoint()

    async def drained(self, container_id: str, run: int) -> None:
        await self._faults.perform(self._gate, "drained", lambda: None, may_fail=False)

    # -- Meter ---------------------------------------------------------------------------------------------------------

    async def sample(self, container_id: str) -> Sample:
        await trio.lowlevel.checkpoint()
        return Sample(
            read_at_ns=0, cpu_total_ns=0, cpu_user_ns=0, cpu_system_ns=0, memory_usage=0, memory_limit=1 << 30
        )

    async def processes(self, container_id: str) -> tuple[int, ...]:
        await trio.lowlevel.checkpoint()
        return tuple(sorted(p.pid for p in self._machine.processes.values() if p.group == container_id))

    async def exceeded_cgroups_max(self, container_id: str) -> int:
        return 0

    async def survivors(self, container_id: str) -> str:
        """Simulated processes never outlive SIGKILL."""
        return ""


def namespace_of(machine: Machine, fd: int) -> Namespace:
    """Identify the namespace by the pipe behind a descriptor, because numbers are reused and pipes are not."""
    inode = os.fstat(fd).st_ino
    for namespace in machine.living_namespaces():
        if os.fstat(namespace._reader).st_ino == inode:
            return namespace
    raise DriverError("network", "no such namespace", kind=ErrorKind.NOT_FOUND)


def _running(process: Process) -> Running:
    container_id, run, exec_id = process.key
    return Running(
        container_id=container_id,
        run=run,
        exec_id=exec_id,
        pid=process.pid,
        paused=not exec_id and process.frozen,
    )
