"""Executes vertices: processes, file operations, merges and differences.

Owns the way from an operation's inputs to its outputs. The solver owns the keys, and decides whether a step must run.
Every step writes its own parts; the caller discards them if it fails.
"""

from __future__ import annotations

import hashlib
import json
import posixpath
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.image.image import ImageLayer
from engine.aggregates.values.container.config import HostConfig, Ulimit
from engine.builder.build import Build
from engine.builder.session.sessions import Sessions
from engine.builder.solver.processes import OnOutput, Run, StepProcesses
from engine.concurrency.keyed_tasks import Turns
from engine.config.builder import BuilderConfig
from engine.drivers.interfaces.build_trees import BuildTrees, Permissions, SecretDirectory, Tree, is_layer
from engine.drivers.interfaces.runtime import Exit
from engine.drivers.interfaces.storage import ImportedLayer
from engine.errors import DriverError, Reason, Rejected
from engine.llb.graph import Graph, Resources
from engine.llb.operations import (
    NONE,
    CacheOptions,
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
    Sharing,
)
from engine.operations.image.content.transfers import first_failure

SHM_BYTES = 64 << 20
HOST_NETWORK, INSECURE = "network.host", "security.insecure"
_CLIENT_MOUNTS = (MountType.SECRET, MountType.SSH)


class Restore(msgspec.Struct, frozen=True):
    """Takes the place of an operation whose result an imported cache has. layers: for each output, what lies on the
    input with the same number."""

    layers: tuple[tuple[ImageLayer, ...], ...]


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A vertex to execute. build: of the client with the secrets. new_part: returns ids for what it writes, in order;
    the first is also that of its process. network: for a process without an explicit one. resources: limits of its
    process."""

    build: Build
    inputs: tuple[Tree, ...]
    new_part: Callable[[], str]
    network: str = ""
    resources: Resources | None = None
    instead: Restore | None = None


def needs_its_client(operation: object) -> bool:
    """Whether a step uses secrets or ssh agents."""
    return isinstance(operation, Exec) and any(
        (*operation.secret_env, *(one.type in _CLIENT_MOUNTS for one in operation.mounts))
    )


def network_of(operation: object, given: str) -> str:
    """Return the network of a step's process, "none" for a step without one."""
    if not isinstance(operation, Exec) or operation.network == Network.NONE:
        return "none"
    return "host" if operation.network == Network.HOST else given


