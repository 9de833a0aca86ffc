"""The containers that a client starts inside its build, as `buildx debug` does in a step that has failed.

A container is a list of mounts. Its first process creates its namespaces, later ones join them, and all end with the
first. They are confined like steps and need the same entitlements. What they write is discarded with the build.
Source: moby/buildkit frontend/gateway/gateway.go, frontend/gateway/container.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.container.signals import parse_signal
from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.decoding import REQUEST_BYTES_MAX, read_request
from engine.builder.documents.outputs import invalid
from engine.builder.solver.entitlements import check_entitlements
from engine.builder.solver.executor import StepExecutor, StepRequest
from engine.builder.solver.processes import Pipes, RunningProcess, StepProcesses
from engine.drivers.interfaces.build_trees import Tree
from engine.drivers.interfaces.runtime import Exit
from engine.formats.llb.graph import check_exec
from engine.formats.llb.operations import (
    NONE,
    CacheOptions,
    Exec,
    HostAddress,
    Mount,
    MountType,
    Process,
    SecretVariable,
)
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, Reason, Rejected, most_relevant_error
from engine.lib.printable import printable_lines
from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Call
from engine.lib.rpc.messages import decode, encode, to_value, valid_text
from engine.lib.rpc.proto import buildkit_pb2 as pb

CONTAINERS_MAX, PROCESSES_MAX = 16, 64
"""The limits for one build, at the same time."""
UNKNOWN_EXIT_CODE = 255
"""BuildKit's code for a process that did not start."""
_INPUT_MESSAGES_MAX = 32
_TERMINAL_SIZE_MAX = 0xFFFF


class ContainerDependencies(msgspec.Struct, frozen=True, kw_only=True):
    """What runs the processes of containers."""

    executor: StepExecutor
    processes: StepProcesses
    entropy: Entropy


class _Container:
    """The mounts and the network of a container, as an operation without a command, and the trees that it mounts."""

    def __init__(self, operation: Exec, inputs: tuple[Tree, ...]) -> None:
        self.operation = operation
        self.inputs = inputs
        self.consoles: list[_Console] = []
        """Its processes that have not ended."""
        self.first: _Console | None = None


class _Console:
    """Implements `Console` with the messages of `ExecProcess`."""

    def __init__(self, process_id: str, init: pb.ExecInit, send: Callable[[pb.ExecMessage], Awaitable[None]]) -> None:
        self.process_id = process_id
        self.is_terminal = init.tty
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self._fds = frozenset(init.fds)
        self._send = send
        self._input, self._pending_input = trio.open_memory_channel[bytes](_INPUT_MESSAGES_MAX)
        self._running: RunningProcess | None = None
        self._is_settled = trio.Event()
        if 0 not in self._fds:
            self._input.close()

    def on_start(self, process: RunningProcess) -> None:
        self._running = process
        self._is_settled.set()

    def on_end(self) -> None:
        self._running = None
        self._pending_input.close()
        self._is_settled.set()
        self.ended.set()

    async def running(self) -> RunningProcess | None:
        """Wait until the process has started. Return None if it has ended, or never will start."""
        await self._is_settled.wait()
        return self._running

    async def take_input(self, message: pb.ExecData) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):  # The process or its input has ended.
            await self._input.send(message.data)
        if message.eof:
            self._input.close()

    async def relay(self, pipes: Pipes) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pass_input, pipes, name="input of a build's container")
            while frame := await pipes.next_frame():
                await self.write(*frame)
            nursery.cancel_scope.cancel()

    async def write(self, stream: int, data: bytes) -> None:
        if stream in self._fds:
            await self._send(pb.ExecMessage(process_id=self.process_id, file=pb.ExecData(fd=stream, data=data)))

    async def _pass_input(self, pipes: Pipes) -> None:
        with self._pending_input, suppress(trio.BrokenResourceError):  # The process does not read any more.
            async for data in self._pending_input:
                await pipes.send_all(data)
            if not self.is_terminal:  # The end of a terminal's input would also end its output.
                await pipes.send_eof()


