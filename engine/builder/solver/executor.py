"""Executes steps: processes, file operations, merges and differences.

The solver decides whether a step must run. Every step writes its own snapshots; the solver discards them if it fails.
"""

import hashlib
import json
import posixpath
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.container.config import DeviceRequest, HostConfig, Ulimit
from engine.aggregates.values.ids import Digest
from engine.builder.build import Build, ClientCommand
from engine.builder.cache.mounts import CacheMounts
from engine.builder.documents.redaction import has_possible_secret
from engine.builder.session.sessions import Sessions
from engine.builder.solver.processes import Console, OnOutput, StepProcess, StepProcesses, generated_files
from engine.builder.solver.slots import OnWait, StepSlots
from engine.drivers.interfaces.build_trees import BuildTrees, Permissions, SecretDirectory, Tree, is_layer
from engine.drivers.interfaces.runtime import Exit
from engine.drivers.interfaces.storage import VerifiedLayer
from engine.formats.llb.graph import Resources
from engine.formats.llb.operations import (
    NONE,
    Diff,
    Exec,
    File,
    FileAction,
    Merge,
    Mount,
    MountType,
    Network,
    Owner,
    Process,
    ProxyEnv,
    SecretOptions,
    Security,
)
from engine.lib.errors import DriverError, Reason, Rejected, most_relevant_error

SHM_BYTES = 64 << 20
_CLIENT_MOUNTS = (MountType.SECRET, MountType.SSH)


class Restore(msgspec.Struct, frozen=True):
    """Takes the place of an operation whose result is in an imported cache.

    Attributes:
        layers: For each output, the layers that lie on the input with the same number.
    """

    layers: tuple[tuple[VerifiedLayer, ...], ...]


class StepRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a step needs to execute its operation.

    Attributes:
        build: The build that has started the step.
        vertex: The step in that build, which determines the sessions that have its secrets.
        new_snapshot: Returns ids for what it writes, in order. The first is also that of its process.
        network: The network mode for a process without an explicit one.
        resources: The limits of its process.
        restore: Executed instead of the operation.
        console: Set for a process of a client's container, which is no step of the build.
    """

    build: Build
    vertex: Digest
    inputs: tuple[Tree, ...]
    new_snapshot: Callable[[], str]
    network: str = ""
    resources: Resources | None = None
    restore: Restore | None = None
    console: Console | None = None


class FailedProcess(msgspec.Struct, frozen=True, kw_only=True):
    """What a client needs to enter a step that has failed.

    Attributes:
        command: The command that has started it. Another one that shared the step must not see its contexts.
        before: For each mount of the operation, its tree when the step began; None for a mount without one.
        after: The same, with what the step has written.
    """

    command: ClientCommand
    operation: Exec
    before: tuple[Tree | None, ...]
    after: tuple[Tree | None, ...]


class _Written(msgspec.Struct, frozen=True):
    """The trees that a process leaves: its outputs by number, and all that it can write to, by their mount points."""

    outputs: dict[int, Tree] = {}
    mounts: dict[str, Tree] = {}


def has_secrets(operation: Exec, options: Mapping[str, str]) -> bool:
    """Whether a process can read secrets, or a build argument that may be one. An ssh agent hands out no keys."""
    if operation.secret_env or any(mount.type == MountType.SECRET for mount in operation.mounts):
        return True
    return operation.process is not None and has_possible_secret(operation.process.env, options)


def network_of(operation: object, default: str) -> str:
    """Return the network of a step's process, "none" for a step without one."""
    if not isinstance(operation, Exec) or operation.network == Network.NONE:
        return "none"
    return "host" if operation.network == Network.HOST else default