class Steps:
    def __init__(self, trees: BuildTrees, processes: StepProcesses, sessions: Sessions) -> None:
        self._trees = trees
        self._processes = processes
        self._sessions = sessions
        self.caches = CacheMounts(trees)

    async def perform(self, operation: object, task: Task, on_output: OnOutput) -> tuple[Tree, ...]:
        """Return the outputs. Raises Rejected or DriverError with the message for the client."""
        match operation:
            case Exec():
                return await self._exec(operation, task, on_output)
            case File():
                return await self._file(operation, task)
            case Merge():
                return (await self._merge(operation, task),)
            case Diff():
                return (await self._difference(operation, task),)
            case Restore():
                return tuple(
                    [await self._restored(*each, task) for each in zip(task.inputs, operation.layers, strict=True)]
                )
        raise AssertionError("the solver fetches sources and solves nested builds")

    async def _merge(self, operation: Merge, task: Task) -> Tree:
        trees = [_tree(task.inputs, one.input) for one in operation.inputs]
        upper_trees = [(*tree[:1], *await self._movable(tree, 1, task)) for tree in trees[1:]]
        return _merged([*trees[:1], *upper_trees])

    async def _movable(self, tree: Tree, start: int, task: Task) -> Tree:
        """Return the parts of a tree from an index on, in a form that can lie on other parts.

        An opaque directory would also hide their files. As in BuildKit, such a part is replaced by one that deletes
        only what its own tree had.
        """
        parts = list(tree[start:])
        opaque = await self._trees.opaque_snapshots(parts) if parts else frozenset()
        for index in range(start, len(tree)):
            if tree[index] in opaque:
                parts[index - start] = task.new_part()
                await self._trees.subtract(parts[index - start], tree[:index], tree[: index + 1])
        return tuple(parts)

    async def _difference(self, operation: Diff, task: Task) -> Tree:
        lower, upper = (_tree(task.inputs, one.input if one else NONE) for one in (operation.lower, operation.upper))
        if upper[: len(lower)] == lower:
            return await self._movable(upper, len(lower), task) if lower else upper
        await self._trees.subtract(part := task.new_part(), lower, upper)
        return (part,)

    async def _restored(self, tree: Tree, layers: Sequence[ImageLayer], task: Task) -> Tree:
        for layer in layers:
            tree = (*tree, task.new_part())
            await self._trees.restore(tree[-1], layer.chain_id, ImportedLayer(diff_id=layer.diff_id, blob=layer.blob))
        return tree

    # -- processes -----------------------------------------------------------------------------------------------------

    async def _exec(self, operation: Exec, task: Task, on_output: OnOutput) -> tuple[Tree, ...]:
        """Run the process, and complete the parts that it has written."""
        process = operation.process
        assert process is not None, "the graph was checked"
        for device in operation.devices:
            if not device.optional:
                raise Rejected(Reason.NOT_IMPLEMENTED, f"required device {device.name}: CDI devices are not supported")
        root = next(mount for mount in operation.mounts if mount.dest == "/")
        operation = replace(operation, mounts=tuple(_absolute(mount, process.cwd) for mount in operation.mounts))
        try:
            outputs, exited = await self._run(operation, process, root, task, on_output)
        except BaseExceptionGroup as group:  # the forwarding of an ssh agent runs beside the process
            failure = first_failure(group)
            if isinstance(failure, trio.Cancelled):
                raise
            raise failure from None
        if exited.exit_code not in (process.valid_exit_codes or (0,)):
            raise StepFailed(process.args, exited.exit_code, out_of_memory=exited.oom_killed)
        below, part = outputs[root.output][:-1], outputs[root.output][-1]
        stubs = [mount.dest for mount in operation.mounts if mount is not root]
        await self._trees.commit(part, stubs, below=below, with_parents=process.remove_mount_stubs)
        for tree in outputs.values():
            if tree and tree[-1] != part and not is_layer(tree[-1]):
                await self._trees.commit(tree[-1])
        return tuple(outputs.get(number, ()) for number in range(max(outputs) + 1))

    async def _run(
        self, operation: Exec, process: Process, root: Mount, task: Task, on_output: OnOutput
    ) -> tuple[dict[int, Tree], Exit]:
        """Run the process with its mounts to its end. Also return the outputs by number."""
        below, part = _tree(task.inputs, root.input), task.new_part()
        outputs: dict[int, Tree] = {root.output: (*below, part)}
        is_classic = task.build.settings.is_classic
        rootfs = await self._trees.begin(part, below, dockerenv=is_classic)
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self.caches.locked(operation.mounts))
            secrets = None
            if any(mount.type in _CLIENT_MOUNTS for mount in operation.mounts):
                secrets = stack.enter_context(self._trees.secret_directory())
            others = (mount for mount in operation.mounts if mount is not root)
            mounts = [await self._mount(mount, task, secrets, outputs, stack) for mount in others]
            run = Run(
                step_id=part,
                args=process.args,
                env=(*process.env, *_proxies(process.proxy_env), *await self._secret_variables(operation, task)),
                directory=process.cwd,
                user=process.user,
                hostname=process.hostname,
                network=network_of(operation, task.network),
                rootfs=rootfs,
                mounts=tuple(mount for mount in mounts if mount is not None),
                can_write_etc=is_classic,
                sources_fd=secrets.fd if secrets else -1,
                extra_hosts=tuple(f"{each.host}:{each.ip}" for each in process.extra_hosts),
                host=_host_config(process, operation, root, task.resources),
            )
            return outputs, await self._processes.run(run, on_output)

    async def _secret_variables(self, operation: Exec, task: Task) -> tuple[str, ...]:
        found = []
        for variable in operation.secret_env:
            value = await self._sessions.secret(task.build, variable.id)
            if value is not None:
                found.append(f"{variable.name}={value.decode(errors='surrogateescape')}")
            elif not variable.optional:
                raise Rejected(Reason.NOT_FOUND, f"secret {variable.id}: not found")
        return tuple(found)

    async def _mount(
        self, mount: Mount, task: Task, secrets: SecretDirectory | None, outputs: dict[int, Tree], stack: AsyncExitStack
    ) -> Mapping[str, Any] | None:
        """Return an entry of the process's spec; None for an optional mount that is missing."""
        match mount.type:
            case MountType.TMPFS:
                size = [f"size={mount.tmpfs.size}"] if mount.tmpfs is not None and mount.tmpfs.size else []
                options = ["nosuid", "nodev", "noexec", *(["ro"] if mount.readonly else []), *size]
                return {"destination": mount.dest, "type": "tmpfs", "source": "tmpfs", "options": options}
            case MountType.SECRET:
                assert secrets is not None
                return await self._secret(mount, task, secrets)
            case MountType.SSH:
                assert secrets is not None
                return await self._agent(mount, task, secrets, stack)
            case MountType.CACHE:
                path = await stack.enter_async_context(self.caches.taken(mount, _tree(task.inputs, mount.input)))
                return _bound(mount, path)
            case _:
                return await self._tree_mount(mount, task, outputs)

    async def _tree_mount(self, mount: Mount, task: Task, outputs: dict[int, Tree]) -> Mapping[str, Any]:
        """Return a mount of a tree; what the process writes there is a separate part."""
        below, entry = _tree(task.inputs, mount.input), _bound(mount, "")
        entry["subpath"] = mount.selector.strip("/")
        if mount.readonly:
            if mount.output != NONE:
                outputs[mount.output] = below
            if not below:  # without layers, the runtime would look for the source on the host
                below = (task.new_part(),)
                await self._trees.write(below[0], {})
            return {**entry, "lowers": list(self._trees.directories(below))}
        written = task.new_part()
        rootfs = await self._trees.begin(written, below, bare=True)
        if mount.output != NONE:
            outputs[mount.output] = (*below, written)
        return {**entry, "lowers": list(rootfs.lowers), "upper": rootfs.upper, "work": rootfs.work}

    async def _secret(self, mount: Mount, task: Task, secrets: SecretDirectory) -> Mapping[str, Any] | None:
        """Return a file in memory, which is never in a layer."""
        asked = mount.secret or SecretOptions()
        data = await self._sessions.secret(task.build, asked.id)
        if data is None:
            if asked.optional:
                return None
            raise Rejected(Reason.NOT_FOUND, f"secret {asked.id}: not found")
        name = _secret_name(mount)
        secrets.write(name, data, _permissions(asked))
        return _from_sources(name, mount.dest, readonly=True)

    async def _agent(
        self, mount: Mount, task: Task, secrets: SecretDirectory, stack: AsyncExitStack
    ) -> Mapping[str, Any] | None:
        """Return a socket for the client's ssh agent."""
        asked = mount.ssh or SecretOptions()
        if not await self._sessions.has_agent(task.build, asked.id):
            if asked.optional:
                return None
            raise Rejected(Reason.NOT_FOUND, f'no SSH key "{asked.id}" forwarded from the client')
        name = _secret_name(mount)
        listener = await secrets.listen(name, _permissions(asked))
        await stack.enter_async_context(self._sessions.forwarding(task.build, asked.id, listener))
        return _from_sources(name, mount.dest, readonly=mount.readonly)

    # -- files ---------------------------------------------------------------------------------------------------------

    async def _file(self, operation: File, task: Task) -> tuple[Tree, ...]:
        """Successive actions on the same tree write one part."""
        trees = list(task.inputs)
        outputs: dict[int, Tree] = {}
        for group in _groups(operation.actions, len(task.inputs)):
            part, below = task.new_part(), _tree(trees, group[0].input)
            sources: list[Tree] = []
            actions = [_placed(action, group[0].input, trees, sources) for action in group]
            await self._trees.edit(part, below, actions, sources)
            trees += [(*below, part)] * len(group)
            if group[-1].output != NONE:
                outputs[group[-1].output] = trees[-1]
        return tuple(outputs.get(number, ()) for number in range(max(outputs, default=-1) + 1))


