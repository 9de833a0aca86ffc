"""Runs the process of a build step with the runtime, the networks and the limits of containers.

Such a process has no container. This module writes its files in /etc, reads its output, and removes it after its exit.
"""

import contextlib
import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec
import trio

from engine.aggregates.builder.build import ReportStepEgress
from engine.aggregates.decider import Cause
from engine.aggregates.values.container import etc_files
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.ids import ContainerID, scratch_id
from engine.aggregates.values.network.drivers import HOST
from engine.aggregates.values.network.egress import egress_policy, increases
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import DEFAULT_NETWORK
from engine.builder.drivers import StepDrivers
from engine.builder.solver.step_networks import StepNetworks
from engine.builder.tasks import BuildTasks
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.runtime import ExecLaunch, Exit, Launch, LogSpec, RootFilesystem, Stdio
from engine.eventlog.store import StateStore
from engine.formats.oci import spec as oci
from engine.lib.errors import DriverError
from engine.lib.rpc.http2 import ByteStream
from engine.planning.host_profile import HostProfile
from engine.reactors.container.oci_process import ProcessInput, ProcessSpecs
from engine.reactors.container.output.attached import run_attached

DRAIN_S, KILL_TIMEOUT_S = 2.0, 10.0
CONSOLE_DRAIN_S = 30.0
"""How long a client may take to read the last output of an interactive process."""
HOSTNAME = "buildkitsandbox"
DEFAULT_VARIABLES = ("PATH=", "HOME=", "TERM=")
"""The default variables of a step; it has TERM only with a terminal. A container also has HOSTNAME."""
_FRAME_HEAD_BYTES, _READ_BYTES = 8, 1 << 16
_STDOUT, _STDERR = 1, 2

OnOutput = Callable[[int, bytes], None]
"""Receives output: 1 for stdout, 2 for stderr, and the bytes."""


class RunningProcess(msgspec.Struct, frozen=True, kw_only=True):
    """A process that has started. `exec_id` is "" for the first one of its `launch`."""

    launch: Launch
    pid: int
    exec_id: str = ""


class Console(Protocol):
    """The client's side of an interactive process."""

    is_terminal: bool

    def on_start(self, process: RunningProcess) -> None: ...

    async def relay(self, pipes: Pipes) -> None:
        """Pass input and output on, until the output ends."""
        ...


class StepProcess(msgspec.Struct, frozen=True, kw_only=True):
    """The process of a step, or of a frontend's image.

    Attributes:
        step_id: The id of the snapshot that it writes.
        env: The complete environment, with secrets.
        network: `host`, `none`, `container:ID` or a network's name.
        mounts: Entries of an OCI spec, in the order of creation.
        host: Limits and other settings.
        converse: Gets its stdin and stdout; only stderr is its output then.
        console: Gets all of its streams.
    """

    build_id: str
    step_id: str
    args: tuple[str, ...]
    env: tuple[str, ...]
    directory: str
    user: str
    hostname: str
    network: str
    rootfs: RootFilesystem
    mounts: tuple[Mapping[str, Any], ...] = ()
    is_classic: bool = False
    """Whether /etc/hostname is generated too, and the generated files are writable. What is written is lost."""
    sources_fd: int = -1
    """See `Launch.sources_fd`."""
    extra_hosts: tuple[str, ...] = ()
    host: HostConfig = HostConfig()
    converse: Callable[[ByteStream], Awaitable[None]] | None = None
    console: Console | None = None


def generated_files(*, is_classic: bool) -> tuple[str, ...]:
    """Return the paths at which the engine mounts files of its own."""
    return ("/etc/resolv.conf", "/etc/hostname", "/etc/hosts") if is_classic else ("/etc/resolv.conf", "/etc/hosts")


