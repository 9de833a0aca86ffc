"""User namespaces: resolves `userns-remap`, and creates namespaces for containers.

Owns: reading /etc/passwd, /etc/group, /etc/subuid and /etc/subgid as dockerd does; the user `dockremap`, which is
created for `default`; a network namespace owned by a new user namespace; and the check whether the host supports
id-mapped mounts.

A process with threads cannot enter a user namespace. Therefore a child is created in it, which runs only the C
library's sleep, and is killed after its namespaces were opened. If the engine dies meanwhile, the child wakes up
and exits.
"""

import errno
import grp
import os
import pwd
import shutil
import subprocess
import sys
from pathlib import Path

from engine.aggregates.values.container.id_map import KERNEL_MIN, IdMap, IdRange, joined, subordinate_ids, table
from engine.config.daemon import ConfigError
from engine.drivers.linux import libc
from engine.drivers.linux.supervisor import kernel
from engine.lib.files import closing_fd, exists

DEFAULT_USER = "dockremap"
SUBORDINATE_SIZE = 65536
SLEEP_S = 5


def id_map_of(remap: str, etc: Path = Path("/etc")) -> IdMap:
    """Resolve `--userns-remap`: `default`, or `user[:group]` by name or number.

    Raises:
        ConfigError: With dockerd's message.
    """
    if remap == "default":
        _ensure_default_user(etc)
        remap = f"{DEFAULT_USER}:{DEFAULT_USER}"
    user, group = _user_and_group(remap)
    uids = subordinate(etc / "subuid", user[0], str(user[1]))
    gids = subordinate(etc / "subgid", group[0], str(group[1]))
    if not uids:
        raise ConfigError(f"Can't create ID mappings: no subuid ranges found for user {user[0]!r}".replace("'", '"'))
    if not gids:
        raise ConfigError(f"Can't create ID mappings: no subgid ranges found for group {group[0]!r}".replace("'", '"'))
    return IdMap(uids=joined(uids), gids=joined(gids))


def _user_and_group(remap: str) -> tuple[tuple[str, int], tuple[str, int]]:
    """Return (name, id) of user and group. Without a group, the group with the user's name is used."""
    user_part, separator, group_part = remap.partition(":")
    if not user_part or (separator and not group_part) or ":" in group_part:
        raise ConfigError(f'invalid user/group specification in --userns-remap: "{remap}"')
    user = _user(user_part)
    group = _group(group_part) if separator else _group(user[0])
    if user[1] == 0 or user[0] == "root":
        raise ConfigError("userns-remap: root cannot be mapped to a user of the host")
    return user, group


def _user(text: str) -> tuple[str, int]:
    try:
        entry = pwd.getpwuid(int(text)) if text.isdecimal() else pwd.getpwnam(text)
    except KeyError as error:
        kind = "Uid" if text.isdecimal() else "Username"
        raise ConfigError(f'{kind} "{text}" lookup failed: no such user') from error
    return entry.pw_name, entry.pw_uid


def _group(text: str) -> tuple[str, int]:
    try:
        entry = grp.getgrgid(int(text)) if text.isdecimal() else grp.getgrnam(text)
    except KeyError as error:
        kind = "Gid" if text.isdecimal() else "Groupname"
        raise ConfigError(f'{kind} "{text}" lookup failed: no such group') from error
    return entry.gr_name, entry.gr_gid


def map_of_this_process() -> IdMap:
    """Return the mapping of the user namespace in which the engine runs."""

    def ranges(name: str) -> tuple[IdRange, ...]:
        lines = Path("/proc/self", name).read_text().splitlines()
        return tuple(sorted(IdRange(*map(int, line.split())) for line in lines))

    return IdMap(uids=ranges("uid_map"), gids=ranges("gid_map"))


def subordinate(path: Path, name: str, number: str) -> list[tuple[int, int]]:
    """Return (start, size) of each range of subuid(5) with this user, by name or number, lowest first.

    Lines that overlap are merged, because the kernel maps an id only once.
    """
    try:
        text = path.read_text()
    except FileNotFoundError:
        return []
    lines = sorted((start, size) for user, start, size in subordinate_ids(text) if user in (name, number))
    merged: list[range] = []
    for start, size in lines:
        if merged and start in merged[-1]:
            merged[-1] = range(merged[-1].start, max(merged[-1].stop, start + size))
        else:
            merged.append(range(start, start + size))
    return [(ids.start, ids.stop - ids.start) for ids in merged]