class StepFailed(DriverError):  # noqa: N818 - it says what became of the step
    """A process ended with an exit code that means failure; with BuildKit's message."""

    def __init__(self, args: Sequence[str], code: int, *, out_of_memory: bool) -> None:
        command = json.dumps(" ".join(args), ensure_ascii=False)
        end = "cannot allocate memory" if out_of_memory else f"exit code: {code}"
        super().__init__("build", f"process {command} did not complete successfully: {end}", exit_code=code)
        self.command = " ".join(args)


class CacheMounts:
    """Directories that survive builds, and their users: `locked` waits, `private` uses another one."""

    def __init__(self, trees: BuildTrees) -> None:
        self._trees = trees
        self._turns = Turns()
        self._users: Counter[str] = Counter()

    def names(self) -> tuple[str, ...]:
        """Return the names of those in use."""
        return tuple(name for name, users in self._users.items() if users)

    async def clear(self, name: str) -> None:
        """Empty it for the next process. If another build uses it now, nothing happens."""
        private = (_private(name, number) for number in count())
        if not self._users[name]:
            await self._trees.discard_cache(name)
        for each in private:
            if self._users[each] or not await self._trees.discard_cache(each):
                break

    @asynccontextmanager
    async def locked(self, mounts: Sequence[Mount]) -> AsyncIterator[None]:
        """Wait for those with `sharing=locked`, in the order of their names, so that two steps cannot deadlock."""
        names = {one.cache.id or one.dest for one in mounts if one.cache and one.cache.sharing == Sharing.LOCKED}
        async with AsyncExitStack() as stack:
            for name in sorted(names):
                await stack.enter_async_context(self._turns.turn(name))
            yield

    @asynccontextmanager
    async def taken(self, mount: Mount, tree: Tree) -> AsyncIterator[str]:
        """Yield its path during the block."""
        options = mount.cache or CacheOptions()
        name = options.id or mount.dest
        if options.sharing == Sharing.PRIVATE:
            name = next(each for each in (_private(name, number) for number in count()) if not self._users[each])
        self._users[name] += 1
        try:
            yield await self._trees.cache_directory(name, tree, mount.selector)
        finally:
            self._users[name] -= 1


