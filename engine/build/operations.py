"""The operations of a build graph (LLB), with BuildKit's field names and numbers.

Source: moby/buildkit solver/pb/ops.proto. Mounts, copies etc. refer to the inputs of their vertex by index; -1 means
none. Times are UTC nanoseconds, modes are Unix permissions; -1 keeps both unchanged.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import ClassVar

from engine.build.wire import Message

NONE = -1


class Platform(Message, frozen=True):
    """BuildKit's spelling of a platform, with an operating system's version and features."""

    FIELDS: ClassVar[str] = "architecture=1:s os=2:s variant=3:s os_version=4:s os_features=5:*s"
    architecture: str = ""
    os: str = ""
    variant: str = ""
    os_version: str = ""
    os_features: tuple[str, ...] = ()


class Input(Message, frozen=True):
    """An output of another vertex."""

    FIELDS: ClassVar[str] = "digest=1:s index=2:i"
    digest: str = ""
    index: int = 0


# -- exec --------------------------------------------------------------------------------------------------------------


class Network(enum.IntEnum):
    OWN = 0
    HOST = 1
    NONE = 2


class Security(enum.IntEnum):
    SANDBOX = 0
    INSECURE = 1


class MountType(enum.IntEnum):
    BIND = 0
    SECRET = 1
    SSH = 2
    CACHE = 3
    TMPFS = 4


class Sharing(enum.IntEnum):
    SHARED = 0
    PRIVATE = 1
    LOCKED = 2


class TmpfsOptions(Message, frozen=True):
    FIELDS: ClassVar[str] = "size=1:i"
    size: int = 0


class CacheOptions(Message, frozen=True):
    """id: names the directory that is kept between builds."""

    FIELDS: ClassVar[str] = "id=1:s sharing=2:i"
    id: str = ""
    sharing: int = Sharing.SHARED


class SecretOptions(Message, frozen=True):
    """A secret as a file, or an agent's socket (`--mount=type=ssh`): both have the same fields."""

    FIELDS: ClassVar[str] = "id=1:s uid=2:u gid=3:u mode=4:u optional=5:t"
    id: str = ""
    uid: int = 0
    gid: int = 0
    mode: int = 0
    optional: bool = False


class Mount(Message, frozen=True):
    """input: the input with the tree, NONE for an empty one; output: the number of the result, NONE for none; selector:
    the path within the input; content_cache: 0 default, 1 on, 2 off."""

    FIELDS: ClassVar[str] = (
        "input=1:i selector=2:s dest=3:s output=4:i readonly=5:t type=6:i tmpfs=19:TmpfsOptions "
        "cache=20:CacheOptions secret=21:SecretOptions ssh=22:SecretOptions result_id=23:s content_cache=24:i"
    )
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


class ProxyEnv(Message, frozen=True):
    """Set in the environment of the process, in upper and lower case, and not part of its key."""

    FIELDS: ClassVar[str] = "http_proxy=1:s https_proxy=2:s ftp_proxy=3:s no_proxy=4:s all_proxy=5:s"
    http_proxy: str = ""
    https_proxy: str = ""
    ftp_proxy: str = ""
    no_proxy: str = ""
    all_proxy: str = ""


class HostAddress(Message, frozen=True):
    FIELDS: ClassVar[str] = "host=1:s ip=2:s"
    host: str = ""
    ip: str = ""


class Ulimit(Message, frozen=True):
    FIELDS: ClassVar[str] = "name=1:s soft=2:i hard=3:i"
    name: str = ""
    soft: int = 0
    hard: int = 0


class Process(Message, frozen=True):
    """The process. remove_mount_stubs: afterwards remove mount points that the engine created, including parents."""

    FIELDS: ClassVar[str] = (
        "args=1:*s env=2:*s cwd=3:s user=4:s proxy_env=5:ProxyEnv extra_hosts=6:*HostAddress hostname=7:s "
        "ulimits=9:*Ulimit cgroup_parent=10:s remove_mount_stubs=11:t valid_exit_codes=12:*i"
    )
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


class SecretVariable(Message, frozen=True):
    """A secret as an environment variable."""

    FIELDS: ClassVar[str] = "id=1:s name=2:s optional=3:t"
    id: str = ""
    name: str = ""
    optional: bool = False


class Device(Message, frozen=True):
    """A device by its CDI name."""

    FIELDS: ClassVar[str] = "name=1:s optional=2:t"
    name: str = ""
    optional: bool = False


class Exec(Message, frozen=True):
    """Run a process with the mount whose dest is `/` as its root."""

    FIELDS: ClassVar[str] = (
        "process=1:Process mounts=2:*Mount network=3:i security=4:i secret_env=5:*SecretVariable devices=6:*Device"
    )
    process: Process | None = None
    mounts: tuple[Mount, ...] = ()
    network: int = Network.OWN
    security: int = Security.SANDBOX
    secret_env: tuple[SecretVariable, ...] = ()
    devices: tuple[Device, ...] = ()


# -- file --------------------------------------------------------------------------------------------------------------


class NamedUser(Message, frozen=True):
    """input: whose /etc/passwd or /etc/group contains the name."""

    FIELDS: ClassVar[str] = "name=1:s input=2:i"
    name: str = ""
    input: int = 0


class User(Message, frozen=True):
    """A user or a group, by name or by number."""

    FIELDS: ClassVar[str] = "by_name=1:NamedUser by_id=2:?u"
    by_name: NamedUser | None = None
    by_id: int | None = None