class StepExecutor:
    """Executes the operation of a step, from its inputs to its outputs."""

    def __init__(self, trees: BuildTrees, processes: StepProcesses, sessions: Sessions, slots: StepSlots) -> None:
        self._trees = trees
        self._processes = processes
        self._sessions = sessions
        self._slots = slots
        self.caches = CacheMounts(trees)

    @asynccontextmanager
    async def admitted(self, operation: object, build: Build, on_wait: OnWait) -> AsyncIterator[None]:
        """Wait until an operation may be performed in the block. Only a process has to wait.

        Its locks come first, so that it takes no slot while it waits for them.
        """
        if not isinstance(operation, Exec):
            yield
            return
        async with self.caches.locked(operation, on_wait), self._slots.hold(build, on_wait):
            yield

    async def perform(self, operation: object, request: StepRequest, on_output: OnOutput) -> tuple[Tree, ...]:
        """Return the outputs. Raises Rejected or DriverError with the message for the client."""
        match operation:
            case Exec():
                return await self._exec(operation, request, on_output)
            case File():
                return await self._file(operation, request)
            case Merge():
                return (await self._merge(operation, request),)
            case Diff():
                return (await self._difference(operation, request),)
            case Restore():
                return tuple(
                    [
                        await self._restored(*pair, request)
                        for pair in zip(request.inputs, operation.layers, strict=True)
                    ]
                )
        raise AssertionError("the solver fetches sources and solves nested builds")

    async def _merge(self, operation: Merge, request: StepRequest) -> Tree:
        trees = [_tree(request.inputs, reference.input) for reference in operation.inputs]
        upper_trees = [(*tree[:1], *await self._movable(tree, 1, request)) for tree in trees[1:]]
        return _merged([*trees[:1], *upper_trees])

    async def _movable(self, tree: Tree, start: int, request: StepRequest) -> Tree:
        """Return the snapshots of a tree from an index on, in a form that can lie on other snapshots.

        An opaque directory would also hide their files. As in BuildKit, such a snapshot is replaced by one that deletes
        only what its own tree had.
        """
        snapshots = list(tree[start:])
        opaque = await self._trees.opaque_snapshots(snapshots) if snapshots else frozenset()
        for index in range(start, len(tree)):
            if tree[index] in opaque:
                snapshots[index - start] = request.new_snapshot()
                await self._trees.subtract(snapshots[index - start], tree[:index], tree[: index + 1])
        return tuple(snapshots)

    async def _difference(self, operation: Diff, request: StepRequest) -> Tree:
        lower, upper = (
            _tree(request.inputs, reference.input if reference else NONE)
            for reference in (operation.lower, operation.upper)
        )
        if upper[: len(lower)] == lower:
            return await self._movable(upper, len(lower), request) if lower else upper
        await self._trees.subtract(snapshot := request.new_snapshot(), lower, upper)
        return (snapshot,)

    async def _restored(self, tree: Tree, layers: Sequence[VerifiedLayer], request: StepRequest) -> Tree:
        for layer in layers:
            tree = (*tree, request.new_snapshot())
            await self._trees.restore(tree[-1], layer)
        return tree

    # -- processes -----------------------------------------------------------------------------------------------------

    async def interact(self, operation: Exec, request: StepRequest, on_output: OnOutput) -> Exit:
        """Run a process for `request.console`. What it writes is not completed, and belongs to no result."""
        async with self.caches.locked(operation, lambda reason: on_output(2, f"waiting for {reason}\n".encode())):
            return (await self._run_with_mounts(_with_absolute_mounts(operation), request, on_output))[1]

    async def _exec(self, operation: Exec, request: StepRequest, on_output: OnOutput) -> tuple[Tree, ...]:
        """Run the process, and complete the snapshots that it has written."""
        operation = _with_absolute_mounts(operation)
        process = operation.process
        assert process is not None, "the graph was checked"
        written, exited = await self._run_with_mounts(operation, request, on_output)
        if exited.exit_code in (process.valid_exit_codes or (0,)):
            outputs = written.outputs
            await self._commit(operation, request, written.mounts["/"], outputs.values())
            return tuple(outputs.get(number, ()) for number in range(max(outputs) + 1))
        error = ProcessFailedError(process.args, exited.exit_code, out_of_memory=exited.oom_killed)
        if not request.build.settings.is_classic:
            with suppress(DriverError):
                await self._commit(operation, request, written.mounts["/"], written.mounts.values())
                error.files = written.mounts["/"]
                inputs = {mount.dest: request.inputs[mount.input] for mount in operation.mounts if mount.input != NONE}
                error.process = FailedProcess(
                    command=request.build.command,
                    operation=operation,
                    before=tuple(inputs.get(mount.dest) for mount in operation.mounts),
                    after=tuple((inputs | written.mounts).get(mount.dest) for mount in operation.mounts),
                )
        if has_secrets(operation, request.build.options):
            # It may have copied one, in any encoding, and failed before it removed the copy.
            error.files = written.mounts["/"][:-1]
        raise error

    async def _commit(self, operation: Exec, request: StepRequest, root: Tree, trees: Iterable[Tree]) -> None:
        """Complete the top snapshot of a process's root file system, and those of its other trees."""
        assert operation.process is not None, "the graph was checked"
        stubs = [mount.dest for mount in operation.mounts if mount.dest != "/"]
        stubs += generated_files(is_classic=request.build.settings.is_classic)  # a base may have links there
        await self._trees.commit(root[-1], stubs, below=root[:-1], with_parents=operation.process.remove_mount_stubs)
        for tree in trees:
            if tree and tree != root and not is_layer(tree[-1]):
                await self._trees.commit(tree[-1])

    async def _run_with_mounts(
        self, operation: Exec, request: StepRequest, on_output: OnOutput
    ) -> tuple[_Written, Exit]:
        try:
            return await self._run_process(operation, request, on_output)
        except BaseExceptionGroup as group:  # the forwarding of an ssh agent runs beside the process
            failure = most_relevant_error(group)
            if isinstance(failure, trio.Cancelled):
                raise
            raise failure from None

    async def _run_process(self, operation: Exec, request: StepRequest, on_output: OnOutput) -> tuple[_Written, Exit]:
        """Run the process with its mounts to its end."""
        process = operation.process
        assert process is not None, "the graph was checked"
        root = next(mount for mount in operation.mounts if mount.dest == "/")
        below = _tree(request.inputs, root.input)
        snapshot = request.new_snapshot()
        written = _Written({root.output: (*below, snapshot)}, {"/": (*below, snapshot)})
        is_classic = request.build.settings.is_classic
        rootfs = await self._trees.begin(snapshot, below, dockerenv=is_classic)
        async with AsyncExitStack() as stack:
            secrets = None
            if any(mount.type in _CLIENT_MOUNTS for mount in operation.mounts):
                secrets = stack.enter_context(self._trees.secret_directory())
            others = (mount for mount in operation.mounts if mount is not root)
            mounts = [await self._mount(mount, request, secrets, written, stack) for mount in others]
            step_process = StepProcess(
                build_id=request.build.build_id,
                step_id=snapshot,
                args=process.args,
                env=(*process.env, *_proxies(process.proxy_env), *await self.secret_variables(operation, request)),
                directory=process.cwd,
                user=process.user,
                hostname=process.hostname,
                network=network_of(operation, request.network),
                rootfs=rootfs,
                mounts=tuple(mount for mount in mounts if mount is not None),
                is_classic=is_classic,
                sources_fd=secrets.fd if secrets else -1,
                extra_hosts=tuple(f"{entry.host}:{entry.ip}" for entry in process.extra_hosts),
                host=_host_config(process, operation, root, request.resources),
                console=request.console,
            )
            if request.console is not None:
                return written, await self._processes.run_alone(step_process, on_output, request.build.cause)
            return written, await self._processes.run(step_process, on_output)

    async def secret_variables(self, operation: Exec, request: StepRequest) -> tuple[str, ...]:
        """Return `NAME=value` for each secret that a process gets as a variable. Raises Rejected or DriverError."""
        variables = []
        for variable in operation.secret_env:
            value = await self._sessions.secret(request.build, request.vertex, variable.id)
            if value is None and not variable.optional:
                raise Rejected(Reason.NOT_FOUND, f"secret {variable.id}: not found")
            text = (value or b"").decode(errors="surrogateescape")
            variables.append(f"{variable.name}={text}")
        return tuple(variables)

    async def _mount(
        self,
        mount: Mount,
        request: StepRequest,
        secrets: SecretDirectory | None,
        written: _Written,
        stack: AsyncExitStack,
    ) -> Mapping[str, Any] | None:
        """Return an entry of the process's spec; None for an optional mount that is missing."""
        match mount.type:
            case MountType.TMPFS:
                size = [f"size={mount.tmpfs.size}"] if mount.tmpfs is not None and mount.tmpfs.size else []
                options = ["nosuid", "nodev", *(["ro"] if mount.readonly else []), *size]
                return {"destination": mount.dest, "type": "tmpfs", "source": "tmpfs", "options": options}
            case MountType.SECRET:
                assert secrets is not None
                return await self._secret(mount, request, secrets)
            case MountType.SSH:
                assert secrets is not None
                return await self._agent(mount, request, secrets, stack)
            case MountType.CACHE:
                path = await stack.enter_async_context(self.caches.mounted(mount, _tree(request.inputs, mount.input)))
                # A mount with an input was made from the selected folder alone.
                subpath = mount.selector.strip("/") if mount.input == NONE else ""
                return _bind_entry(mount, path) | ({"subpath": subpath} if subpath else {})
            case _:
                return await self._tree_mount(mount, request, written)

    async def _tree_mount(self, mount: Mount, request: StepRequest, written: _Written) -> Mapping[str, Any]:
        """Return a mount of a tree; what the process writes there is a separate snapshot."""
        below = _tree(request.inputs, mount.input)
        entry = _bind_entry(mount, "")
        entry["subpath"] = await self._trees.resolve(below, mount.selector)
        if mount.readonly:
            if mount.has_output:
                written.outputs[mount.output] = below
            # Without layers, the runtime would look for the source on the host. It binds a single one as it is, so an
            # image's whiteouts would be visible.
            if len(below) < 2 and all(map(is_layer, below)):
                below = (request.new_snapshot(), *below)
                await self._trees.write(below[0], {})
            return {**entry, "lowers": list(await self._trees.directories(below))}
        snapshot = request.new_snapshot()
        rootfs = await self._trees.begin(snapshot, below, bare=True)
        written.mounts.setdefault(mount.dest, (*below, snapshot))
        if mount.has_output:
            written.outputs[mount.output] = (*below, snapshot)
        return {**entry, "lowers": list(rootfs.lowers), "upper": rootfs.upper, "work": rootfs.work}

    async def _secret(self, mount: Mount, request: StepRequest, secrets: SecretDirectory) -> Mapping[str, Any] | None:
        """Return a file in memory, which is never in a layer."""
        options = mount.secret or SecretOptions()
        data = await self._sessions.secret(request.build, request.vertex, options.id)
        if data is None:
            if options.optional:
                return None
            raise Rejected(Reason.NOT_FOUND, f"secret {options.id}: not found")
        name = _secret_name(mount)
        secrets.write(name, data, _permissions(options))
        return _from_sources(name, mount.dest, readonly=True)

    async def _agent(
        self, mount: Mount, request: StepRequest, secrets: SecretDirectory, stack: AsyncExitStack
    ) -> Mapping[str, Any] | None:
        """Return a socket for the client's ssh agent."""
        options = mount.ssh or SecretOptions()
        session_id = await self._sessions.find_agent(request.build, request.vertex, options.id)
        if not session_id:
            if options.optional:
                return None
            raise Rejected(Reason.NOT_FOUND, f'no SSH key "{options.id}" forwarded from the client')
        name = _secret_name(mount)
        listener = await secrets.listen(name, _permissions(options))
        await stack.enter_async_context(self._sessions.forwarding(session_id, options.id, listener))
        return _from_sources(name, mount.dest, readonly=mount.readonly)

    # -- files ---------------------------------------------------------------------------------------------------------

    async def _file(self, operation: File, request: StepRequest) -> tuple[Tree, ...]:
        """Successive actions on the same tree write one snapshot."""
        trees = list(request.inputs)
        outputs: dict[int, Tree] = {}
        for group in _group_actions(operation.actions, len(request.inputs)):
            snapshot = request.new_snapshot()
            below = _tree(trees, group[0].input)
            sources: list[Tree] = []
            actions = [_with_driver_indexes(action, group[0].input, trees, sources) for action in group]
            await self._trees.edit(snapshot, below, actions, sources)
            trees += [(*below, snapshot)] * len(group)
            if group[-1].output != NONE:
                outputs[group[-1].output] = trees[-1]
        return tuple(outputs.get(number, ()) for number in range(max(outputs, default=-1) + 1))


