"""The operations of a build graph (LLB), as frozen values. engine/lib/rpc/proto/llb.proto has their binary form.

Source: moby/buildkit solver/pb/ops.proto. Mounts, copies etc. refer to the inputs of their vertex by index; -1 means
none. Times are UTC nanoseconds, modes are Unix permissions; -1 keeps both unchanged.
"""

import enum
from collections.abc import Mapping

import msgspec

NONE = -1


class Platform(msgspec.Struct, frozen=True):
    """BuildKit's spelling of a platform, with an operating system's version and features."""

    architecture: str = ""
    os: str = ""
    variant: str = ""
    os_version: str = ""
    os_features: tuple[str, ...] = ()


class Input(msgspec.Struct, frozen=True):
    """An output of another vertex."""

    digest: str = ""
    index: int = 0


# -- exec --------------------------------------------------------------------------------------------------------------


class Network(enum.IntEnum):
    """The network of a process: its own namespace, the host's, or none."""

    SANDBOX = 0
    HOST = 1
    NONE = 2


class Security(enum.IntEnum):
    """Whether a process is confined."""

    SANDBOX = 0
    INSECURE = 1


class MountType(enum.IntEnum):
    """The kind of a mount."""

    BIND = 0
    SECRET = 1
    SSH = 2
    CACHE = 3
    TMPFS = 4


class Sharing(enum.IntEnum):
    """How concurrent steps use one cache mount."""

    SHARED = 0
    PRIVATE = 1
    LOCKED = 2


class TmpfsOptions(msgspec.Struct, frozen=True):
    """A tmpfs, with its size in bytes; 0 for the default."""

    size: int = 0


class CacheOptions(msgspec.Struct, frozen=True):
    """A cache mount. `id` names the directory that is kept between builds."""

    id: str = ""
    sharing: int = Sharing.SHARED


class SecretOptions(msgspec.Struct, frozen=True):
    """A secret as a file, or an agent's socket (`--mount=type=ssh`): both have the same fields."""

    id: str = ""
    uid: int = 0
    gid: int = 0
    mode: int = 0
    optional: bool = False


class Mount(msgspec.Struct, frozen=True):
    """A mount of a process.

    Attributes:
        input: The input with the tree; NONE for an empty one.
        selector: The path within the input.
        output: The number of the result; NONE for none.
        content_cache: Whether the contents of the files enter the key: 0 default, 1 on, 2 off.
    """

    input: int = 0
    selector: str = ""
    dest: str = ""
    output: int = 0
    readonly: bool = False
    type: int = MountType.BIND
    tmpfs: TmpfsOptions | None = None
    cache: CacheOptions | None = None
    secret: SecretOptions | None = None
    ssh: SecretOptions | None = None
    result_id: str = ""
    content_cache: int = 0

    @property
    def has_output(self) -> bool:
        """Whether its files are a result of the step. Clients leave `output` at 0 for a secret or an ssh agent."""
        return self.type == MountType.BIND and self.output != NONE


class ProxyEnv(msgspec.Struct, frozen=True):
    """Set in the environment of the process, in upper and lower case, and not part of its key."""

    http_proxy: str = ""
    https_proxy: str = ""
    ftp_proxy: str = ""
    no_proxy: str = ""
    all_proxy: str = ""


class HostAddress(msgspec.Struct, frozen=True):
    """An entry for /etc/hosts."""

    host: str = ""
    ip: str = ""


class Ulimit(msgspec.Struct, frozen=True):
    """A resource limit, named as by `--ulimit`."""

    name: str = ""
    soft: int = 0
    hard: int = 0


class Process(msgspec.Struct, frozen=True):
    """The process of an `Exec`.

    Attributes:
        remove_mount_stubs: Afterwards remove the mount points that the engine created, including their parents.
    """

    args: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    cwd: str = ""
    user: str = ""
    proxy_env: ProxyEnv | None = None
    extra_hosts: tuple[HostAddress, ...] = ()
    hostname: str = ""
    ulimits: tuple[Ulimit, ...] = ()
    cgroup_parent: str = ""
    remove_mount_stubs: bool = False
    valid_exit_codes: tuple[int, ...] = ()


class SecretVariable(msgspec.Struct, frozen=True):
    """A secret as an environment variable."""

    id: str = ""
    name: str = ""
    optional: bool = False


class Device(msgspec.Struct, frozen=True):
    """A device by its CDI name."""

    name: str = ""
    optional: bool = False


class Exec(msgspec.Struct, frozen=True):
    """Run a process with the mount whose dest is `/` as its root."""

    process: Process | None = None
    mounts: tuple[Mount, ...] = ()
    network: int = Network.SANDBOX
    security: int = Security.SANDBOX
    secret_env: tuple[SecretVariable, ...] = ()
    devices: tuple[Device, ...] = ()


# -- file --------------------------------------------------------------------------------------------------------------


class NamedUser(msgspec.Struct, frozen=True):
    """A name that is looked up in /etc/passwd or /etc/group of an input."""

    name: str = ""
    input: int = 0