def _private(name: str, number: int) -> str:
    return f"{name} private {number}"


def cleared_caches(graph: Graph) -> frozenset[str]:
    """Return the cache mounts of steps that must run again (`--no-cache`): they are emptied, as in BuildKit."""
    return frozenset(
        (mount.cache.id if mount.cache is not None else "") or mount.dest
        for digest, vertex in graph.vertices.items()
        if isinstance(vertex.operation, Exec) and digest in graph.metadata and graph.metadata[digest].ignore_cache
        for mount in vertex.operation.mounts
        if mount.type == MountType.CACHE
    )


def _secret_name(mount: Mount) -> str:
    return hashlib.sha256(mount.dest.encode()).hexdigest()[:16]


def _permissions(options: SecretOptions) -> Permissions:
    return Permissions(uid=options.uid, gid=options.gid, mode=options.mode & 0o777)


def _from_sources(name: str, destination: str, *, readonly: bool) -> dict[str, object]:
    """Return an entry of an OCI spec for a file in `Run.sources_fd`."""
    return {**bind_mount("secret", destination, readonly=readonly), "subpath": name, "from_sources": True}


def _absolute(mount: Mount, directory: str) -> Mount:
    """A relative mount point is below the working directory."""
    if posixpath.isabs(mount.dest):
        return mount
    return replace(mount, dest=posixpath.normpath(posixpath.join("/", directory, mount.dest)))


def _bound(mount: Mount, source: str) -> dict[str, Any]:
    return bind_mount(source, mount.dest, readonly=mount.readonly)


def bind_mount(source: str, destination: str, *, readonly: bool) -> dict[str, object]:
    """Return an entry of an OCI spec for a path of the host. A user namespace sees its owners as they are on disk."""
    options = ["bind", "rprivate", *(["ro"] if readonly else [])]
    return {"destination": destination, "type": "bind", "source": source, "options": options, "shifted": True}


def _tree(trees: Sequence[Tree], index: int) -> Tree:
    return trees[index] if index != NONE else ()


