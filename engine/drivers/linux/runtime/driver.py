"""Implements `Runtime` and `Streams` with the supervisor.

Owns: a copy of the supervisor's state (running processes, exits that are not forgotten), and the conversion of errors
to DriverError with Docker's messages. supervisor/ does the actual work.

`run` is the only long-running task: it connects, reads notifications, and reconnects. If the supervisor itself died,
its processes are reported as exits with code 255, because their status is lost.
"""

import contextlib
import errno
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from signal import SIGKILL, SIGSTOP
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.container.id_map import IdRange
from engine.aggregates.values.container.security import APPARMOR_DEFAULT
from engine.aggregates.values.container.usage import Usage
from engine.aggregates.values.ids import ContainerID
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
from engine.drivers.linux.host.user_paths import container_deadline
from engine.drivers.linux.logging.connect import LogServerError, connect_to_log
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.table import LOG_DRIVERS
from engine.drivers.linux.runtime import cgroup_plan, descendants, fuse, gate, plan, scope_plan, systemd
from engine.drivers.linux.runtime.connection import OUTDATED_POLL_S, Connection, SupervisorError
from engine.drivers.linux.runtime.container_groups import ContainerGroups
from engine.drivers.linux.runtime.start_errors import (
    CREATE_PREFIX,
    EXEC_PREFIX,
    START_PREFIX,
    is_exiting,
    last_runtime_error,
    not_running,
    start_error,
)
from engine.drivers.linux.seccomp.compiler import Filter, filter_of
from engine.drivers.linux.supervisor.protocol import messages, wire
from engine.drivers.linux.supervisor.protocol.messages import Notification, Verb
from engine.drivers.linux.supervisor.protocol.plans import CheckpointPlan, LogPlan
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError, ErrorKind

_logger = logging.getLogger(__name__)

Key = tuple[str, int, str]


LOST_EXIT_CODE = 255
STARTING_DEADLINE_S = 10.0
RESTART_INTERVAL_S = 2.0
"""The interval between attempts to start a supervisor again."""
FILTERS_MAX = 64


