"""RUN: a process in the stage's tree, with its mounts."""

from contextlib import suppress
from typing import Any

import msgspec

from engine.formats.dockerfile.instruction_context import InstructionContext
from engine.formats.dockerfile.stages import SecretUse, StageState, read_everything
from engine.formats.dockerfile.steps import Output, StepDraft, named
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.instructions import Run
from engine.formats.dockerfile.syntax.lines import Heredoc, parse_heredoc
from engine.formats.dockerfile.syntax.mounts import MountOptions, parse_mount
from engine.formats.dockerfile.syntax.shell_words import Rules, expand
from engine.formats.llb.operations import (
    NONE,
    CacheOptions,
    Device,
    Exec,
    File,
    FileAction,
    MakeDirectory,
    MakeFile,
    Mount,
    MountType,
    Network,
    Owner,
    Process,
    SecretOptions,
    SecretVariable,
    Security,
    Sharing,
    TmpfsOptions,
    User,
)
from engine.lib.gocompat.slash_paths import clean, join
from engine.lib.gocompat.text import SPACES, quoted

_NETWORKS = {"none": Network.NONE, "host": Network.HOST}
_SHARING = {"": Sharing.SHARED, "shared": Sharing.SHARED, "private": Sharing.PRIVATE, "locked": Sharing.LOCKED}
_SCRIPTS = "/dev/pipes/"
_SHARED_MEMORY = "/dev/shm"  # noqa: S108 - a place in the container


class _Mounts:
    """The mounts of a process, besides its root file system: source 0."""

    def __init__(self, root: Output | None) -> None:
        self.trees: list[tuple[Mount, Output | None]] = [(Mount(dest="/", input=0, output=0), root)]
        self.secrets: list[Mount] = []
        self.agents: list[Mount] = []
        self.variables: list[SecretVariable] = []

    def add(self, mount: Mount, tree: Output | None) -> None:
        self.trees.append((mount, tree))

    def sorted(self) -> tuple[tuple[Mount, ...], tuple[Output | None, ...]]:
        """Return the mounts, and the trees to which they refer.

        Mounts of trees are sorted by path, so parents come first. Secrets and agents follow.
        """
        trees = sorted(self.trees, key=lambda pair: pair[0].dest)
        numbered = [
            msgspec.structs.replace(mount, input=number if tree is not None else NONE)
            for number, (mount, tree) in enumerate(trees)
        ]
        return (*numbered, *self.secrets, *self.agents), tuple(tree for _, tree in trees)


def apply_run(context: InstructionContext, instruction: Run) -> None:
    state = context.state
    options = context.conversion.options
    read_everything(state)
    mounts = _Mounts(state.output)
    command, title = _command(context, instruction, mounts)
    for text, source in zip(instruction.mounts, context.command.sources, strict=True):
        _add_mount(context, parse_mount(text, context.expand), source, mounts)
    if options.shm_size > 0:
        tmpfs = Mount(dest=_SHARED_MEMORY, output=NONE, type=MountType.TMPFS, tmpfs=TmpfsOptions(size=options.shm_size))
        mounts.add(tmpfs, None)
    environment = dict(state.environment)
    if mounts.agents:
        environment.setdefault("SSH_AUTH_SOCK", mounts.agents[0].dest)
    sorted_mounts, trees = mounts.sorted()
    process = Process(
        args=command,
        env=tuple(f"{name}={value}" for name, value in environment.items()),
        cwd=state.directory,
        user=state.image.user,
        proxy_env=options.proxies,
        extra_hosts=options.hosts,
        hostname=options.hostname,
        ulimits=options.ulimits,
        cgroup_parent=options.cgroup_parent,
        remove_mount_stubs=True,
    )
    operation = Exec(
        process=process,
        mounts=sorted_mounts,
        network=_NETWORKS.get(instruction.network, options.network),
        security=Security.INSECURE if instruction.security == "insecure" else Security.SANDBOX,
        secret_env=tuple(mounts.variables),
        devices=tuple(Device(name=device.name, optional=not device.is_required) for device in instruction.devices),
    )
    metadata = context.conversion.described(_name(context, title, mounts.variables), instruction.code)
    metadata = msgspec.structs.replace(metadata, ignore_cache=state.is_uncached, resources=options.resources)
    step = StepDraft(
        operation=operation, sources=trees, platform=state.platform, metadata=metadata, ranges=context.ranges
    )
    state.output = Output(step)
    context.record(f"RUN {_history_text(context, command)} # buildkit", has_layer=True)