class ProcessFailedError(DriverError):
    """A process ended with an exit code that means failure; with BuildKit's message.

    Attributes:
        files: The tree in which the user can look for the reason; empty if there is none.
        process: Its mounts for `buildx debug`; None if they were not kept.
    """

    def __init__(self, args: Sequence[str], code: int, *, out_of_memory: bool) -> None:
        command = json.dumps(" ".join(args), ensure_ascii=False)
        end = "cannot allocate memory" if out_of_memory else f"exit code: {code}"
        super().__init__("build", f"process {command} did not complete successfully: {end}", exit_code=code)
        self.command = " ".join(args)
        self.files: Tree = ()
        self.process: FailedProcess | None = None

    @property
    def snapshots(self) -> set[str]:
        """The snapshots that must stay until the build has ended."""
        trees = (self.files, *(self.process.after if self.process else ()))
        return {snapshot for tree in trees for snapshot in tree or ()}


def _secret_name(mount: Mount) -> str:
    return hashlib.sha256(mount.dest.encode()).hexdigest()[:16]


def _permissions(options: SecretOptions) -> Permissions:
    return Permissions(uid=options.uid, gid=options.gid, mode=options.mode & 0o777)


def _from_sources(name: str, destination: str, *, readonly: bool) -> dict[str, object]:
    """Return an entry of an OCI spec for a file in `StepProcess.sources_fd`."""
    return {**bind_mount("secret", destination, readonly=readonly), "subpath": name, "from_sources": True}


