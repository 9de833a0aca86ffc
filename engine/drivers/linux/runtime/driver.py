"""LinuxRuntime: the ports Runtime and Streams, implemented by the supervisor.

Owns: a copy of the supervisor's state (running processes, exits that are not forgotten), and the conversion of errors
to DriverError with Docker's messages. supervisor/ does the actual work.

`run` is the only long-running task: it connects, reads pushed messages, and reconnects. If the supervisor itself died,
its processes are reported as exits with code 255, because their status is lost.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shlex
import shutil
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from engine.aggregates.values.container.security import APPARMOR_DEFAULT
from engine.aggregates.values.ids import ContainerID
from engine.concurrency.bulkhead import Bulkhead
from engine.drivers.interfaces.runtime import (
    ExecLaunch,
    Exit,
    Inventory,
    Launch,
    OutOfMemory,
    Prerequisite,
    Running,
    StreamEnd,
)
from engine.drivers.linux.host.apparmor import AppArmor
from engine.drivers.linux.host.cgroups import HostFacts, discover
from engine.drivers.linux.logging.connect import NoLogServer, connect_to_log
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.table import LOG_DRIVERS
from engine.drivers.linux.runtime import cgroup_plan, gate, plan, scope_plan, systemd
from engine.drivers.linux.runtime.connection import Connection, Refusal
from engine.drivers.linux.runtime.container_groups import ContainerGroups
from engine.drivers.linux.runtime.start_errors import (
    EXEC_PREFIX,
    FOREIGN_PREFIX,
    START_PREFIX,
    last_complaint,
    start_error,
)
from engine.drivers.linux.seccomp.compiler import Filter, filter_of
from engine.errors import DriverError, ErrorKind

_logger = logging.getLogger(__name__)

Key = tuple[str, int, str]

if TYPE_CHECKING:
    from engine.drivers.linux.supervisor.protocol.plans import ContainerPlan, ForeignPlan

LOST_EXIT_CODE = 255
STARTING_DEADLINE_S = 10.0
RESTART_INTERVAL_S = 2.0
"""The interval between attempts to start a supervisor again."""
FILTERS_MAX = 64


class LinuxRuntime:
    """Runtime and Streams. `exec_root`: on a tmpfs, has the socket. `data_root`: has the journal of exits. apparmor:
    None if the host has none. read_only: do not start a supervisor; if there is none, no containers are running."""

    def __init__(
        self,
        exec_root: str,
        data_root: str,
        apparmor: AppArmor | None = None,
        *,
        log_drivers: Sequence[LinuxLogDriver] = LOG_DRIVERS,
        read_only: bool = False,
    ) -> None:
        self._log_drivers = {driver.record.name: driver for driver in log_drivers}
        self._read_only = read_only
        self._has_no_supervisor = False
        self._was_dismissed = False
        """Whether the last supervisor was dismissed, so that the next one has nothing to tell."""
        self._exec_root = exec_root
        self._apparmor = apparmor
        self._connection = Connection(exec_root, data_root)
        self._found_groups: ContainerGroups | None = None
        self._running: dict[Key, int] = {}
        self._exits: dict[Key, Exit] = {}
        self._changed = trio.Event()
        self._ooms: dict[tuple[str, int], OutOfMemory] = {}
        self._attachments: dict[int, trio.Event] = {}
        self._dropped_at: dict[ContainerID, float] = {}
        self._ends: dict[int, StreamEnd] = {}
        self._filters: dict[bytes, Filter] = {}
        self._leaving = False
        self._bulkhead = Bulkhead("connection to the supervisor")

    @property
    def _groups(self) -> ContainerGroups:
        assert self._found_groups is not None, "run() has not started"
        return self._found_groups

    @property
    def facts(self) -> HostFacts:
        """Facts about the host; available after `run` has started."""
        return self._groups.facts

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connection until cancelled. Counts as started when it is connected. `_synchronise` follows, and
        until then no start uses a gate."""
        self._found_groups = ContainerGroups(self._exec_root + "/groups", discover())
        if self._read_only and not await self._connection.is_there():
            self._has_no_supervisor = True
            task_status.started()
            await trio.sleep_forever()
        first = True
        while True:
            try:
                await self._connection.open()
            except DriverError as error:
                if first:
                    raise
                # After the start, the engine is useful without a supervisor: it handles requests that need none, and
                # refuses the others.
                _logger.error("cannot start the supervisor: %s", error.message)
                await trio.sleep(RESTART_INTERVAL_S)
                continue
            self._attachments.clear()  # late ends of cancelled ones: a new supervisor uses the same numbers
            self._ends.clear()
            with self._bulkhead.contain():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._attend, nursery.cancel_scope, first)
                    if first:
                        task_status.started()
                        first = False
                    await self._connection.receive(self._on_push)
                    nursery.cancel_scope.cancel()
            self._wake_attachments()

    async def _attend(self, scope: trio.CancelScope, first: bool) -> None:
        """Runs beside each connection."""
        was_dismissed, self._was_dismissed = self._was_dismissed, False
        try:
            if not was_dismissed:
                await self._synchronise(first)
            if not (self._read_only or self.facts.rootless):  # a rootless one keeps the namespaces
                await self._connection.dismiss_when_spare()
                self._was_dismissed = True
        except DriverError:
            scope.cancel()

    async def _synchronise(self, first: bool) -> None:
        """After each connection: take over exits that happened meanwhile, report processes that were lost, and remove
        cgroups that an earlier supervisor did not remove. (At the engine's start, `list` reports those as orphans.)"""
        found = await self._connection.request("list")
        live = {(r["container_id"], r["run"], r["exec_id"]): r["pid"] for r in found["running"]}
        for raw in found["exits"]:
            self._add_exit(Exit(**raw))
        for container_id, run, exec_id in set(self._running) - set(live) - set(self._exits):
            self._add_exit(
                Exit(
                    container_id=container_id,
                    run=run,
                    exec_id=exec_id,
                    exit_code=LOST_EXIT_CODE,
                    lost=True,
                    finished_at_ns=time.time_ns(),
                )
            )
        self._running = live
        for raw in found["running"]:
            if raw["ooms"]:
                self._add_oom(OutOfMemory(container_id=raw["container_id"], run=raw["run"], count=raw["ooms"]))
        self._groups.learn({r["container_id"]: r["group"] for r in found["running"] if r["group"]})
        if not first:
            await self._forget_groups({container_id for container_id, _, _ in (*live, *self._exits)})

    async def _forget_groups(self, needed: set[str]) -> None:
        """Let the supervisor remove all cgroups except those of these containers. A start in progress claims its cgroup
        again."""
        for container_id, path in (await self._groups.claimed()).items():
            if container_id not in needed:
                group = cgroup_plan.group_plan(self.facts, path, {})
                with contextlib.suppress(DriverError):  # the supervisor was lost again; the next one gets the request
                    await self._ask("forget", container_id=container_id, run=0, exec_id="", group=group)

    def _on_push(self, kind: str, value: Any) -> None:
        if kind == "exit":
            self._add_exit(Exit(**value))
        elif kind == "oom":
            self._add_oom(OutOfMemory(**value))
        elif kind == "output_dropped":
            self._dropped_at[value] = trio.current_time()
        elif kind == "stream_end":
            ident, reason, run = value
            self._ends[ident] = StreamEnd(reason=reason, run=run)
            self._attachments.setdefault(ident, trio.Event()).set()

    def _add_exit(self, exit_: Exit) -> None:
        key = (exit_.container_id, exit_.run, exit_.exec_id)
        self._running.pop(key, None)
        if key not in self._exits:
            self._exits[key] = exit_
            self._notify()

    def _add_oom(self, oom: OutOfMemory) -> None:
        self._ooms[oom.container_id, oom.run] = oom
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _wake_attachments(self) -> None:
        for event in self._attachments.values():
            event.set()

    # ---- Runtime

    async def start(self, launch: Launch, prerequisite: Prerequisite | None = None) -> int:
        plan.check_user(launch.spec["process"], self.facts)
        if self._apparmor is not None and launch.spec["process"].get("apparmorProfile") == APPARMOR_DEFAULT:
            await self._apparmor.ensure_default()
        if launch.runtime == "native" and launch.spec.get("hooks"):
            launch = msgspec.structs.replace(launch, runtime=_runtime_for_hooks())
        if prerequisite is not None:
            if gate.may_wait(launch):
                return await gate.start_behind(prerequisite, lambda fd: self._start(launch, fd))
            await prerequisite()
        return await self._start(launch)

    async def _start(self, launch: Launch, gate_fd: int = -1) -> int:
        if launch.runtime == "native":
            verb = "start" if gate_fd < 0 else "start_gated"
            if launch.sources_fd >= 0:
                assert gate_fd < 0, "the steps of builds have no prerequisite"
                verb = "start_with_sources"
            prefix = START_PREFIX + "error during container init: "
            spec_filter = (launch.spec.get("linux") or {}).get("seccomp")
            compiled = self._compile(spec_filter) if spec_filter else Filter()
            native = plan.container_plan(launch, self.facts, compiled, self._log_drivers)
            prepared: ContainerPlan | ForeignPlan = native
        else:
            verb, prefix = "start_foreign", FOREIGN_PREFIX
            # runc refuses a link in the path of a root, and /var/run is one.
            real = os.path.realpath(self._exec_root)  # noqa: ASYNC240 - on a tmpfs
            prepared = plan.foreign_plan(launch, self.facts, real, self._log_drivers)
        path = (launch.spec.get("linux") or {}).get("cgroupsPath") or f"/docker/{launch.container_id}"
        self._groups.learn({launch.container_id: plan.cgroup_path(path)})
        fds = tuple(fd for fd in (gate_fd, launch.sources_fd, launch.netns_fd) if fd >= 0)
        log = prepared["stdio"]["log"]
        if log["driver"] == "shipped":
            log["server"]["folder"] = self._exec_root
        try:
            log_fd = await connect_to_log(log)
        except NoLogServer as error:
            raise plan.no_log(str(error)) from error
        try:
            log["handed"] = log_fd >= 0
            if launch.runtime == "native":  # last, because only the supervisor's answer releases the scope
                native["placeholder"] = await self._scope(launch)
            pid: int = await self._connection.request(verb, (*fds, log_fd) if log_fd >= 0 else fds, plan=prepared)
        except Refusal as refusal:
            await self._groups.leave_scope(launch.container_id)
            raise start_error("start", prefix, refusal) from refusal
        finally:
            if log_fd >= 0:
                os.close(log_fd)
        key = (launch.container_id, launch.run, "")
        if key not in self._exits:
            self._running[key] = pid
        return pid

    async def _scope(self, launch: Launch) -> int:
        """If systemd manages cgroups, create the container's scope. Returns the pid of the process that keeps it until
        the start; 0 if the supervisor creates the cgroup. Raises DriverError."""
        linux = launch.spec.get("linux") or {}
        scope = scope_plan.scope_of(linux.get("cgroupsPath") or "")
        if scope is None:
            return 0
        resources = scope_plan.complete(scope_plan.rounded(linux.get("resources") or {}))
        rules = cgroup_plan.device_rules(resources.get("devices") or ())
        devices = scope_plan.device_properties(rules, scope_plan.device_names(_read("/proc/devices")))
        properties = scope_plan.properties(resources, self.facts.block_weight) + (
            [] if self.facts.rootless else devices
        )
        pid: int = await self._ask("hold")
        try:
            description = f"container {launch.container_id}"
            await systemd.start_scope(scope, pid, properties, description=description)
        except BaseException as error:
            with trio.CancelScope(shield=True):
                await self._ask("release", pid=pid)
            if isinstance(error, DriverError):
                words = START_PREFIX + f"unable to apply cgroup configuration: {error.message}"
                raise DriverError("start", words, errno=error.errno, exit_code=128) from error
            raise
        return pid

    async def execute(self, launch: ExecLaunch) -> int:
        plan.check_user(launch.process, self.facts)
        prepared = plan.exec_plan(launch)
        try:
            pid: int = await self._connection.request("execute", plan=prepared)
        except Refusal as refusal:
            raise start_error("execute", EXEC_PREFIX, refusal) from refusal
        runs = [run for container_id, run, exec_id in self._running if container_id == launch.container_id]
        key = (launch.container_id, max(runs, default=0), launch.exec_id)
        if key not in self._exits:
            self._running[key] = pid
        return pid

    def prepare_exec(self, launch: ExecLaunch) -> None:
        self._connection.notify("expect", plan=plan.exec_plan(launch))

    def _compile(self, spec_filter: Mapping[str, Any]) -> Filter:
        """Compile a seccomp filter. The results are cached, with a limit."""
        key = msgspec.json.encode(spec_filter)
        if key not in self._filters:
            if len(self._filters) >= FILTERS_MAX:
                self._filters.clear()
            try:
                self._filters[key] = filter_of(spec_filter, self.facts.machine)
            except ValueError as error:
                raise DriverError("start", str(error), kind=ErrorKind.INVALID, exit_code=128) from error
        return self._filters[key]

    async def signal(self, container_id: str, signal_number: int, *, exec_id: str = "") -> None:
        await self._ask("signal", container_id=container_id, exec_id=exec_id, number=int(signal_number))

    async def _ask(self, verb: str, fds: tuple[int, ...] = (), **arguments: Any) -> Any:
        try:
            return await self._connection.request(verb, fds, **arguments)
        except Refusal as refusal:
            fault = ErrorKind.NOT_FOUND if refusal.number == errno.ESRCH else ErrorKind.SYSTEM
            raise DriverError(verb, refusal.message, errno=refusal.number, kind=fault) from refusal

    def cgroup_of(self, container_id: str) -> str:
        """Return the path of a container's cgroup below every root."""
        return self._groups.path(container_id)

    async def confirm(self, container_id: str, pid: int) -> None:
        """Check that a pid still belongs to a container. If so, what was opened below `/proc/PID` before this call is
        the container's.

        Raises:
            DriverError: The container's process has ended.
        """
        await self._ask("confirm", container_id=container_id, pid=pid)

    async def is_responsive(self, timeout_s: float) -> bool:
        if self._connection.dismissed or self._read_only:
            return True
        with trio.move_on_after(timeout_s):
            while True:
                with contextlib.suppress(DriverError):
                    await self._connection.request("hello")
                    return True
                await trio.sleep(timeout_s / 4)  # It has ended, and the next one may still be in time.
        return False

    def dropped_output(self, within_s: float) -> list[ContainerID]:
        oldest = trio.current_time() - within_s
        self._dropped_at = {container_id: at for container_id, at in self._dropped_at.items() if at >= oldest}
        return list(self._dropped_at)

    def pid_of(self, container_id: str) -> int:
        """Return the pid of a container's first process; 0 if it does not run."""
        return next((pid for key, pid in self._running.items() if key[0] == container_id and not key[2]), 0)

    async def checkpoint(self, container_id: str, run: int, draft: str, path: str, *, exits: bool) -> None:
        """See `Checkpoints.save`. draft: the folder until it is complete."""
        plan_ = {"container_id": container_id, "run": run, "draft": draft, "path": path, "exits": exits}
        if (log := await self._ask("checkpoint", plan=plan_)) is not None:
            raise DriverError("checkpoint", last_complaint(log))

    async def freeze(self, container_id: str) -> None:
        await self._groups.set_frozen(container_id, frozen=True)

    async def thaw(self, container_id: str) -> None:
        await self._groups.set_frozen(container_id, frozen=False)

    async def update(self, container_id: str, resources: Mapping[str, Any]) -> None:
        await self._groups.update(container_id, resources)

    async def list(self) -> Inventory:
        alone = self._has_no_supervisor or self._connection.dismissed
        found = {"running": (), "exits": ()} if alone else await self._settled_list()
        running = tuple(
            Running(
                container_id=raw["container_id"],
                run=raw["run"],
                exec_id=raw["exec_id"],
                pid=raw["pid"],
                paused=not raw["exec_id"] and self._groups.is_frozen(raw["container_id"]),
            )
            for raw in found["running"]
        )
        known = {r.container_id for r in running} | {raw["container_id"] for raw in found["exits"]}
        claims = await self._groups.claimed()
        return Inventory(
            running=running,
            exits=tuple(Exit(**raw) for raw in found["exits"]),
            orphans=tuple(sorted(set(claims) - known)),
        )

    async def _settled_list(self) -> Any:
        """Return the supervisor's list when no start is in progress. An earlier engine may have begun a start, whose
        container is neither running nor ended for some milliseconds. Starting it again would create a second
        sandbox."""
        deadline = trio.current_time() + STARTING_DEADLINE_S
        while True:
            found = await self._ask("list")
            if not found.get("starting") or trio.current_time() > deadline:
                return found
            await trio.sleep(0.005)

    async def forget(self, container_id: str, run: int, *, exec_id: str = "") -> None:
        self._exits.pop((container_id, run, exec_id), None)
        if not exec_id:
            self._ooms.pop((container_id, run), None)
        group = None if exec_id else cgroup_plan.group_plan(self.facts, self.cgroup_of(container_id), {})
        await self._ask("forget", container_id=container_id, run=run, exec_id=exec_id, group=group)
        if exec_id:
            return
        await self._groups.leave_scope(container_id)
        if not any(key[0] == container_id for key in self._running):
            self._groups.forget(container_id)

    async def exits(self) -> AsyncIterator[Exit]:
        """Yield every exit that is not forgotten, oldest first, once per iteration of this generator."""
        seen: set[Key] = set()
        while True:
            changed = self._changed
            for key, exit_ in list(self._exits.items()):
                if key not in seen:
                    seen.add(key)
                    yield exit_
            seen.intersection_update(self._exits)
            await changed.wait()

    async def ooms(self) -> AsyncIterator[OutOfMemory]:
        seen: set[OutOfMemory] = set()
        while True:
            changed = self._changed
            for oom in set(self._ooms.values()) - seen:
                seen.add(oom)
                yield oom
            seen.intersection_update(self._ooms.values())
            await changed.wait()

    def leave_clients_attached(self) -> None:
        """Keep clients attached while the engine stops: from now on, a cancelled attachment stays with the copier."""
        self._leaving = True

    async def shutdown(self) -> None:
        """Kill all containers and end the supervisor. For `ishmaeld teardown`, never used when an engine stops."""
        await self._ask("shutdown")

    # ---- Streams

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
        registered: Callable[[], object] = lambda: None,
    ) -> StreamEnd:
        want = {"stdin": stdin, "stdout": stdout, "stderr": stderr, "multiplexed": multiplexed, "run": run}
        ident: int = await self._ask(
            "attach",
            (client_fd,),
            container_id=container_id,
            exec_id=exec_id,
            want=want,
            detach_keys=detach_keys,
            early_input=early_input,
            sent=registered,
        )
        ended = self._attachments.setdefault(ident, trio.Event())
        try:
            await ended.wait()
        except trio.Cancelled:
            if self._leaving:
                raise
            with trio.move_on_after(1) as scope:
                scope.shield = True
                with contextlib.suppress(DriverError):
                    await self._ask("cancel", ident=ident)
            raise
        finally:
            self._attachments.pop(ident, None)
            end = self._ends.pop(ident, StreamEnd(reason="gone"))
        return end

    async def resize(self, container_id: str, height: int, width: int, *, exec_id: str = "") -> None:
        await self._ask("resize", container_id=container_id, exec_id=exec_id, height=height, width=width)

    async def drained(self, container_id: str, run: int, *, exec_id: str = "") -> None:
        await self._ask("drained", container_id=container_id, run=run, exec_id=exec_id)


def _runtime_for_hooks() -> str:
    """NVIDIA's devices have hooks, and `--gpus` should need no other option. Raises DriverError."""
    if found := shutil.which("runc") or shutil.which("crun"):
        return shlex.quote(found)
    words = "the native runtime does not run hooks, which a CDI device needs: install runc or crun"
    raise DriverError("start", words, kind=ErrorKind.NOT_IMPLEMENTED)


def _read(path: str) -> str:
    with open(path) as file:
        return file.read()