class StepProcesses:
    """Runs the processes of steps.

    `ended` must be called with the exits of processes that belong to no container.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: StepDrivers,
        config: DaemonConfig,
        host_profile: HostProfile,
        networks: StepNetworks,
        tasks: BuildTasks,
        specs: ProcessSpecs,
    ) -> None:
        self.networks = networks
        self._store = store
        self.tasks = tasks
        self._specs = specs
        self._drivers = drivers
        self._config = config
        self._host_profile = host_profile
        self._exits: dict[str, Exit] = {}
        self._waiting: dict[str, trio.Event] = {}
        self._waiting_execs: dict[str, trio.Event] = {}

    @property
    def running(self) -> tuple[str, ...]:
        """The ids of steps whose processes run or are about to run."""
        return tuple(self._waiting)

    def ended(self, exited: Exit) -> bool:
        """Take note of an exit, and return whether it was a step's process."""
        event = self._waiting_execs.get(exited.exec_id) if exited.exec_id else self._waiting.get(exited.container_id)
        if event is None:
            return False
        self._exits[exited.exec_id or exited.container_id] = exited
        event.set()
        return True

    async def run(self, process: StepProcess, on_output: OnOutput) -> Exit:
        """Run a process until it has exited and all of its output was passed on.

        If this is cancelled, the process is killed and removed. Raises Rejected or DriverError if it did not start.
        """
        if egress := self._config.builder.egress:
            options = (*(process.host.security_opt or ()), f"egress={egress}")
            process = msgspec.structs.replace(process, host=msgspec.structs.replace(process.host, security_opt=options))
        self._waiting[process.step_id] = trio.Event()
        try:
            remapped = oci.is_remapped(process.host, self._host_profile.traits)
            namespace_owners = self._namespace_owners(process.network)
            sandbox = self.networks.sandbox(
                ContainerID(process.step_id), process.network, process.hostname, process.host, remapped=remapped
            )
            async with sandbox as (netns_fd, path, endpoints):
                spec = await self._spec(process, endpoints, path)
                stdio = _stdio(process.console, has_input=process.converse is not None)
                launch = Launch(
                    container_id=process.step_id,
                    run=1,
                    spec=spec,
                    rootfs=process.rootfs,
                    stdio=stdio,
                    log=LogSpec(driver="none"),
                    netns_fd=netns_fd,
                    namespace_owners=namespace_owners,
                    sources_fd=process.sources_fd,
                )
                exited = await run_attached(
                    self._drivers.streams,
                    launch.container_id,
                    partial(self._run_to_exit, launch, process.console),
                    partial(self._read_output, process, on_output),
                    stdin=stdio.open_stdin,
                    multiplexed=True,
                    drain_s=CONSOLE_DRAIN_S if process.console else DRAIN_S,
                )
                await self._report_egress(process, on_output)
                return exited
        finally:
            del self._waiting[process.step_id]
            self._exits.pop(process.step_id, None)
            with trio.CancelScope(shield=True):
                discard = partial(self._drivers.folders.discard, scratch_id(process.step_id))
                await self.tasks.run_or_retry(f"folder {process.step_id}", discard)

    async def run_alone(self, process: StepProcess, on_output: OnOutput, cause: Cause) -> Exit:
        """Like `run`, for a process that is no step: its address is allocated and released here."""
        execute = self._store.log.execute
        releases = self.networks.releases(process.step_id, process.network)
        try:
            await execute(*self.networks.needs(process.step_id, process.network), cause=cause)
            return await self.run(process, on_output)
        finally:
            with trio.CancelScope(shield=True):
                await self.tasks.run_or_retry(f"address {process.step_id}", partial(execute, *releases, cause=cause))

    async def run_beside(self, first: RunningProcess, process: ContainerConfig, console: Console) -> Exit:
        """Run another interactive process in the namespaces of one that runs, and with its privileges.

        Of `process`, only the command, the variables, the directory and the user count. If this is cancelled, the
        process is killed. Raises DriverError if it did not start.
        """
        runtime = self._drivers.runtime
        step_id = first.launch.container_id
        identity = await self._specs.identity_in(step_id, first.pid, first.launch.rootfs, process.user)
        defaults = oci.environment((), "", identity.home, tty=console.is_terminal)
        spec = {
            **first.launch.spec["process"],
            "args": list(process.cmd or ()),
            "cwd": process.working_dir or "/",
            "env": _environment(process.env or (), defaults),
            "user": oci.user(identity, None),
            "terminal": console.is_terminal,
        }
        exec_id = self._store.entropy.hex_id()
        launch = ExecLaunch(
            exec_id=exec_id, container_id=step_id, container_pid=first.pid, process=spec, stdio=_stdio(console)
        )
        ended = self._waiting_execs[exec_id] = trio.Event()

        async def run_to_exit() -> Exit:
            console.on_start(msgspec.structs.replace(first, pid=await runtime.execute(launch), exec_id=exec_id))
            await ended.wait()
            return self._exits[exec_id]

        async def read(sock: trio.socket.SocketType) -> None:
            await console.relay(Pipes(trio.SocketStream(sock), lambda _stream, _data: None))

        try:
            streams = self._drivers.streams
            return await run_attached(
                streams, step_id, run_to_exit, read, exec_id=exec_id, stdin=True, multiplexed=True, drain_s=DRAIN_S
            )
        finally:
            del self._waiting_execs[exec_id]  # An exit that comes later is forgotten like that of any unknown exec.
            with trio.CancelScope(shield=True), contextlib.suppress(DriverError):
                if self._exits.pop(exec_id, None) is None:
                    await runtime.signal(step_id, SIGKILL, exec_id=exec_id)
                await runtime.forget(step_id, first.launch.run, exec_id=exec_id)

    async def signal(self, process: RunningProcess, number: int) -> None:
        await self._drivers.runtime.signal(process.launch.container_id, number, exec_id=process.exec_id)

    async def resize(self, process: RunningProcess, rows: int, columns: int) -> None:
        await self._drivers.streams.resize(process.launch.container_id, rows, columns, exec_id=process.exec_id)

    async def cdi_devices(self) -> dict[str, dict[str, object]]:
        """Return the host's CDI devices by name, each with its annotations."""
        return await self._specs.cdi_devices()

    def host_gateway(self) -> tuple[str, ...]:
        """Return the addresses for which `host-gateway` stands."""
        bridge = self._store.views.networks.named(DEFAULT_NETWORK)
        pools = bridge.settings.pools[:1] if bridge is not None else ()
        return self._config.host_gateway_ips or tuple(pool.gateway for pool in pools)

    async def _report_egress(self, process: StepProcess, on_output: OnOutput) -> None:
        """Add what the egress list has refused or recorded to the step's output and to the log."""
        policy = egress_policy(process.host)
        if policy is None:
            return
        if attempts := increases((), await self._drivers.egress.attempts(ContainerID(process.step_id), policy)):
            on_output(_STDERR, "".join(f"egress: {attempt.sentence}\n" for attempt in attempts).encode())
            now = self._store.clock.now_ns()
            report = ReportStepEgress(build_id=process.build_id, at=now, part=process.step_id, attempts=attempts)
            await self._store.report("build", f"step:{process.step_id}", report)

    async def _read_output(self, process: StepProcess, on_output: OnOutput, sock: trio.socket.SocketType) -> None:
        pipes = Pipes(trio.SocketStream(sock), on_output)
        if process.console is not None:
            await process.console.relay(pipes)
        if process.converse is not None:
            await process.converse(pipes)
            with trio.move_on_after(DRAIN_S):
                await self._waiting[process.step_id].wait()
            if process.step_id not in self._exits:  # it has broken the protocol, and would wait for ever
                with contextlib.suppress(DriverError):
                    await self._drivers.runtime.signal(process.step_id, SIGKILL)
        while data := await pipes.receive_some(_READ_BYTES):
            on_output(_STDOUT, data)

    # -- around the process --------------------------------------------------------------------------------------------

    def _namespace_owners(self, network_mode: str) -> dict[int, str]:
        if not network_mode.startswith("container:"):
            return {}
        owner = self._store.views.containers.find(network_mode.removeprefix("container:"))
        return {owner.pid: owner.container_id}

    async def _spec(self, process: StepProcess, endpoints: tuple[Endpoint, ...], netns_path: str) -> dict[str, Any]:
        folder = await self._drivers.folders.write(scratch_id(process.step_id), self._etc_files(process, endpoints))
        cgroupns = self._config.default_cgroupns_mode or ("private" if self._host_profile.traits.cgroup_v2 else "host")
        process_input = ProcessInput(
            owner_id=process.step_id,
            config=ContainerConfig(
                cmd=process.args,
                working_dir=process.directory,
                hostname=process.hostname or HOSTNAME,
                user=process.user,
                tty=process.console is not None and process.console.is_terminal,
            ),
            env=process.env,
            host=msgspec.structs.replace(process.host, cgroupns_mode=cgroupns),
            rootfs=process.rootfs,
            files={path: folder + path.removeprefix("/etc") for path in generated_files(is_classic=process.is_classic)},
            shared=oci.Shared(network=netns_path, host_network=process.network == HOST.name),
        )
        process_input = await self._specs.with_requested_devices(process_input)
        spec = await self._specs.of_process(process_input)
        spec["process"]["env"] = _environment(process.env, spec["process"]["env"], process_input.edits.env)
        for mount in spec["mounts"]:
            if mount["destination"] in process_input.files and not process.is_classic:
                mount["options"] = [*mount["options"], "ro"]
        spec["mounts"] += process.mounts
        return spec

    def _etc_files(self, process: StepProcess, endpoints: tuple[Endpoint, ...]) -> dict[str, str]:
        is_served = self.networks.has_resolver(endpoints, process.host)
        conf = etc_files.override(
            self._host_profile.resolv_conf(reaches_loopback=is_served or process.network == HOST.name),
            dns=self._config.dns,
            search=self._config.dns_search,
            options=self._config.dns_opts,
        )
        if process.network == HOST.name:
            rendered = etc_files.for_host(conf)
        elif is_served:
            rendered = etc_files.for_embedded_resolver(conf)
        else:
            rendered = etc_files.for_default_bridge(conf, ipv6=any(endpoint.ipv6_address for endpoint in endpoints))
        hostname = process.hostname or HOSTNAME
        addresses = [endpoint.ipv4_address for endpoint in endpoints if endpoint.ipv4_address]
        if not process.is_classic or not addresses:
            addresses = ["127.0.0.1"]  # as in BuildKit's executor/oci/hosts.go
        return {
            "hostname": etc_files.hostname(hostname),
            "hosts": etc_files.hosts(
                hostname=hostname,
                addresses=addresses,
                extra_hosts=process.extra_hosts,
                host_gateway=self.host_gateway(),
            ),
            "resolv.conf": rendered,
        }

    # -- the process itself --------------------------------------------------------------------------------------------

    async def _run_to_exit(self, launch: Launch, console: Console | None) -> Exit:
        runtime = self._drivers.runtime
        step_id = launch.container_id
        has_started = True  # also if it is cancelled now, because the process may run then
        try:
            try:
                pid = await runtime.start(launch)
            except DriverError as error:
                has_started = False
                if error.errno == errno.ENOEXEC:
                    hint = "a program for another platform needs an emulator on the host (qemu-user-static)"
                    raise DriverError("build", f"{error.message}: {hint}") from error
                raise
            if console is not None:
                console.on_start(RunningProcess(launch=launch, pid=pid))
            await self._waiting[step_id].wait()
            with trio.move_on_after(DRAIN_S):
                await self._drivers.streams.drained(step_id, launch.run)
            return self._exits[step_id]
        finally:
            with trio.CancelScope(shield=True):
                if has_started and step_id not in self._exits:
                    with contextlib.suppress(DriverError), trio.move_on_after(KILL_TIMEOUT_S):
                        await runtime.signal(step_id, SIGKILL)
                        await self._waiting[step_id].wait()
                await self.tasks.run_or_retry(f"process {step_id}", partial(runtime.forget, step_id, launch.run))