def _ensure_default_user(etc: Path) -> None:
    """Create `dockremap` with ranges after all existing ones, as dockerd does."""
    try:
        pwd.getpwnam(DEFAULT_USER)
    except KeyError:
        command = shutil.which("useradd")
        if command is None:
            remedy = "install the package passwd or shadow-utils"
            raise ConfigError(f"user {DEFAULT_USER} cannot be created: useradd is missing; {remedy}") from None
        result = subprocess.run(
            [command, "--system", "--user-group", "--no-create-home", "--shell", "/bin/false", DEFAULT_USER],
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        if result.returncode:
            raise ConfigError(f"user {DEFAULT_USER} cannot be created: {result.stderr.strip()}") from None
    for name in ("subuid", "subgid"):
        if not subordinate(etc / name, DEFAULT_USER, ""):
            start = _first_free_id(etc / name)
            with (etc / name).open("a") as file:
                file.write(f"{DEFAULT_USER}:{start}:{SUBORDINATE_SIZE}\n")


def _first_free_id(path: Path) -> int:
    """Return the first id after all assigned ranges."""
    lines = subordinate_ids(path.read_text() if exists(path) else "")
    return max((100_000, *(start + size for _, start, size in lines)))


def new_network_namespace(id_map: IdMap, *, is_exclusive: bool = False) -> int:
    """Return the fd of a network namespace that is owned by a new user namespace with this map.

    The user namespace exists as long as the network namespace; `kernel.owner_of` finds it.

    The kernel charges the namespaces, inotify instances and queued signals in a user namespace to the user who has
    created it, and gives that user all capabilities in it. Source: user_namespaces(7).

    Args:
        id_map: The mapping of the user namespace.
        is_exclusive: Nobody else has these ids, so their root creates the namespace. Otherwise the engine's user does.

    Raises:
        OSError: The kernel has refused, or the host has an account with the id of that root.
    """
    flags = kernel.CLONE_NEWUSER | kernel.CLONE_NEWNET
    if not is_exclusive:
        return _with_sleeper(flags, id_map, "net")
    root_uid, _ = id_map.root
    _check_no_account(root_uid)
    own_uid = os.geteuid()
    # This also makes the process undumpable, so that user cannot trace the child, which shares the engine's memory.
    kernel.set_effective_uid_of_thread(root_uid)
    try:
        return _with_sleeper(flags, id_map, "net")
    finally:
        kernel.set_effective_uid_of_thread(own_uid)


def _check_no_account(uid: int) -> None:
    try:
        account = pwd.getpwuid(uid)
    except KeyError:
        return
    problem = f"the container's root would be the host's user {account.pw_name}"
    raise OSError(errno.EPERM, f"userns=auto: {problem}: reserve ids in /etc/subuid that do not include {uid}")


_ENTER = (
    "import sys; sys.set_lazy_imports_filter(lambda *_: False); "
    "import ctypes, os; libc = ctypes.CDLL(None, use_errno=True); "
    "fd = os.open(f'/proc/{sys.argv[1]}/ns/user', os.O_RDONLY); "
    f"libc.setns(fd, {kernel.CLONE_NEWUSER}) or libc.unshare({kernel.CLONE_NEWNET}) or print('made', flush=True); "
    "sys.stdin.read()"
)


def network_namespace_owned_by(pid: int) -> int:
    """Return the fd of a network namespace that is owned by a process's user namespace.

    It is for a container that shares another's pid or IPC namespace, and therefore its user namespace. A separate
    interpreter enters the namespace, which is slow, but rarely needed. Raises OSError.
    """
    command = [sys.executable, "-S", "-E", "-I", "-c", _ENTER, str(pid)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        if process.stdout.readline() != b"made\n":
            raise OSError(errno.EPERM, os.strerror(errno.EPERM), f"/proc/{pid}/ns/user")
        return os.open(f"/proc/{process.pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def new_user_namespace(id_map: IdMap) -> int:
    return _with_sleeper(kernel.CLONE_NEWUSER, id_map, "user")


def _with_sleeper(flags: int, id_map: IdMap, kind: str) -> int:
    with libc.sleeper(flags, SLEEP_S) as pid:
        for name, ranges in (("uid_map", id_map.uids), ("gid_map", id_map.gids)):
            with open(f"/proc/{pid}/{name}", "w") as file:
                file.write(table(ranges))
        return os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY | os.O_CLOEXEC)


def check_host(data_root: str, id_map: IdMap, release: tuple[int, int]) -> None:
    """Check that the file system supports id-mapped mounts, or raise ConfigError.

    They are needed because layers are shared by all users and never rewritten.
    """
    if release < KERNEL_MIN:
        raise ConfigError("userns-remap needs Linux 5.19, for overlays of id-mapped layers")
    try:
        with closing_fd(new_user_namespace(id_map)) as namespace:
            with closing_fd(kernel.open_tree(os.fsencode(data_root), recursive=False)) as tree:
                kernel.shift_owners(tree, namespace, recursive=False)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise ConfigError(
            f"userns-remap: the file system of {data_root} does not support id-mapped mounts: {reason}"
        ) from error