def _with_absolute_mounts(operation: Exec) -> Exec:
    directory = operation.process.cwd if operation.process else "/"
    return replace(operation, mounts=tuple(_absolute(mount, directory) for mount in operation.mounts))


def _absolute(mount: Mount, directory: str) -> Mount:
    # A relative mount point is below the working directory.
    if posixpath.isabs(mount.dest):
        return mount
    return replace(mount, dest=posixpath.normpath(posixpath.join("/", directory, mount.dest)))


def _bind_entry(mount: Mount, source: str) -> dict[str, Any]:
    return bind_mount(source, mount.dest, readonly=mount.readonly)


def bind_mount(source: str, destination: str, *, readonly: bool) -> dict[str, object]:
    """Return an entry of an OCI spec for a path of the host. A user namespace sees its owners as they are on disk."""
    options = ["bind", "rprivate", *(["ro"] if readonly else [])]
    return {"destination": destination, "type": "bind", "source": source, "options": options, "shifted": True}


def _tree(trees: Sequence[Tree], index: int) -> Tree:
    return trees[index] if index != NONE else ()


def check_owners(operation: File) -> None:
    """Raise Rejected(INVALID) for an owner's name without a tree to look it up in."""
    for action in operation.actions:
        change = action.copy or action.mkfile or action.mkdir or action.symlink
        owner = change.owner if change else None
        for user in (owner.user, owner.group) if owner else ():
            if user is not None and user.by_name is not None and user.by_name.input == NONE:
                raise Rejected(
                    Reason.INVALID,
                    f'invalid user index: -1: cannot look up "{user.by_name.name}", because a step with --link or '
                    "at the start of a stage FROM scratch has no /etc/passwd and /etc/group: use a numeric id",
                )