def _name(context: InstructionContext, text: str, secrets: list[SecretVariable]) -> str:
    """Variables are shown with their values, and secrets as stars; quotes and escapes are kept."""
    environment = {**context.state.environment, **{secret.name: "****" for secret in secrets}}
    rules = Rules(escape=context.conversion.dockerfile.escape, raw_quotes=True, raw_escapes=True, keep_unset=True)
    with suppress(DockerfileSyntaxError):  # the shell may support a syntax that this parser does not
        text = expand(text, environment, rules).text
    return context.name(text)


def _history_text(context: InstructionContext, command: tuple[str, ...]) -> str:
    """`|1 version=2 /bin/sh -c make`: the arguments belong to the command."""
    state = context.state
    arguments = [
        f"{name}={state.environment.get(name, argument.value or '')}" for name, argument in state.arguments.items()
    ]
    return " ".join((*((f"|{len(arguments)}", *arguments) if arguments else ()), *command))


# -- the command -------------------------------------------------------------------------------------------------------


def _command(context: InstructionContext, instruction: Run, mounts: _Mounts) -> tuple[tuple[str, ...], str]:
    """Return the arguments, and the text to show."""
    command = instruction.command
    title = instruction.code
    if not instruction.files:
        return (context.with_shell(" ".join(command)) if instruction.is_shell else command), title
    first = instruction.files[0]
    try:
        "".join(file.content for file in instruction.files).encode()
    except UnicodeEncodeError:
        raise DockerfileSyntaxError("string field contains invalid UTF-8") from None
    if _is_heredoc(command[0]):
        title += f" ({_summary(first.content)})"
        if first.text.startswith("#!") and context.state.image.platform.os != "windows":
            mounts.add(_script_mount(), _script(first))
            return context.with_shell(f"{_SCRIPTS}{first.name}"), title
        return context.with_shell(first.text), title
    heredocs = "".join(f"\n{file.content}{file.name}" for file in instruction.files)
    return context.with_shell(command[0] + heredocs), title


def _is_heredoc(text: str) -> bool:
    try:
        return parse_heredoc(text) is not None
    except DockerfileSyntaxError:
        return False


def _summary(content: str) -> str:
    first, *other_lines = content.strip(SPACES).replace("\r\n", "\n").split("\n")
    return first + ("..." if other_lines else "")


def _script_mount() -> Mount:
    return Mount(dest=_SCRIPTS, selector="/", output=NONE, readonly=True)


def _script(heredoc: Heredoc) -> Output:
    # A heredoc that begins with `#!` becomes a separate file.
    mkfile = MakeFile(path=join("/", heredoc.name), mode=0o755, data=heredoc.text.encode(), timestamp=NONE)
    action = FileAction(input=NONE, secondary_input=NONE, mkfile=mkfile)
    return Output(StepDraft(operation=File(actions=(action,)), metadata=named("[internal] preparing inline document")))


# -- mounts ------------------------------------------------------------------------------------------------------------


def _add_mount(context: InstructionContext, mount: MountOptions, source: StageState, mounts: _Mounts) -> None:
    if mount.type == "secret":
        _add_secret(context, mount, mounts)
    elif mount.type == "ssh":
        _add_agent(context, mount, mounts)
    else:
        _add_tree(context, mount, source, mounts)