class User(msgspec.Struct, frozen=True):
    """A user or a group, by name or by number."""

    by_name: NamedUser | None = None
    by_id: int | None = None


class Owner(msgspec.Struct, frozen=True):
    """The owner of files. A user without a group gets its own group, or the group with the same number."""

    user: User | None = None
    group: User | None = None


class Copy(msgspec.Struct, frozen=True):
    """Copy files from the secondary input.

    Attributes:
        unpack: Archives among the sources are unpacked.
        mode_text: A symbolic mode (`u+x`), instead of `mode`.
        required: Paths that must exist.
    """

    src: str = ""
    dest: str = ""
    owner: Owner | None = None
    mode: int = 0
    follow_symlink: bool = False
    dir_contents: bool = False
    unpack: bool = False
    create_dest: bool = False
    wildcard: bool = False
    empty_wildcard: bool = False
    timestamp: int = 0
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    always_replace: bool = False
    mode_text: str = ""
    required: tuple[str, ...] = ()


class MakeFile(msgspec.Struct, frozen=True):
    """Create a file."""

    path: str = ""
    mode: int = 0
    data: bytes = b""
    owner: Owner | None = None
    timestamp: int = 0


class MakeDirectory(msgspec.Struct, frozen=True):
    """Create a directory."""

    path: str = ""
    mode: int = 0
    parents: bool = False
    owner: Owner | None = None
    timestamp: int = 0


class Remove(msgspec.Struct, frozen=True):
    """Remove files."""

    path: str = ""
    allow_missing: bool = False
    wildcard: bool = False


class Symlink(msgspec.Struct, frozen=True):
    """Create a symbolic link at `new_path`."""

    old_path: str = ""
    new_path: str = ""
    owner: Owner | None = None
    timestamp: int = 0


class Stat(msgspec.Struct, frozen=True):
    """The attributes of a file, with Go's file mode."""

    path: str = ""
    mode: int = 0
    uid: int = 0
    gid: int = 0
    size: int = 0
    mod_time: int = 0
    linkname: str = ""
    devmajor: int = 0
    devminor: int = 0
    xattrs: Mapping[str, bytes] = {}


class FileAction(msgspec.Struct, frozen=True):
    """One change to a tree. Exactly one of the five kinds is set.

    Attributes:
        input: The tree to change. Indexes count first the inputs of the vertex, then the results of earlier actions.
        secondary_input: The tree to copy from, counted in the same way.
        output: The number of the vertex's result; NONE for none.
    """

    input: int = 0
    secondary_input: int = 0
    output: int = 0
    copy: Copy | None = None
    mkfile: MakeFile | None = None
    mkdir: MakeDirectory | None = None
    rm: Remove | None = None
    symlink: Symlink | None = None


class File(msgspec.Struct, frozen=True):
    """Changes to trees, one after the other."""

    actions: tuple[FileAction, ...] = ()


# -- source, merge, diff, build ----------------------------------------------------------------------------------------


class Source(msgspec.Struct, frozen=True):
    """Files from outside the graph, by a `docker-image`, `local`, `git`, `http(s)` or `oci-layout` URL."""

    identifier: str = ""
    attributes: Mapping[str, str] = {}


class Reference(msgspec.Struct, frozen=True):
    """One input by its index."""

    input: int = 0


class Merge(msgspec.Struct, frozen=True):
    """All inputs on top of each other, the first lowest."""

    inputs: tuple[Reference, ...] = ()


class Diff(msgspec.Struct, frozen=True):
    """The changes from lower to upper."""

    lower: Reference | None = None
    upper: Reference | None = None


class Build(msgspec.Struct, frozen=True):
    """A graph that another vertex created: `definition` is in an input's file `llbbuild.filename`, or given here."""

    builder: int = 0
    inputs: Mapping[str, Reference] = {}
    definition: bytes = b""
    attributes: Mapping[str, str] = {}


class Passthrough(msgspec.Struct, frozen=True):
    """Builds all of its inputs, and has some of them as its outputs. `outputs` are their indexes."""

    id: str = ""
    outputs: tuple[int, ...] = ()


Operation = Exec | Source | File | Build | Merge | Diff | Passthrough


class WorkerConstraints(msgspec.Struct, frozen=True):
    """Filters for the worker that may execute a vertex. The engine has only one, and ignores them."""

    filter: tuple[str, ...] = ()


class Op(msgspec.Struct, frozen=True):
    """A vertex in binary form. The one without an operation names the result of a definition."""

    inputs: tuple[Input, ...] = ()
    exec: Exec | None = None
    source: Source | None = None
    file: File | None = None
    build: Build | None = None
    merge: Merge | None = None
    diff: Diff | None = None
    passthrough: Passthrough | None = None
    platform: Platform | None = None
    constraints: WorkerConstraints | None = None

    @property
    def operation(self) -> Operation | None:
        return self.exec or self.source or self.file or self.build or self.merge or self.diff or self.passthrough