def _proxies(proxies: ProxyEnv | None) -> tuple[str, ...]:
    """Return each in upper and lower case."""
    if proxies is None:
        return ()
    values = {
        "HTTP_PROXY": proxies.http_proxy,
        "HTTPS_PROXY": proxies.https_proxy,
        "FTP_PROXY": proxies.ftp_proxy,
        "NO_PROXY": proxies.no_proxy,
        "ALL_PROXY": proxies.all_proxy,
    }
    return tuple(f"{variable}={value}" for name, value in values.items() if value for variable in (name, name.lower()))


def _host_config(process: Process, operation: Exec, root: Mount, limits: Resources | None) -> HostConfig:
    """Return the configuration that a container with these limits would have."""
    limits = limits or Resources()
    devices = tuple(device.name for device in operation.devices)
    return HostConfig(
        ipc_mode="private",
        shm_size=SHM_BYTES,
        readonly_rootfs=root.readonly,
        privileged=operation.security == Security.INSECURE,
        ulimits=tuple(Ulimit(name=ulimit.name, soft=ulimit.soft, hard=ulimit.hard) for ulimit in process.ulimits),
        cgroup_parent=process.cgroup_parent,
        device_requests=(DeviceRequest(driver="cdi", device_ids=devices),) if devices else None,
        memory=limits.memory,
        memory_swap=limits.memory_swap,
        cpu_shares=limits.cpu_shares,
        cpu_period=limits.cpu_period,
        cpu_quota=limits.cpu_quota,
        cpuset_cpus=limits.cpuset_cpus,
        cpuset_mems=limits.cpuset_mems,
    )