def _stdio(console: Console | None, *, has_input: bool = False) -> Stdio:
    is_open = has_input or console is not None
    return Stdio(tty=console is not None and console.is_terminal, open_stdin=is_open, stdin_once=is_open)


def _environment(own: Sequence[str], of_container: Sequence[str], of_devices: Sequence[str] = ()) -> list[str]:
    """Return the variables of a step. Those of its devices win, as in a container."""
    device_names = {variable.partition("=")[0] for variable in of_devices}
    variables = [*(variable for variable in own if variable.partition("=")[0] not in device_names), *of_devices]
    names = {variable.partition("=")[0] for variable in variables}
    defaults = (variable for variable in of_container if variable.startswith(DEFAULT_VARIABLES))
    return [*variables, *(variable for variable in defaults if variable.partition("=")[0] not in names)]


class Pipes:
    """Stdin and stdout of a process as a ByteStream, over Docker's multiplexed stream.

    `receive_some` passes stderr to `on_output`.
    """

    def __init__(self, stream: trio.SocketStream, on_output: OnOutput) -> None:
        self._stream = stream
        self._on_output = on_output
        self._buffer = bytearray()

    async def send_all(self, data: bytes) -> None:
        await self._stream.send_all(data)

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def receive_some(self, max_bytes: int) -> bytes:
        while frame := await self.next_frame():
            stream, data = frame
            if stream == _STDOUT and data:
                return data
            self._on_output(stream, data)
        return b""

    async def next_frame(self) -> tuple[int, bytes] | None:
        """Return the next output with its stream, 1 or 2; None at the end."""
        buffer = self._buffer
        while True:
            end = _FRAME_HEAD_BYTES + int.from_bytes(buffer[4:_FRAME_HEAD_BYTES], "big")
            if len(buffer) >= end:
                stream = min(buffer[0], _STDERR)  # 3 is the error of a stream that was cut
                data = bytes(buffer[_FRAME_HEAD_BYTES:end])
                del buffer[:end]
                return stream, data
            with contextlib.suppress(trio.BrokenResourceError):  # the process has ended without reading its input
                if more := await self._stream.receive_some(_READ_BYTES):
                    buffer += more
                    continue
            return None
