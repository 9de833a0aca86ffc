"""The types of the plans that engine and supervisor exchange.

runtime/plan.py makes plans, and the supervisor executes them. At run time they are plain dictionaries. The supervisor
imports this module only under TYPE_CHECKING, because it does not load `typing`.
"""

from typing import Any, NotRequired, TypedDict

LogPlan = dict[str, Any]
"""What a log driver needs to write or send entries; `driver` names it, and each has keys of its own (logs/)."""


class Tree(TypedDict):
    """A cgroup in one hierarchy: `root` is its mountpoint, `path` is below that."""

    root: str
    path: str
    controller: str


class Delegation(TypedDict):
    """The cgroups that a container manages itself, below those with its limits. `owner` is its root on the host."""

    trees: list[Tree]
    owner: tuple[int, int]


class GroupPlan(TypedDict):
    """A container's cgroup.

    Attributes:
        exists: It need not be created, because it is a scope of systemd.
        join: The files to which a process writes itself.
        writes: The limits, as files and their contents.
        into: The directory in the unified hierarchy, or "".
        oom: The file that counts OOM kills.
        device_program: eBPF code, or b"".
        delegation: If there is one, `join` and `into` name its cgroups.
    """

    exists: bool
    trees: list[Tree]
    join: list[str]
    writes: list[tuple[str, bytes]]
    into: str
    oom: str
    device_program: bytes
    delegation: NotRequired[Delegation]


class OpenGroup(TypedDict):
    """An existing cgroup, whose `join` files are open."""

    into: str
    join: tuple[int, ...]


class RootfsPlan(TypedDict):
    """A container's root. `label` is the SELinux label of all its file systems, or ""."""

    lowers: list[str]
    upper: str
    work: str
    volatile: bool
    label: str


class MountIdMap(TypedDict):
    """The mapping of an `idmap` bind, in ranges of (first id on disk, first id shown, count).

    The supervisor sets `namespace`, the descriptor of a user namespace with this mapping.
    """

    uids: list[tuple[int, int, int]]
    gids: list[tuple[int, int, int]]
    namespace: NotRequired[int]


class MountPlan(TypedDict):
    """See `mount_entry` in mount_options.py. The last four are there for cgroup mounts only."""

    type: str
    source: str
    destination: str
    flags: int
    data: str
    propagation: list[int]
    attributes: int
    attributes_recursive: bool
    recursive: bool
    subpath: str
    lowers: list[str]
    upper: str
    work: str
    from_sources: bool
    optional: NotRequired[bool]
    follow_links: NotRequired[bool]
    shifted: bool
    id_map: NotRequired[MountIdMap]
    unified: NotRequired[bool]
    namespaced: NotRequired[bool]
    hierarchies: NotRequired[list[tuple[str, str, str]]]
    links: NotRequired[list[tuple[str, str]]]


class UserNamespace(TypedDict):
    """A container's user namespace.

    Attributes:
        path: The path of another container's namespace, or "".
        uids: Ranges of uids, as (inside, outside, count).
        gids: Ranges of gids, as (inside, outside, count).
        root: The uid and gid of the namespace's root on the host.
        exclusive: No other container's process will enter it.
        is_sandbox: The container has all capabilities in it, to run an engine.
    """

    path: str
    uids: list[tuple[int, int, int]]
    gids: list[tuple[int, int, int]]
    root: tuple[int, int]
    exclusive: NotRequired[bool]
    is_sandbox: NotRequired[bool]


class Confinement(TypedDict):
    """The AppArmor profile and the SELinux label of a process, each "" for none."""

    apparmor: str
    selinux: str


class FilterPlan(TypedDict):
    """A seccomp filter. With `seccomp_early`, it can be loaded before the process forks and drops its privileges."""

    seccomp: bytes
    seccomp_flags: int
    seccomp_early: bool


class ProcessPlan(Confinement, FilterPlan):
    """A program and its user. Capabilities are bit masks, and `umask` is -1 if it stays unchanged."""

    args: list[str]
    env: list[str]
    cwd: str
    uid: int
    gid: int
    groups: list[int]
    umask: int
    rlimits: list[tuple[int, int, int]]
    bounding: int
    effective: int
    permitted: int
    inheritable: int
    ambient: int
    no_new_privileges: bool
    prints_exec_error: NotRequired[bool]


class StdioPlan(TypedDict):
    """The streams of a process, and its log."""

    tty: bool
    open_stdin: bool
    stdin_once: bool
    height: int
    width: int
    log: LogPlan


class StreamPlan(TypedDict):
    """What a copier gets of a process: which descriptors come with it, and its log."""

    tty: bool
    stdin_once: bool
    stdout: bool
    stderr: bool
    stdin: bool
    log: LogPlan
    log_fd: bool
    spool_fd: bool
    cache_fd: bool


class ContainerPlan(TypedDict):
    """The start of a container's first process.

    The supervisor sets `traced` and the descriptors `gate` and `sources`.
    """

    container_id: str
    exec_id: str
    run: int
    namespace_owners: dict[int, str]
    clone_flags: int
    joins: list[tuple[str, int]]
    keyring: bytes
    user_namespace: UserNamespace | None
    pid_namespace: str
    """The path of another container's pid namespace; "" if the process joins none."""
    own_pid_namespace: bool
    cgroup_namespace: bool
    loopback: bool
    cgroup: GroupPlan
    placeholder: int
    needs_holder: NotRequired[bool]
    """Whether the cgroup is a systemd scope that gets a holder (server/scope_holder.py)."""
    rootfs: RootfsPlan
    propagation: int
    root_propagation: int
    mounts: list[MountPlan]
    devices: list[tuple[str, int, int, int, int, int]] | None
    readonly: bool
    masked_paths: list[str]
    readonly_paths: list[str]
    sysctls: list[tuple[str, str]]
    hostname: str
    oom_score_adj: int | None
    process: ProcessPlan
    stdio: StdioPlan
    traced: NotRequired[bool]
    gate: NotRequired[int]
    sources: NotRequired[int]


class ExternalRuntimePlan(TypedDict):
    """The start of a container by an external OCI runtime.

    Attributes:
        config: Its config.json.
        borrowed_mounts: Folders in other containers, each with the folder in the bundle on which the runtime finds it.
    """

    container_id: str
    run: int
    namespace_owners: dict[int, str]
    runtime: str
    runtime_flags: list[str]
    config: bytes
    own_pid_namespace: bool
    cgroup: GroupPlan
    checkpoint: str
    hidden_cgroup: str
    borrowed_mounts: NotRequired[list[tuple[str, str]]]
    rootfs: RootfsPlan
    stdio: StdioPlan


class CheckpointPlan(TypedDict):
    """The processes are saved in the folder `draft`, which then becomes `path`."""

    container_id: str
    run: int
    draft: str
    path: str
    exits: bool


class ExecPlan(TypedDict):
    """An additional process. The supervisor adds the last four, which are the container's."""

    container_id: str
    exec_id: str
    run: int
    container_pid: int
    is_probe: bool
    document: bytes
    keyring: bytes
    oom_score_adj: int | None
    process: ProcessPlan
    stdio: StdioPlan
    user_namespace: NotRequired[UserNamespace | None]
    namespaces: NotRequired[int]
    cgroup: NotRequired[OpenGroup]
    traced: NotRequired[bool]


class ExitRecord(TypedDict):
    """An exit as the engine and the journal have it. The last two are missing after a restart of the supervisor."""

    container_id: str
    run: int
    exec_id: str
    exit_code: int
    oom_killed: bool
    finished_at_ns: int
    ran_for_ns: NotRequired[int]
    signal: NotRequired[int]
