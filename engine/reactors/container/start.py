"""Carries out the container starts that the event log requests.

A start prepares storage and volumes, the network namespace, and the files in /etc, and then starts the process. The
runtime may create the process while the networks are being connected, but runs its program only afterwards.

If a step fails, the container is disconnected from its networks. Then the failure is recorded, which releases its
addresses and ports. The root file system and volumes remain for the next start, except that a `--rm` container is
removed. Once the process runs, the cleanup is left to the handling of its exit.
"""

import contextlib
import errno
import logging
import os
import shlex
import socket
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import PORTS
from engine.aggregates.container import commands as c
from engine.aggregates.container.shared_namespaces import Kind, namespace_owners
from engine.aggregates.container.state import ContainerState, with_log_secrets
from engine.aggregates.decider import Command
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.dependencies import SharedNetwork
from engine.aggregates.values.container.etc_files import NameServers
from engine.aggregates.values.container.sysctls import NETWORK_SYSCTL, dotted
from engine.aggregates.values.network.endpoints import Endpoint, PublishedPort
from engine.aggregates.values.volume.resolved_path import ResolvedPath
from engine.config.daemon import BUILT_IN_RUNTIMES, DaemonConfig
from engine.drivers.interfaces.network import Join
from engine.drivers.interfaces.runtime import Launch, LogSpec, Runtime, Stdio
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import retry_until_done
from engine.lib.errors import DriverError, Reason, Rejected, describe_unexpected
from engine.planning import transactions
from engine.planning.container.lost_binds import LostBindError
from engine.planning.container.start_failures import is_transient
from engine.reactors.container import ids
from engine.reactors.container import plan as effects
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.container.oci_process import ProcessSpecs, Sandboxing
from engine.reactors.container.output.log_plugins import LogPlugins
from engine.reactors.container.output.log_spec import log_spec
from engine.reactors.container.start_phases import NETWORK, VOLUME, PhaseTimer
from engine.reactors.network.joins import needs_gateway, started
from engine.reactors.settings import LiveSettings

logger = logging.getLogger("ishmael.lifecycle")
NAME = "lifecycle"
PORT_ATTEMPTS = 5


class _Allocation(NamedTuple):
    """What the transaction of a start's intent has allocated. Endpoints are in the order of the networks."""

    endpoints: tuple[Endpoint, ...]
    published_ports: tuple[PublishedPort, ...]


class _Launched(NamedTuple):
    pid: int
    shared_network: SharedNetwork | None
    name_servers: NameServers | None
    resolved_binds: Mapping[str, ResolvedPath]