def _merged(trees: Sequence[Tree]) -> Tree:
    """Stack the trees. An overlay takes a snapshot only once; its topmost occurrence hides the others anyway."""
    topmost_first = dict.fromkeys(snapshot for tree in reversed(trees) for snapshot in reversed(tree))
    return tuple(reversed(topmost_first))


def _group_actions(actions: Sequence[FileAction], inputs: int) -> list[list[FileAction]]:
    """Group successive actions that each change the previous result, if it is not used elsewhere."""
    uses = Counter(index for action in actions for index in (action.input, action.secondary_input))
    groups: list[list[FileAction]] = []
    for number, action in enumerate(actions):
        before = inputs + number - 1
        follows = bool(groups) and action.input == before and action.secondary_input != before
        if follows and uses[before] == 1 and actions[number - 1].output == NONE:
            groups[-1].append(action)
        else:
            groups.append([action])
    return groups


def _with_driver_indexes(action: FileAction, base: int, trees: Sequence[Tree], sources: list[Tree]) -> FileAction:
    """Return the action with the driver's indexes: -1 for the edited tree, otherwise of `sources`."""

    def place(index: int) -> int:
        if index in (NONE, base) or index >= len(trees):
            return NONE
        if trees[index] not in sources:
            sources.append(trees[index])
        return sources.index(trees[index])

    def owned(change: Any) -> Any:
        if change is None or change.owner is None:
            return change
        owner: Owner = change.owner
        named = {
            kind: replace(user, by_name=replace(user.by_name, input=place(user.by_name.input)))
            for kind, user in (("user", owner.user), ("group", owner.group))
            if user is not None and user.by_name is not None
        }
        return replace(change, owner=replace(owner, **named))

    if action.copy is not None:
        # A copy within one tree reads it as it was before.
        index = action.secondary_input
        tree = _tree(trees, index)
        if tree not in sources:
            sources.append(tree)
        return replace(action, copy=owned(action.copy), secondary_input=sources.index(tree))
    return replace(
        action,
        mkfile=owned(action.mkfile),
        mkdir=owned(action.mkdir),
        symlink=owned(action.symlink),
        secondary_input=NONE,
    )