class Containers:
    """Serves the calls about containers of one build's client.

    Args:
        tree_of: Returns the files for a reference that the client has got. Raises Rejected or SolveError.
    """

    def __init__(
        self, dependencies: ContainerDependencies, build: Build, tree_of: Callable[[str], Awaitable[Tree]]
    ) -> None:
        self._parts = dependencies
        self._build = build
        self._tree_of = tree_of
        self._containers: dict[str, _Container] = {}
        self._consoles: dict[str, _Console] = {}

    async def create(self, call: Call) -> bytes:
        request = await read_request(call, pb.NewContainerRequest)
        mounts = [to_value(mount, Mount) for mount in request.mounts]
        hosts = tuple(to_value(host, HostAddress) for host in request.extra_hosts)
        references = list(dict.fromkeys(mount.result_id for mount in mounts if mount.result_id))
        operation = Exec(
            process=Process(args=("",), hostname=request.hostname, extra_hosts=hosts),
            mounts=tuple(_mount_of(mount, references) for mount in mounts),
            network=request.network,
        )
        self._check(operation)
        inputs = tuple([await self._tree_of(reference) for reference in references])
        if request.id in self._containers:
            raise Rejected(Reason.CONFLICT, f"container {request.id} already exists")
        if len(self._containers) >= CONTAINERS_MAX:
            raise invalid(f"a build can have at most {CONTAINERS_MAX} containers at once")
        self._containers[request.id] = _Container(operation, inputs)
        return b""

    async def release(self, call: Call) -> bytes:
        container_id = (await read_request(call, pb.ReleaseContainerRequest)).id
        consoles = list(self._container(container_id).consoles)
        del self._containers[container_id]
        for console in consoles:
            console.scope.cancel()
        for console in consoles:
            await console.ended.wait()
        return b""

    async def serve_processes(self, call: Call) -> None:
        """Serve `ExecProcess`. Its processes are killed when the call ends."""
        call.messages.bytes_max = REQUEST_BYTES_MAX
        call.begin()
        sending = trio.StrictFIFOLock()

        async def send(message: pb.ExecMessage) -> None:
            async with sending:
                await call.send(encode(message))

        try:
            async with trio.open_nursery() as nursery:
                async for body in call.messages:
                    message = _decoded(body)
                    if message.HasField("init"):
                        self._begin(message.process_id, message.init, send, nursery)
                    elif console := self._consoles.get(message.process_id):
                        await self._control(console, message)
                nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            failure = most_relevant_error(group)
            if isinstance(failure, trio.Cancelled):
                raise
            raise failure from None

    def _begin(
        self,
        process_id: str,
        init: pb.ExecInit,
        send: Callable[[pb.ExecMessage], Awaitable[None]],
        nursery: trio.Nursery,
    ) -> None:
        if process_id in self._consoles:
            raise invalid(f"process {process_id} already exists")
        if len(self._consoles) >= PROCESSES_MAX:
            raise invalid(f"a build can have at most {PROCESSES_MAX} interactive processes at once")
        container = self._container(init.container_id)
        console = self._consoles[process_id] = _Console(process_id, init, send)
        container.first = container.first or console
        container.consoles.append(console)

        async def run() -> None:
            outcome = _exit_message(UNKNOWN_EXIT_CODE, "the container was released")
            try:
                await send(pb.ExecMessage(process_id=process_id, started=pb.ExecMark()))
                with console.scope:
                    code = (await self._run(container, init, console)).exit_code
                    outcome = _exit_message(code, f"exit code: {code}")
            except (Rejected, DriverError) as error:
                outcome = _exit_message(UNKNOWN_EXIT_CODE, error.message)
            finally:
                del self._consoles[process_id]
                container.consoles.remove(console)
                console.on_end()
            await send(pb.ExecMessage(process_id=process_id, exit=outcome))
            await send(pb.ExecMessage(process_id=process_id, done=pb.ExecMark()))

        nursery.start_soon(run, name="process of a build's container")

    async def _run(self, container: _Container, init: pb.ExecInit, console: _Console) -> Exit:
        build = self._build
        command = to_value(init.process, Process)
        assert container.operation.process is not None
        assert container.first is not None
        process = replace(
            container.operation.process, args=command.args, env=command.env, cwd=command.cwd or "/", user=command.user
        )
        secret_env = tuple(to_value(variable, SecretVariable) for variable in init.secret_env)
        operation = replace(container.operation, process=process, security=init.security, secret_env=secret_env)
        self._check(operation)
        request = StepRequest(
            build=build,
            vertex=Digest(""),
            inputs=container.inputs,
            new_snapshot=lambda: build.temporary_snapshot(self._parts.entropy.hex_id()),
            network=build.settings.network,
            console=console,
        )
        if console is container.first:
            notes: list[tuple[int, bytes]] = []
            exited = await self._parts.executor.interact(operation, request, lambda *note: notes.append(note))
            for note in notes:
                await console.write(*note)
            return exited
        first = await container.first.running()
        if first is None:
            raise Rejected(Reason.CONFLICT, "the first process of the container has ended")
        variables = (*process.env, *await self._parts.executor.secret_variables(operation, request))
        config = ContainerConfig(cmd=process.args, env=variables, working_dir=process.cwd, user=process.user)
        return await self._parts.processes.run_beside(first, config, console)

    async def _control(self, console: _Console, message: pb.ExecMessage) -> None:
        """Pass input, a new size or a signal on to a process."""
        if message.HasField("file"):
            await console.take_input(message.file)
        elif process := await console.running():
            with suppress(DriverError):  # It has just ended.
                if message.HasField("signal"):
                    await self._parts.processes.signal(process, parse_signal(message.signal.name))
                elif message.HasField("resize") and console.is_terminal:
                    rows, columns = (
                        min(size, _TERMINAL_SIZE_MAX) for size in (message.resize.rows, message.resize.columns)
                    )
                    await self._parts.processes.resize(process, rows, columns)

    def _check(self, operation: Exec) -> None:
        check_exec(operation)
        check_entitlements(operation, self._build.settings.entitlements)

    def _container(self, container_id: str) -> _Container:
        if container_id not in self._containers:
            raise Rejected(Reason.NOT_FOUND, f"no such container: {container_id}")
        return self._containers[container_id]


def _mount_of(mount: Mount, references: list[str]) -> Mount:
    """Return a container's mount as that of an operation whose inputs are the trees of the `references`."""
    if mount.type == MountType.CACHE:
        cache = mount.cache or CacheOptions()
        mount = replace(mount, cache=replace(cache, id=cache.id or mount.dest))
    index = references.index(mount.result_id) if mount.result_id else NONE
    return replace(mount, input=index, output=0 if mount.dest == "/" else NONE)


def _decoded(body: bytes) -> pb.ExecMessage:
    try:
        return decode(body, pb.ExecMessage)
    except ValueError as error:
        raise grpc.Status(grpc.INVALID, f"malformed request: {error}") from error


def _exit_message(code: int, reason: str) -> pb.ExecExit:
    error = pb.Failure(code=grpc.UNKNOWN, message=printable_lines(valid_text(reason)))
    return pb.ExecExit(code=code, error=error if code else None)