class LinuxRuntime:
    """Runs containers through the supervisor.

    Args:
        exec_root: The folder with the supervisor's socket, on a tmpfs.
        data_root: The folder with the journal of exits.
        apparmor: None if the host has none.
        log_drivers: The available log drivers.
        read_only: Do not start a supervisor. If there is none, no containers are running.
        listener_fds: See `Connection`.
    """

    def __init__(
        self,
        exec_root: str,
        data_root: str,
        apparmor: AppArmor | None = None,
        *,
        log_drivers: Sequence[LinuxLogDriver] = LOG_DRIVERS,
        read_only: bool = False,
        listener_fds: tuple[int, ...] | None = None,
    ) -> None:
        self._log_drivers = {driver.record.name: driver for driver in log_drivers}
        self._read_only = read_only
        self._has_no_supervisor = False
        self._was_dismissed = False
        """Whether the last supervisor was dismissed, so that the next one has nothing to tell."""
        self._exec_root = exec_root
        self.data_root = data_root
        self._apparmor = apparmor
        self._connection = Connection(exec_root, data_root, listener_fds)
        self._groups_or_none: ContainerGroups | None = None
        self._forgetting = KeyedLocks()
        self._running: dict[Key, int] = {}
        self._exits: dict[Key, Exit] = {}
        self._changed = trio.Event()
        self._ooms: dict[tuple[str, int], OutOfMemory] = {}
        self._attachments: dict[int, trio.Event] = {}
        self._dropped_at: dict[ContainerID, float] = {}
        self._stream_ends: dict[int, StreamEnd] = {}
        self._filters: dict[bytes, Filter] = {}
        self._leaving = False
        self._bulkhead = Bulkhead("connection to the supervisor")

    @property
    def _groups(self) -> ContainerGroups:
        assert self._groups_or_none is not None, "run() has not started"
        return self._groups_or_none

    @property
    def facts(self) -> HostFacts:
        """Facts about the host; available after `run` has started."""
        return self._groups.facts

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connection until cancelled. Counts as started when it is connected."""
        self._groups_or_none = ContainerGroups(self._exec_root + "/groups", discover())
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
            self._stream_ends.clear()
            with self._bulkhead.contain():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._manage_supervisor, first)
                    if first:
                        task_status.started()
                        first = False
                    await self._connection.receive(self._on_notification)
                    nursery.cancel_scope.cancel()
            self._wake_attachments()

    async def _manage_supervisor(self, first: bool) -> None:
        """Synchronize with a newly connected supervisor, and dismiss it when it is spare."""
        was_dismissed, self._was_dismissed = self._was_dismissed, False
        try:
            if not was_dismissed:
                await self._synchronize(first)
            if self._connection.is_outdated and not self._read_only:
                await self._end_when_empty()
                self._was_dismissed = True
            elif not (self._read_only or self.facts.rootless):  # a rootless one keeps the namespaces
                await self._connection.dismiss_when_spare()
                self._was_dismissed = True
        except DriverError:
            self._connection.hang_up()

    async def _end_when_empty(self) -> None:
        """End an outdated supervisor as soon as it holds nothing. `run` then starts another."""
        while True:
            if self._running:
                await self._changed.wait()
            elif await self._connection.end_if_spare():
                return
            else:
                await trio.sleep(OUTDATED_POLL_S)

    async def _synchronize(self, first: bool) -> None:
        """Take over the exits that happened while there was no connection, and report processes that were lost.

        Also removes the cgroups that an earlier supervisor has left. At the engine's start, `list` reports those as
        orphans instead.
        """
        listing = await self._connection.request(messages.LIST, {})
        live = {
            (process["container_id"], process["run"], process["exec_id"]): process["pid"]
            for process in listing["running"]
        }
        for exit_ in _exits_of(listing):
            self._add_exit(exit_)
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
        for process in listing["running"]:
            if process["ooms"]:
                self._add_oom(
                    OutOfMemory(container_id=process["container_id"], run=process["run"], count=process["ooms"])
                )
        self._groups.learn(
            {process["container_id"]: process["group"] for process in listing["running"] if process["group"]}
        )
        if not first:
            await self._forget_groups({container_id for container_id, _, _ in (*live, *self._exits)})

    async def _forget_groups(self, needed: set[str]) -> None:
        """Let the supervisor remove all cgroups except those of these containers.

        A start in progress claims its cgroup again.
        """
        for container_id, path in (await self._groups.claimed()).items():
            if container_id not in needed:
                group = cgroup_plan.group_plan(self.facts, path, {})
                with contextlib.suppress(DriverError):  # the supervisor was lost again; the next one gets the request
                    request = messages.ForgetRequest(container_id=container_id, run=0, exec_id="", group=group)
                    await self._request(messages.FORGET, request)

    def _on_notification(self, notification: Notification) -> None:
        if notification[0] == "exit":
            self._add_exit(Exit(**notification[1], usage=_usage(notification[2])))
        elif notification[0] == "oom":
            self._add_oom(OutOfMemory(**notification[1]))
        elif notification[0] == "output_dropped":
            self._dropped_at[ContainerID(notification[1])] = trio.current_time()
        else:
            _, attachment_id, reason, run = notification
            self._stream_ends[attachment_id] = StreamEnd(reason=reason, run=run)
            self._attachments.setdefault(attachment_id, trio.Event()).set()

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
        if self._forgetting.is_held(launch.container_id):
            # All runs have a scope of the same name, so the stop of the previous one must not come after this start.
            async with self._forgetting.hold(launch.container_id):
                pass
        plan.check_user(launch.spec["process"], self.facts)
        if self._apparmor is not None and launch.spec["process"].get("apparmorProfile") == APPARMOR_DEFAULT:
            await self._apparmor.ensure_default()
        if launch.runtime == "native" and launch.spec.get("hooks"):
            launch = msgspec.structs.replace(launch, runtime=plan.runtime_for_hooks(launch.spec))
        try:
            if prerequisite is not None:
                if gate.may_wait(launch):
                    return await gate.start_behind(prerequisite, lambda fd: self._start(launch, fd))
                await prerequisite()
            return await self._start(launch)
        except DriverError as error:
            # No exit will follow, and so no `forget`. Only if the supervisor was lost, the process may have run.
            if not error.retriable and all(key[0] != launch.container_id for key in (*self._running, *self._exits)):
                self._groups.forget(launch.container_id)
            raise

    async def _start(self, launch: Launch, gate_fd: int = -1) -> int:
        is_native = launch.runtime == "native"
        try:
            async with self._start_deadline(launch):
                pid = await (self._start_native(launch, gate_fd) if is_native else self._start_external(launch))
        except SupervisorError as failure:
            await self._groups.leave_scope(launch.container_id)
            prefix = START_PREFIX + "error during container init: " if is_native else CREATE_PREFIX
            error = start_error("start", prefix, failure)
            # The owner of a shared namespace can crash at any step of the start, and may be restarted.
            error.retriable |= any(map(is_exiting, launch.namespace_owners))
            raise error from failure
        key = (launch.container_id, launch.run, "")
        if key not in self._exits:
            self._running[key] = pid
        return pid

    @contextlib.asynccontextmanager
    async def _start_deadline(self, launch: Launch) -> AsyncIterator[None]:
        """Limit a start that mounts a path of a running container, as `--ipc container:` does with /dev/shm."""
        if not plan.sources_in_containers(launch):
            yield
            return
        try:
            with container_deadline("start"):
                yield
        except DriverError as error:
            if error.errno == errno.ETIMEDOUT:  # Otherwise the program could still run after this error.
                await self.signal(launch.container_id, SIGKILL)
            raise

    async def _start_native(self, launch: Launch, gate_fd: int) -> int:
        spec_filter = (launch.spec.get("linux") or {}).get("seccomp")
        compiled = self._compile(spec_filter) if spec_filter else Filter()
        self._groups.refresh_facts((launch.spec.get("linux") or {}).get("resources") or {})
        start_plan = plan.container_plan(launch, self.facts, compiled, self._log_drivers)
        self._learn_cgroup(launch)
        async with self._log_connection(start_plan["stdio"]["log"]) as log_fd:
            # Last, because only the supervisor's reply releases the scope.
            start_plan["placeholder"] = await self._create_scope(launch)
            request = messages.StartRequest(plan=start_plan, has_gate=gate_fd >= 0, has_sources=launch.sources_fd >= 0)
            fds = _valid_fds(gate_fd, launch.sources_fd, launch.netns_fd, log_fd)
            return await self._connection.request(messages.START, request, fds)

    async def _start_external(self, launch: Launch) -> int:
        # runc refuses a link in the path of a root, and /var/run is one.
        exec_root = os.path.realpath(self._exec_root)  # noqa: ASYNC240 - on a tmpfs
        scope = scope_plan.scope_of((launch.spec.get("linux") or {}).get("cgroupsPath") or "")
        if scope and (units := systemd.units_to_outlast(scope)):  # runc and crun pass such an annotation on to it
            annotations = {"org.systemd.property.Before": repr(units), **launch.spec.get("annotations", {})}
            launch = replace(launch, spec={**launch.spec, "annotations": annotations})
        start_plan = plan.external_runtime_plan(launch, self.facts, exec_root, self._log_drivers)
        self._learn_cgroup(launch)
        async with self._log_connection(start_plan["stdio"]["log"]) as log_fd:
            fds = _valid_fds(launch.netns_fd, log_fd)
            return await self._connection.request(messages.START_EXTERNAL, start_plan, fds)

    def _learn_cgroup(self, launch: Launch) -> None:
        path = (launch.spec.get("linux") or {}).get("cgroupsPath") or f"/docker/{launch.container_id}"
        self._groups.learn({launch.container_id: plan.cgroup_path(path)})

    @contextlib.asynccontextmanager
    async def _log_connection(self, log: LogPlan) -> AsyncIterator[int]:
        """Complete a log's plan, and yield the connection to its server, or -1."""
        if log["driver"] == "shipped":
            log["server"]["folder"] = self._exec_root
        try:
            fd = await connect_to_log(log)
        except LogServerError as error:
            raise plan.no_log(str(error)) from error
        log["handed"] = fd >= 0
        try:
            yield fd
        finally:
            if fd >= 0:
                os.close(fd)

    async def _create_scope(self, launch: Launch) -> int:
        """Create the container's scope, if systemd manages cgroups.

        Returns:
            The pid of the placeholder that keeps the scope until the start; 0 if the supervisor creates the cgroup.
        """
        linux = launch.spec.get("linux") or {}
        scope = scope_plan.scope_of(linux.get("cgroupsPath") or "")
        if scope is None:
            return 0
        resources = scope_plan.rounded(linux.get("resources") or {})
        rules = cgroup_plan.device_rules(resources.get("devices") or ())
        devices = scope_plan.device_properties(rules, scope_plan.device_names(_read("/proc/devices")))
        properties = scope_plan.properties(resources, self.facts.block_weight) + (
            devices if self.facts.controls_devices else []
        )
        pid = await self._request(messages.FORK_PLACEHOLDER, {})
        try:
            description = f"container {launch.container_id}"
            await systemd.start_scope(scope, pid, properties, description=description)
        except BaseException as error:
            with trio.CancelScope(shield=True):
                await self._request(messages.KILL_PLACEHOLDER, pid)
            if isinstance(error, DriverError):
                await self._groups.leave_scope_if_empty(launch.container_id)  # It would block every later start too.
                message = START_PREFIX + f"unable to apply cgroup configuration: {error.message}"
                # Only an invalid limit is the container's own failure. After any other, a restart policy tries again.
                is_invalid = isinstance(error, systemd.SystemdError) and error.name.endswith(".InvalidArgs")
                raise DriverError("start", message, errno=error.errno, exit_code=128 if is_invalid else 0) from error
            raise
        return pid

    async def execute(self, launch: ExecLaunch) -> int:
        plan.check_user(launch.process, self.facts)
        prepared = plan.exec_plan(launch, self.facts)
        try:
            with container_deadline("execute"):
                pid = await self._connection.request(messages.EXECUTE, prepared)
        except SupervisorError as failure:
            if launch.container_pid and is_exiting(launch.container_pid):
                raise not_running("execute", launch.container_id) from failure
            raise start_error("execute", EXEC_PREFIX, failure) from failure
        except DriverError as error:
            if error.errno == errno.ETIMEDOUT:  # Otherwise the program could still run after this error.
                await self.signal(launch.container_id, SIGKILL, exec_id=launch.exec_id)
            raise
        runs = [run for container_id, run, exec_id in self._running if container_id == launch.container_id]
        key = (launch.container_id, max(runs, default=0), launch.exec_id)
        if key not in self._exits:
            self._running[key] = pid
        return pid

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
        request = messages.SignalRequest(container_id=container_id, exec_id=exec_id, number=int(signal_number))
        was_running = await self._request(messages.SIGNAL, request)
        if was_running and signal_number == SIGKILL and not exec_id and self.pid_of(container_id):
            await self.clear(container_id)  # It may have frozen some of its processes, for which the first would wait.

    async def clear(self, container_id: str) -> None:
        await self._groups.clear_delegated(container_id)

    async def abort_fuse_connections(self, uids: IdRange) -> None:
        await trio.to_thread.run_sync(fuse.abort_connections, uids)

    async def kill_exec(self, container_id: str, exec_id: str, pid: int) -> None:
        # The supervisor knows whether the pid is still the exec's, and a stopped process keeps it.
        request = messages.SignalRequest(container_id=container_id, exec_id=exec_id, number=int(SIGSTOP))
        if await self._request(messages.SIGNAL, request):
            freezer = self.facts.mountpoint("freezer")
            await descendants.kill(pid, freezer and freezer + self.cgroup_of(container_id))

    async def _request[Arguments, Reply](
        self,
        verb: Verb[Arguments, Reply],
        arguments: Arguments,
        fds: tuple[int, ...] = (),
        *,
        sent: Callable[[], object] = lambda: None,
        is_patient: bool = False,
    ) -> Reply:
        try:
            return await self._connection.request(verb, arguments, fds, sent=sent, is_patient=is_patient)
        except SupervisorError as failure:
            kind = ErrorKind.NOT_FOUND if failure.errno == errno.ESRCH else ErrorKind.SYSTEM
            raise DriverError(verb.name, failure.message, errno=failure.errno, kind=kind) from failure

    def cgroup_of(self, container_id: str) -> str:
        """Return the path of a container's cgroup below every root."""
        return self._groups.path(container_id)

    async def confirm(self, container_id: str, pid: int) -> None:
        """Check that a pid still belongs to a container.

        If so, what was opened below `/proc/PID` before this call is the container's.

        Raises:
            DriverError: The container's process has ended.
        """
        await self._request(messages.CONFIRM, messages.ConfirmRequest(container_id=container_id, pid=pid))

    async def is_responsive(self, timeout_s: float) -> bool:
        if self._connection.dismissed or self._read_only:
            return True
        with trio.move_on_after(timeout_s):
            while True:
                with contextlib.suppress(DriverError):
                    await self._connection.request(messages.HELLO, {})
                    return True
                await trio.sleep(timeout_s / 4)  # It has ended, and the next one may still be in time.
        return False

    def is_outdated(self) -> bool:
        return self._connection.is_outdated

    def dropped_output(self, within_s: float) -> list[ContainerID]:
        oldest = trio.current_time() - within_s
        self._dropped_at = {container_id: at for container_id, at in self._dropped_at.items() if at >= oldest}
        return list(self._dropped_at)

    def pid_of(self, container_id: str) -> int:
        """Return the pid of a container's first process; 0 if it does not run."""
        return next((pid for key, pid in self._running.items() if key[0] == container_id and not key[2]), 0)

    async def checkpoint(self, container_id: str, run: int, draft: str, path: str, *, exits: bool) -> None:
        """Save a container's processes in the folder `draft`, which becomes `path`. See `Checkpoints.save`."""
        request = CheckpointPlan(container_id=container_id, run=run, draft=draft, path=path, exits=exits)
        if (log := await self._request(messages.CHECKPOINT, request)) is not None:
            raise DriverError("checkpoint", last_runtime_error(log))

    async def freeze(self, container_id: str) -> None:
        await self._groups.set_frozen(container_id, frozen=True)

    async def thaw(self, container_id: str) -> None:
        await self._groups.set_frozen(container_id, frozen=False)

    async def update(self, container_id: str, resources: Mapping[str, Any]) -> None:
        await self._groups.update(container_id, resources)

    async def list(self) -> Inventory:
        has_no_supervisor = self._has_no_supervisor or self._connection.dismissed
        listing = (
            messages.ListReply(running=[], exits=[], starting=0, usages={})
            if has_no_supervisor
            else await self._settled_list()
        )
        running = tuple(
            Running(
                container_id=record["container_id"],
                run=record["run"],
                exec_id=record["exec_id"],
                pid=record["pid"],
                paused=not record["exec_id"] and self._groups.is_frozen(record["container_id"]),
            )
            for record in listing["running"]
        )
        with_process_or_exit = {process.container_id for process in running} | {
            record["container_id"] for record in listing["exits"]
        }
        claims = await self._groups.claimed()
        return Inventory(
            running=running,
            exits=_exits_of(listing),
            orphans=tuple(sorted(set(claims) - with_process_or_exit)),
        )

    async def _settled_list(self) -> messages.ListReply:
        """Return the supervisor's list when no start is in progress.

        An earlier engine may have begun a start, whose container is neither running nor ended for some milliseconds.
        Starting it again would create a second sandbox.
        """
        deadline = trio.current_time() + STARTING_DEADLINE_S
        while True:
            listing = await self._request(messages.LIST, {})
            if not listing["starting"] or trio.current_time() > deadline:
                return listing
            await trio.sleep(0.005)

    async def forget(self, container_id: str, run: int, *, exec_id: str = "") -> None:
        self._exits.pop((container_id, run, exec_id), None)
        if not exec_id:
            self._ooms.pop((container_id, run), None)
        group = None if exec_id else cgroup_plan.group_plan(self.facts, self.cgroup_of(container_id), {})
        request = messages.ForgetRequest(container_id=container_id, run=run, exec_id=exec_id, group=group)
        if exec_id:
            await self._request(messages.FORGET, request)
            return
        async with self._forgetting.hold(container_id):
            await self._request(messages.FORGET, request)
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
        """Kill all containers and end the supervisor. For `ishmaeld teardown` and `ishmaeld finish-upgrade`."""
        await self._request(messages.SHUTDOWN, {}, sent=self._connection.stay_down)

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
        pauses: bool = False,
        registered: Callable[[], object] | None = None,
    ) -> StreamEnd:
        if pauses and wire.PAUSING_ATTACHMENTS not in self._connection.extensions:
            return StreamEnd(reason="gone")
        request = messages.AttachRequest(
            container_id=container_id,
            exec_id=exec_id,
            run=run,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            multiplexed=multiplexed,
            detach_keys=detach_keys,
            early_input=early_input,
            pauses=pauses,
        )
        # Without `registered`, no start waits for this request. If it gave up, a run would lose its output unnoticed.
        sent = registered or (lambda: None)
        is_patient = registered is None and not run
        attachment_id = await self._request(messages.ATTACH, request, (client_fd,), sent=sent, is_patient=is_patient)
        ended = self._attachments.setdefault(attachment_id, trio.Event())
        try:
            await ended.wait()
        except trio.Cancelled:
            if self._leaving:
                raise
            with trio.move_on_after(1) as scope:
                scope.shield = True
                with contextlib.suppress(DriverError):
                    await self._request(messages.CANCEL_ATTACHMENT, attachment_id)
            raise
        finally:
            self._attachments.pop(attachment_id, None)
            end = self._stream_ends.pop(attachment_id, StreamEnd(reason="lost"))
        return end

    async def resize(self, container_id: str, height: int, width: int, *, exec_id: str = "") -> None:
        request = messages.ResizeRequest(container_id=container_id, exec_id=exec_id, height=height, width=width)
        await self._request(messages.RESIZE, request)

    async def drained(self, container_id: str, run: int, *, exec_id: str = "") -> None:
        await self._request(messages.WAIT_DRAINED, messages.RunRef(container_id=container_id, run=run, exec_id=exec_id))


def _exits_of(listing: messages.ListReply) -> tuple[Exit, ...]:
    usages = listing["usages"]
    return tuple(
        Exit(**record, usage=_usage(usages.get((record["container_id"], record["exec_id"], record["run"]))))
        for record in listing["exits"]
    )


def _usage(counters: Mapping[str, int] | None) -> Usage | None:
    """Convert the supervisor's counters. Those that only a newer version knows are ignored."""
    return msgspec.convert(counters, Usage) if counters else None


def _valid_fds(*fds: int) -> tuple[int, ...]:
    return tuple(fd for fd in fds if fd >= 0)


def _read(path: str) -> str:
    with open(path) as file:
        return file.read()