class StartHandler:
    """Performs the `Start` effect."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        runtime: Runtime,
        storage: ContainerStorage,
        network: ContainerNetwork,
        processes: ProcessSpecs,
        log_plugins: LogPlugins,
    ) -> None:
        self._store = store
        self._settings = settings
        self._runtime = runtime
        self._storage = storage
        self._network = network
        self._processes = processes
        self._log_plugins = log_plugins
        self._ephemeral = settings.host.ephemeral

    async def start(self, effect: effects.Start, correlation: str) -> None:
        """Execute one start, and report its outcome.

        This never raises: a client waits for the outcome, so even a bug is reported as a failed start.
        """
        state = self._store.container(effect.container_id)
        outcome: tuple[Command, ...]
        timer = PhaseTimer()
        try:
            launched = await self._launch_on_free_ports(state, correlation, timer)
        except (DriverError, Rejected) as error:
            if await self._has_already_run(state, error):
                # The process was started and has ended: the start succeeded, and the exit is reported separately.
                outcome = (self._start_report(state, pid=0),)
            else:
                user = await self._network.port_user(error)
                details = f": {user.program or 'a program'} listens on {user.address}" if user else ""
                failure = replace(
                    self._failure(state, error.message + details),
                    exit_code=getattr(error, "exit_code", 0),
                    port_program=user.program if user else "",
                    transient=is_transient(error),
                    lost_bind=error.source if isinstance(error, LostBindError) else "",
                )
                outcome = (failure, *self._releases(state))
        except Exception as error:
            logger.exception("the start of %s failed unexpectedly", state.container_id)
            outcome = (self._failure(state, describe_unexpected(error)), *self._releases(state))
        else:
            report = replace(
                self._start_report(state, launched.pid),
                name_servers=launched.name_servers,
                resolved_binds=launched.resolved_binds,
            )
            outcome = (replace(report, slow_phases=timer.slow_phases(), shared_network=launched.shared_network),)
        await self._store.report_with_retry(NAME, correlation, *outcome)

    def _start_report(self, state: ContainerState, pid: int) -> c.ReportStarted:
        endpoints, ports = self._allocation(state)
        now = self._store.clock.now_ns()
        return started(self._with_networks(state), endpoints, ports, self._store.views.networks, pid=pid, at=now)

    def _failure(self, state: ContainerState, error: str) -> c.ReportStartFailed:
        now = self._store.clock.now_ns()
        return c.ReportStartFailed(container_id=state.container_id, run=state.run, at=now, error=error, exit_code=0)

    def _releases(self, state: ContainerState) -> tuple[Command, ...]:
        """Return the release of everything that a failed start held."""
        return tuple(transactions.release(self._with_networks(state), self._store.views.networks.lookup))

    async def _has_already_run(self, state: ContainerState, error: DriverError | Rejected) -> bool:
        """Return whether the process of a failed start has run and ended.

        If the supervisor was lost during a start, it may have started the process. If the exit is known, the start was
        successful, and must not be repeated. A process that still lives has no parent and is killed.
        """
        if not (isinstance(error, DriverError) and error.retriable):
            return False
        inventory = await retry_until_done(self._runtime.list, f"the outcome of the start of {state.name} is unknown")
        run = (state.container_id, state.run, "")
        if any((exit_.container_id, exit_.run, exit_.exec_id) == run for exit_ in inventory.exits):
            return True
        with contextlib.suppress(DriverError):
            await self._runtime.forget(state.container_id, state.run)
        return False

    async def _launch_on_free_ports(self, state: ContainerState, correlation: str, timer: PhaseTimer) -> _Launched:
        """Launch the process. If another program has one of the ephemeral ports, others are tried."""
        avoid = self._ephemeral.avoid
        for _ in range(PORT_ATTEMPTS - 1):
            try:
                return await self._launch_or_undo(state, correlation, timer)
            except DriverError as error:
                avoid |= {port.host_port for port in self._allocation(state).published_ports}
                others = transactions.other_ports(
                    self._with_networks(state),
                    replace(self._ephemeral, avoid=avoid),
                    self._store.views.networks.lookup,
                )
                if error.errno != errno.EADDRINUSE or not others:
                    raise
                await self._store.report(NAME, correlation, *others)
        return await self._launch_or_undo(state, correlation, timer)

    async def _launch_or_undo(self, state: ContainerState, correlation: str, timer: PhaseTimer) -> _Launched:
        """Launch, and leave the networks again if that fails."""
        try:
            launched = await self._launch(state, correlation, timer)
        except Exception:
            # This happens before the failure is reported, because the report releases the addresses and ports. An
            # earlier attempt that a crash interrupted may have made more changes than this one.
            await retry_until_done(partial(self._leave_networks, state), f"cannot release the network of {state.name}")
            raise
        except BaseException:
            with trio.CancelScope(shield=True), contextlib.suppress(DriverError):
                await self._leave_networks(state)
            raise
        self._network.names.watch(state.container_id, launched.pid)
        return launched

    async def _launch(self, state: ContainerState, correlation: str, timer: PhaseTimer) -> _Launched:
        """Start the process with everything that it needs."""
        runtime = _runtime_command(self._settings.config, state.runtime)
        await self._storage.wait_for_uploads(state.container_id)
        await ids.prepare_start(
            self._store, self._settings, state, "" if runtime == "native" else state.runtime, correlation
        )
        self._network.egress.check(state.host)
        endpoints, ports = self._allocation(state)
        joins = self._network.plan_joins(state, endpoints, ports)
        self._network.legacy_links.check(state, endpoints)
        rootfs = await self._storage.prepare_rootfs(state)
        mounts = await timer.timed(VOLUME, self._storage.prepare_mounts)(state, correlation)
        owner_pids = self._processes.namespace_owners(state)  # before any of their pids is used
        shared_network = self._store.views.containers.shared_network(state)
        sandboxing = await timer.timed(NETWORK, self._open_netns)(state, joined=bool(joins))
        try:
            has_network_plugin = sandboxing.netns_fd >= 0 and any(map(self._network.has_plugins, endpoints))
            if has_network_plugin:
                await timer.timed(NETWORK, self._attach)(state, sandboxing.netns_fd, correlation)
                endpoints = self._allocation(state).endpoints
                joins = self._joins(state)
            connect = partial(timer.timed(NETWORK, self._connect), state, sandboxing.netns_fd, endpoints, joins)
            # The runtime may prepare the process while the networks are joined. Not with plugins, which may be slow and
            # must not hear of a run twice; nor with shared namespaces, whose owners' pids must be fresh in the spec.
            uses_plugins = has_network_plugin or self._log_plugins.has_plugin(state)
            can_start_early = bool(joins) and not uses_plugins and not namespace_owners(state.host)
            if not can_start_early:
                await connect()
            name_servers = await self._network.names.name_servers(state, endpoints)
            files = await self._network.etc.write(state, endpoints, name_servers)
            spec = await self._processes.of_container(state, rootfs, mounts.points, files, sandboxing)
            launch = Launch(
                container_id=state.container_id,
                run=state.run,
                spec=spec,
                rootfs=rootfs,
                stdio=_stdio(state),
                log=self._log_spec(state),
                runtime=runtime,
                netns_fd=sandboxing.netns_fd,
                namespace_owners=owner_pids,
                prints_exec_error=True,
                checkpoint=state.restored_from
                and Checkpoint(name=state.restored_from).path(self._network.etc.folder(state)),
            )
            async with self._log_plugins.piped(state, launch.log) as log:
                pid = await self._runtime.start(replace(launch, log=log), connect if can_start_early else None)
            return _Launched(pid, shared_network, name_servers, mounts.resolved_binds)
        finally:
            # From here on, only the process holds the namespace.
            if sandboxing.netns_fd >= 0:
                os.close(sandboxing.netns_fd)

    def _log_spec(self, state: ContainerState) -> LogSpec:
        return log_spec(
            with_log_secrets(self._store.unsealed(state), self._store.vault.decrypt),
            env=self._store.env(state),
            folder=self._network.etc.folder(state),
            hostname=socket.gethostname(),
        )

    async def _connect(
        self, state: ContainerState, netns_fd: int, endpoints: tuple[Endpoint, ...], joins: tuple[Join, ...]
    ) -> None:
        if netns_fd >= 0:
            await self._network.connect(state, netns_fd, endpoints, joins)
        await self._network.legacy_links.update_linking_containers(state)

    async def _attach(self, state: ContainerState, netns_fd: int, correlation: str) -> None:
        """Have plugins complete the endpoints that the intent allocated."""
        for endpoint in filter(self._network.has_plugins, self._allocation(state).endpoints):
            await self._network.plugin_networks.attach(state, endpoint, netns_fd, correlation)
        if needs_gateway(self._joins(state)):
            await self._network.plugin_networks.add_gateway(state, correlation)

    async def _leave_networks(self, state: ContainerState) -> None:
        """Undo the joins of a failed start. The namespace itself disappears with its last descriptor."""
        await self._network.disconnect(state.container_id, self._joins(state), sandbox_gone=True)
        await self._network.egress.finish(state)

    def _with_networks(self, state: ContainerState) -> ContainerState:
        """Return the state of the start's intent with the current networks, to which `_attach` may have added one."""
        return replace(state, networks=self._store.container(state.container_id).networks)

    def _joins(self, state: ContainerState) -> tuple[Join, ...]:
        return self._network.plan_joins(self._with_networks(state), *self._allocation(state))

    def _allocation(self, state: ContainerState) -> _Allocation:
        endpoints: list[Endpoint] = []
        for attachment in self._with_networks(state).networks:
            network = self._store.views.networks.lookup(attachment.network_id or attachment.name)
            endpoint = network.endpoints.get(state.container_id) if network is not None else None
            if endpoint is not None:
                endpoints.append(endpoint)
        ports = self._store.log.state(PORTS, "host").held.get(state.container_id, ())
        return _Allocation(tuple(endpoints), ports)

    async def _open_netns(self, state: ContainerState, *, joined: bool) -> Sandboxing:
        """Return the network namespace: a new one, another container's, or the host's."""
        mode = state.host.network_mode
        if mode == "host":
            return Sandboxing(netns_fd=-1, host=True)
        network_owner = self._processes.namespace_owner(state, Kind.NETWORK)
        if network_owner is not None:
            return Sandboxing(netns_fd=-1, path=f"/proc/{network_owner.pid}/ns/net")
        configured = {dotted(name): value for name, value in (state.host.sysctls or {}).items()}
        sysctls = {name: value for name, value in configured.items() if name.startswith(NETWORK_SYSCTL)}
        id_map = self._processes.id_map(state)
        userns_owner = (
            (self._processes.namespace_owner(state, Kind.IPC) or self._processes.namespace_owner(state, Kind.PID))
            if id_map is not None
            else None
        )
        netns_fd = await self._network.sandboxes.create_netns(
            state.container_id,
            sysctls,
            pooled=joined,
            id_map=id_map,
            userns_pid=userns_owner.pid if userns_owner else 0,
        )
        return Sandboxing(netns_fd=netns_fd)


def _runtime_command(config: DaemonConfig, name: str) -> str:
    """Return the path and arguments of an external runtime, quoted for a shell, or "native"."""
    if (runtime := config.runtimes.get(name)) is not None:
        return shlex.join((runtime.path, *runtime.runtime_args))
    if name not in BUILT_IN_RUNTIMES:  # It may have been a sandbox, such as gVisor, so no other takes its place.
        raise Rejected(Reason.INVALID, f"unknown or invalid runtime name: {name}")
    return "native"


def _stdio(state: ContainerState) -> Stdio:
    height, width = state.host.console_size or (0, 0)
    return Stdio(
        tty=state.config.tty,
        open_stdin=state.config.open_stdin,
        stdin_once=state.config.stdin_once,
        height=height,
        width=width,
    )