def _add_tree(context: InstructionContext, mount: MountOptions, source: StageState, mounts: _Mounts) -> None:
    """bind, cache, tmpfs."""
    state = context.state
    tree: Output | None = context.conversion.main_context
    if mount.stage or mount.type == "cache":
        if not source.is_ready:
            raise DockerfileSyntaxError(
                f"cannot mount from stage {quoted(mount.stage)} to {quoted(mount.target)}, stage needs to be defined "
                "before current command"
            )
        tree = source.output
    target = mount.target if clean(mount.target).startswith("/") else join("/", state.directory, mount.target)
    if target == "/":
        raise DockerfileSyntaxError(f"invalid mount target {quoted(target)}")
    type_fields: dict[str, Any] = {}
    if mount.type == "tmpfs":
        tree = None
        type_fields = {"type": MountType.TMPFS, "tmpfs": TmpfsOptions(size=mount.size)}
    if mount.type == "cache":
        name = mount.id or clean(mount.target)
        cache = CacheOptions(id=f"{context.conversion.options.cache_namespace}/{name}", sharing=_SHARING[mount.sharing])
        type_fields = {"type": MountType.CACHE, "cache": cache}
    selector = join("/", mount.source)
    if selector == "/":
        selector = ""
        if (mount.uid, mount.gid, mount.mode) != (None, None, None):
            tree = _with_permissions(mount, tree)
            selector = "/cache"
    mounts.add(Mount(dest=target, selector=selector, output=NONE, readonly=mount.is_readonly, **type_fields), tree)
    paths = source.paths if mount.stage or mount.type == "cache" else state.context_paths
    paths[join("/", mount.source)] = None


def _with_permissions(mount: MountOptions, tree: Output | None) -> Output:
    """Return a folder with the owner for the cache."""
    owner = Owner(user=User(by_id=mount.uid or 0), group=User(by_id=mount.gid or 0))
    mode = 0o755 if mount.mode is None else mount.mode & 0o777
    mkdir = MakeDirectory(path="/cache", mode=mode, owner=owner, timestamp=NONE)
    action = FileAction(input=0, secondary_input=NONE, mkdir=mkdir)
    metadata = named("[internal] setting cache mount permissions")
    return Output(StepDraft(operation=File(actions=(action,)), sources=(tree,), metadata=metadata))


def _file_options(mount: MountOptions, name: str, mode: int) -> SecretOptions:
    """Return uid, gid and mode of a secret's file or an agent's socket."""
    return SecretOptions(
        id=name,
        uid=mount.uid or 0,
        gid=mount.gid or 0,
        mode=mode if mount.mode is None else mount.mode,
        optional=not mount.is_required,
    )


def _add_secret(context: InstructionContext, mount: MountOptions, mounts: _Mounts) -> None:
    """Add the secret as a file, as a variable, or both."""
    name = mount.source or mount.id or mount.target.rpartition("/")[2]
    _record_use(context.state.secrets, name, mount, context)
    if mount.env is not None:
        mounts.variables.append(SecretVariable(id=name, name=mount.env, optional=not mount.is_required))
        if not mount.target:
            return
    target = mount.target or f"/run/secrets/{name.rpartition('/')[2]}"
    options = _file_options(mount, name, 0o400)
    mounts.secrets.append(Mount(dest=target, input=NONE, type=MountType.SECRET, secret=options))


def _add_agent(context: InstructionContext, mount: MountOptions, mounts: _Mounts) -> None:
    if mount.source:
        raise DockerfileSyntaxError("ssh does not support source")
    _record_use(context.state.agents, mount.id or "default", mount, context)
    target = mount.target or f"/run/buildkit/ssh_agent.{len(mounts.agents)}"
    options = _file_options(mount, mount.id, 0o600)
    mounts.agents.append(Mount(dest=target, input=NONE, type=MountType.SSH, ssh=options))


def _record_use(uses: dict[str, SecretUse], name: str, mount: MountOptions, context: InstructionContext) -> None:
    uses.setdefault(name, SecretUse(is_required=mount.is_required, ranges=context.ranges))