class Owner(Message, frozen=True):
    """A user without a group gets its own group, or the group with the same number."""

    FIELDS: ClassVar[str] = "user=1:User group=2:User"
    user: User | None = None
    group: User | None = None


class Copy(Message, frozen=True):
    """mode_text: symbolic (`u+x`), instead of mode; unpack: archives among the sources are unpacked; required: paths
    that must exist."""

    FIELDS: ClassVar[str] = (
        "src=1:s dest=2:s owner=3:Owner mode=4:i follow_symlink=5:t dir_contents=6:t unpack=7:t create_dest=8:t "
        "wildcard=9:t empty_wildcard=10:t timestamp=11:i include=12:*s exclude=13:*s always_replace=14:t "
        "mode_text=15:s required=16:*s"
    )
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


class MakeFile(Message, frozen=True):
    FIELDS: ClassVar[str] = "path=1:s mode=2:i data=3:b owner=4:Owner timestamp=5:i"
    path: str = ""
    mode: int = 0
    data: bytes = b""
    owner: Owner | None = None
    timestamp: int = 0


class MakeDirectory(Message, frozen=True):
    FIELDS: ClassVar[str] = "path=1:s mode=2:i parents=3:t owner=4:Owner timestamp=5:i"
    path: str = ""
    mode: int = 0
    parents: bool = False
    owner: Owner | None = None
    timestamp: int = 0


class Remove(Message, frozen=True):
    FIELDS: ClassVar[str] = "path=1:s allow_missing=2:t wildcard=3:t"
    path: str = ""
    allow_missing: bool = False
    wildcard: bool = False


class Symlink(Message, frozen=True):
    FIELDS: ClassVar[str] = "old_path=1:s new_path=2:s owner=3:Owner timestamp=4:i"
    old_path: str = ""
    new_path: str = ""
    owner: Owner | None = None
    timestamp: int = 0


class Stat(Message, frozen=True):
    """The attributes of a file. mode: Go's file mode."""

    FIELDS: ClassVar[str] = (
        "path=1:s mode=2:u uid=3:u gid=4:u size=5:i mod_time=6:i linkname=7:s devmajor=8:i devminor=9:i xattrs=10:{s,b}"
    )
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


class FileAction(Message, frozen=True):
    """One change to a tree. input and secondary_input: first the inputs of the vertex, then the results of earlier
    actions; output: the number of the vertex's result, NONE for none. One of the five kinds is set."""

    FIELDS: ClassVar[str] = (
        "input=1:i secondary_input=2:i output=3:i copy=4:Copy mkfile=5:MakeFile mkdir=6:MakeDirectory rm=7:Remove "
        "symlink=8:Symlink"
    )
    input: int = 0
    secondary_input: int = 0
    output: int = 0
    copy: Copy | None = None
    mkfile: MakeFile | None = None
    mkdir: MakeDirectory | None = None
    rm: Remove | None = None
    symlink: Symlink | None = None


class File(Message, frozen=True):
    """Changes to trees, one after the other."""

    FIELDS: ClassVar[str] = "actions=2:*FileAction"
    actions: tuple[FileAction, ...] = ()


# -- source, merge, diff, build ----------------------------------------------------------------------------------------


class Source(Message, frozen=True):
    """identifier: `docker-image://`, `local://`, `git://`, `http(s)://`, `oci-layout://`."""

    FIELDS: ClassVar[str] = "identifier=1:s attributes=2:{s,s}"
    identifier: str = ""
    attributes: Mapping[str, str] = {}


class Reference(Message, frozen=True):
    """One input by its index."""

    FIELDS: ClassVar[str] = "input=1:i"
    input: int = 0


class Merge(Message, frozen=True):
    """All inputs on top of each other, the first lowest."""

    FIELDS: ClassVar[str] = "inputs=1:*Reference"
    inputs: tuple[Reference, ...] = ()


class Diff(Message, frozen=True):
    """The changes from lower to upper."""

    FIELDS: ClassVar[str] = "lower=1:Reference upper=2:Reference"
    lower: Reference | None = None
    upper: Reference | None = None


class Build(Message, frozen=True):
    """A graph that another vertex created: `definition` is in an input's file `llbbuild.filename`, or given here."""

    FIELDS: ClassVar[str] = "builder=1:i inputs=2:{s,Reference} definition=3:b attributes=4:{s,s}"
    builder: int = 0
    inputs: Mapping[str, Reference] = {}
    definition: bytes = b""
    attributes: Mapping[str, str] = {}


Operation = Exec | Source | File | Build | Merge | Diff


class WorkerConstraints(Message, frozen=True):
    FIELDS: ClassVar[str] = "filter=1:*s"
    filter: tuple[str, ...] = ()


class Op(Message, frozen=True):
    """A vertex in binary form. The one without an operation names the result of a definition."""

    FIELDS: ClassVar[str] = (
        "inputs=1:*Input exec=2:^Exec source=3:^Source file=4:^File build=5:^Build merge=6:^Merge diff=7:^Diff "
        "passthrough=8:?b platform=10:Platform constraints=11:WorkerConstraints"
    )
    inputs: tuple[Input, ...] = ()
    exec: Exec | None = None
    source: Source | None = None
    file: File | None = None
    build: Build | None = None
    merge: Merge | None = None
    diff: Diff | None = None
    passthrough: bytes | None = None
    platform: Platform | None = None
    constraints: WorkerConstraints | None = None

    @property
    def operation(self) -> Operation | None:
        return self.exec or self.source or self.file or self.build or self.merge or self.diff
