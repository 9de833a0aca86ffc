"""The types of the plans that engine and supervisor exchange. Imported only under TYPE_CHECKING: at run time, plans are
plain dictionaries, and the supervisor does not load `typing`.

engine/drivers/linux/runtime/plan.py makes plans; the modules of this package execute them.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

LogPlan = dict[str, Any]
"""What a log driver needs to write or send entries; `driver` names it, and each has keys of its own (logs/)."""


class Tree(TypedDict):
    """A cgroup in one hierarchy: `root` is its mountpoint, `path` is below that."""

    root: str
    path: str
    controller: str


class GroupPlan(TypedDict):
    """A container's cgroup. join: files to which a process writes itself. writes: limits, as files and their contents.
    into: the directory in the unified hierarchy, or "". oom: the file that counts OOM kills."""

    made: bool
    trees: list[Tree]
    join: list[str]
    writes: list[tuple[str, bytes]]
    into: str
    oom: str
    device_program: bytes


class OpenGroup(TypedDict):
    """A cgroup that exists. join: open files."""

    into: str
    join: tuple[int, ...]


class RootfsPlan(TypedDict):
    """label: SELinux's for all file systems of the container, or ""."""

    lowers: list[str]
    upper: str
    work: str
    volatile: bool
    label: str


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
    shifted: bool
    unified: NotRequired[bool]
    namespaced: NotRequired[bool]
    hierarchies: NotRequired[list[tuple[str, str, str]]]
    links: NotRequired[list[tuple[str, str]]]


class UserNamespace(TypedDict):
    """path: of another container's, or "". uids, gids: (inside, outside, count). root: uid and gid of the namespace's
    root on the host."""

    path: str
    uids: list[tuple[int, int, int]]
    gids: list[tuple[int, int, int]]
    root: tuple[int, int]


class Confinement(TypedDict):
    apparmor: str
    selinux: str


class FilterPlan(TypedDict):
    """A seccomp filter. early: whether it can be loaded before the process has
    forked and given up its rights."""

    seccomp: bytes
    seccomp_flags: int
    seccomp_early: bool


class ProcessPlan(Confinement, FilterPlan):
    """Capabilities are bits."""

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


class StdioPlan(TypedDict):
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


class ContainerPlan(TypedDict):
    """The start of a container's first process. The supervisor sets `traced` and the descriptors `gate` and
    `sources`."""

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


class ForeignPlan(TypedDict):
    """The start of a container by another OCI runtime. config: its config.json."""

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