def entitlements_of(asked: Sequence[str], config: BuilderConfig) -> frozenset[str]:
    """Return the privileges that a client allows its build. Raises Rejected for those that the engine's administrator
    does not allow."""
    allowed = {HOST_NETWORK: config.network_host, INSECURE: config.security_insecure}
    for name in asked:
        if name not in allowed:
            raise Rejected(Reason.INVALID, f"unknown entitlement {name}")
        if not allowed[name]:
            words = f"granting entitlement {name} is not allowed by build daemon configuration"
            raise Rejected(Reason.FORBIDDEN, words)
    return frozenset(asked)


def check_entitlements(operation: Exec, given: frozenset[str]) -> None:
    """Raises Rejected(FORBIDDEN) for privileges that the client has not allowed."""
    asked_for = {
        HOST_NETWORK: operation.network == Network.HOST,
        INSECURE: operation.security == Security.INSECURE,
    }
    for wanted, asked in asked_for.items():
        if asked and wanted not in given:
            raise Rejected(Reason.FORBIDDEN, f"{wanted} is not allowed")


def check_owners(operation: File) -> None:
    """Raises Rejected(INVALID) for an owner's name without a tree to look it up in."""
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


def _proxies(given: ProxyEnv | None) -> tuple[str, ...]:
    """Return each in upper and lower case."""
    if given is None:
        return ()
    values = {
        "HTTP_PROXY": given.http_proxy,
        "HTTPS_PROXY": given.https_proxy,
        "FTP_PROXY": given.ftp_proxy,
        "NO_PROXY": given.no_proxy,
        "ALL_PROXY": given.all_proxy,
    }
    return tuple(f"{spelled}={value}" for name, value in values.items() if value for spelled in (name, name.lower()))


def _host_config(process: Process, operation: Exec, root: Mount, limits: Resources | None) -> HostConfig:
    """Return the configuration that a container with these limits would have."""
    limits = limits or Resources()
    return HostConfig(
        ipc_mode="private",
        shm_size=SHM_BYTES,
        readonly_rootfs=root.readonly,
        privileged=operation.security == Security.INSECURE,
        ulimits=tuple(Ulimit(name=each.name, soft=each.soft, hard=each.hard) for each in process.ulimits),
        cgroup_parent=process.cgroup_parent,
        memory=limits.memory,
        memory_swap=limits.memory_swap,
        cpu_shares=limits.cpu_shares,
        cpu_period=limits.cpu_period,
        cpu_quota=limits.cpu_quota,
        cpuset_cpus=limits.cpuset_cpus,
        cpuset_mems=limits.cpuset_mems,
    )


def _merged(trees: Sequence[Tree]) -> Tree:
    """Stack the trees. An overlay takes a part only once; its topmost occurrence hides the others anyway."""
    topmost_first = dict.fromkeys(part for tree in reversed(trees) for part in reversed(tree))
    return tuple(reversed(topmost_first))


def _groups(actions: Sequence[FileAction], inputs: int) -> list[list[FileAction]]:
    """Group successive actions that each change the previous result, if it is not used elsewhere."""
    wanted = Counter(index for action in actions for index in (action.input, action.secondary_input))
    groups: list[list[FileAction]] = []
    for number, action in enumerate(actions):
        before = inputs + number - 1
        follows = bool(groups) and action.input == before and action.secondary_input != before
        if follows and wanted[before] == 1 and actions[number - 1].output == NONE:
            groups[-1].append(action)
        else:
            groups.append([action])
    return groups


def _placed(action: FileAction, base: int, trees: Sequence[Tree], sources: list[Tree]) -> FileAction:
    """Return the action with the port's indexes: -1 for the edited tree, otherwise of `sources`."""

    def place(index: int) -> int:
        if index in (NONE, base) or index >= len(trees):
            return NONE
        if trees[index] not in sources:
            sources.append(trees[index])
        return sources.index(trees[index])

    def owned(one: Any) -> Any:
        if one is None or one.owner is None:
            return one
        owner: Owner = one.owner
        named = {
            kind: replace(user, by_name=replace(user.by_name, input=place(user.by_name.input)))
            for kind, user in (("user", owner.user), ("group", owner.group))
            if user is not None and user.by_name is not None
        }
        return replace(one, owner=replace(owner, **named))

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
