"""The cgroups of containers: created before the fork, removed after the exit is recorded.

Owns: directories, the first writes, OOM counts, leftovers. The plan names files and bytes
(engine/drivers/linux/runtime/cgroup_plan.py).
"""

import errno
import os
import signal
import time
from itertools import groupby, islice

from . import devices_bpf, kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from .protocol.plans import GroupPlan, Tree

LEFTOVER_ATTEMPTS, LEFTOVER_PAUSE_S = 50, 0.01
HOLDER = "ishmael-holder"
"""The name of the process that keeps a systemd scope, and of its cgroup in the scope (server/scope_holder.py)."""
LEAF, VACATE_ROUNDS = "/init", 100
"""docker:dind has the same name for the cgroup of its own processes."""
OOM_CGROUPS_MAX = 250
"""v1: in how many cgroups below a container's the OOM kills are counted, which delays all other containers."""
_DELEGATED_FILES = ("cgroup.procs", "cgroup.subtree_control", "cgroup.threads", "memory.oom.group", "memory.reclaim")
"""The files of a v2 cgroup that its owner may write. Source: /sys/kernel/cgroup/delegate."""
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


def create(group: GroupPlan) -> None:
    """Create the cgroup with its limits.

    A leftover of an earlier run is removed first, because its counters belong to that run.

    Raises:
        OSError: The caller must then remove what was created.
    """
    for tree in () if group["exists"] else group["trees"]:
        if tree["controller"] == "unified":
            prepare_parent(tree["root"], os.path.dirname(tree["path"]))
        _create_directory(tree["root"], tree["path"], tree["controller"])
    for path, writes in groupby(group["writes"], lambda entry: entry[0]):
        write(path, *(data for _, data in writes))
    if group["device_program"]:
        devices_bpf.attach(unified_directory(group), group["device_program"])
    if "delegation" in group:  # Last, because a new cgroup of v1 copies the devices and processors of its parent.
        for tree in group["delegation"]["trees"]:
            _delegate(tree, group["delegation"]["owner"])


def _delegate(tree: Tree, owner: tuple[int, int]) -> None:
    """Create a cgroup in which a user can create others, and move processes between them."""
    directory = tree["root"] + tree["path"]
    is_v2 = tree["controller"] == "unified"
    if is_v2:
        vacate(os.path.dirname(directory))  # A scope of systemd still has its placeholder.
    _create_directory(tree["root"], tree["path"], tree["controller"])
    for name in (".", *os.listdir(directory)):
        if not is_v2 or name in (".", *_DELEGATED_FILES):
            os.chown(f"{directory}/{name}", *owner)


def unified_directory(group: GroupPlan) -> str:
    """Return the v2 cgroup that has a container's limits; "" if there is none."""
    return next((tree["root"] + tree["path"] for tree in group["trees"] if tree["controller"] == "unified"), "")


def _create_directory(root: str, path: str, controller: str) -> None:
    directory = root + path
    try:
        os.mkdir(directory)
    except FileNotFoundError:
        _create_parents(root, path, controller)
        os.mkdir(directory)
    except FileExistsError:
        _remove_leftover(directory)
        os.mkdir(directory)
    if controller == "cpuset":
        _inherit_cpuset(directory)


def _remove_leftover(directory: str) -> None:
    """Wait for the cgroup's last processes, which may still be exiting."""
    for _ in range(LEFTOVER_ATTEMPTS):
        try:
            remove_tree(directory)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            time.sleep(LEFTOVER_PAUSE_S)
        else:
            return
    remove_tree(directory)


def _create_parents(root: str, path: str, controller: str) -> None:
    cgroup = root
    for part in path.strip("/").split("/")[:-1]:
        cgroup += "/" + part
        os.makedirs(cgroup, exist_ok=True)
        if controller == "cpuset":
            _inherit_cpuset(cgroup)


def prepare_parent(root: str, path: str) -> None:
    """v2: create the cgroup `path` below `root` if it is missing, and let its children have all controllers.

    It may exist already, and then need not have any controller enabled.

    Raises:
        OSError: A cgroup cannot be created.
    """
    cgroup = root
    enable_controllers(cgroup)
    for part in filter(None, path.split("/")):
        cgroup += "/" + part
        if not os.path.isdir(cgroup):
            os.makedirs(cgroup, exist_ok=True)
        enable_controllers(cgroup)


def enable_controllers(directory: str) -> None:
    """v2: enable all available controllers for the children of `directory`.

    A cgroup with processes of its own is left alone, except the machine's top. It could enable only `cpu`, `cpuset`
    and `pids`, and then none of its children would accept a process.
    """
    enabled = _read(directory + "/cgroup.subtree_control").split()
    missing = [name for name in _read(directory + "/cgroup.controllers").split() if name not in enabled]
    if not missing or (not _is_machines_top(directory) and _read(directory + "/cgroup.procs")):
        return
    for name in missing:
        try:
            write(directory + "/cgroup.subtree_control", b"+" + name)
        except OSError:
            continue  # A controller that is used elsewhere. Limits that need it will fail with an error.


def _is_machines_top(directory: str) -> bool:
    return not os.path.exists(directory + "/cgroup.type")


def vacate(root: str) -> None:
    """v2: move the processes at the top of a cgroup namespace into a leaf, and enable the controllers.

    Only the machine's own top may have both processes and controllers for its children. In a container, the engine and
    its init process are at the top.

    Raises:
        OSError: The leaf cannot be created.
    """
    if _is_machines_top(root):
        return
    for _ in range(VACATE_ROUNDS):  # They may fork meanwhile.
        # Processes of other pid namespaces are listed as 0.
        pids = [pid for pid in _read(root + "/cgroup.procs").split() if pid != b"0"]
        if not pids:
            break
        os.makedirs(root + LEAF, exist_ok=True)
        for pid in pids:
            try:
                write(root + LEAF + "/cgroup.procs", pid)
            except ProcessLookupError:
                continue
    enable_controllers(root)


def _inherit_cpuset(directory: str) -> None:
    for name in ("/cpuset.cpus", "/cpuset.mems"):
        if not _read(directory + name).strip():
            write(directory + name, _read(os.path.dirname(directory) + name).strip())


def _read(path: str) -> bytes:
    """Read a short file of a cgroup. A text file of Python would take four times as long."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 1 << 16)
    finally:
        os.close(fd)


def write(path: str, *values: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        for data in values:
            os.write(fd, data)
    except OSError as error:
        value = data.decode(errors="replace")
        raise OSError(error.errno, f"failed to write {value!r} to {path}: {(error.strerror or '').lower()}") from error
    finally:
        os.close(fd)


def oom_kills(path: str) -> int:
    """Return the `oom_kill` count of memory.oom_control (v1) or memory.events (v2), including the cgroups below."""
    directory, _, name = path.rpartition("/")
    if name != "memory.oom_control" or not _has_subgroups(directory):
        return _oom_kills(path)
    # On v1, kills in cgroups that the container created are counted only there.
    return sum(_oom_kills(cgroup + "/" + name) for cgroup in walk(directory, OOM_CGROUPS_MAX))


def is_oom_kill_disabled(path: str) -> bool:
    """Whether a v1 memory.oom_control lets processes wait instead of killing them."""
    try:
        return b"oom_kill_disable 1" in _read(path)
    except OSError:
        return False


def _has_subgroups(directory: str) -> bool:
    try:
        return os.stat(directory).st_nlink > 2
    except OSError:
        return False


def _oom_kills(path: str) -> int:
    try:
        return sum(int(line[9:]) for line in _read(path).splitlines() if line.startswith(b"oom_kill "))
    except OSError, ValueError:
        return 0


def kill(group: GroupPlan) -> None:
    """SIGKILL everything in the cgroup and below, and thaw them, because on v1 a frozen process cannot exit."""
    _kill_members(group)
    for tree in group["trees"]:
        for cgroup in walk(tree["root"] + tree["path"]) if tree["controller"] == "freezer" else ():
            try:
                write(cgroup + "/freezer.state", b"THAWED")
            except OSError:
                continue  # the cgroup no longer exists, so it has no processes


def _kill_members(group: GroupPlan) -> None:
    """Kill all processes in the cgroup. Errors are ignored, because `remove` fails then."""
    for tree in group["trees"]:
        directory = tree["root"] + tree["path"]
        if tree["controller"] == "unified":
            try:
                write(directory + "/cgroup.kill", b"1")
            except OSError:
                continue
            return
    for tree in group["trees"][:1]:
        _kill_listed(tree["root"] + tree["path"])


def _kill_listed(directory: str) -> None:
    for cgroup in walk(directory):
        try:
            with open(cgroup + "/cgroup.procs") as members:
                pids = [int(line) for line in members]
        except OSError:
            continue
        for pid in pids:
            try:
                _kill_member(pid, os.path.basename(directory))
            except OSError:
                continue  # it has ended


def _kill_member(pid: int, cgroup_name: str) -> None:
    """Kill a listed process. It is checked after its pidfd is open, because the pid may have been reused."""
    pidfd = kernel.pidfd_open(pid)
    try:
        with open(f"/proc/{pid}/cgroup", "rb") as cgroups:
            if os.fsencode(f"/{cgroup_name}") in cgroups.read():
                kernel.pidfd_send_signal(pidfd, signal.SIGKILL)
    finally:
        os.close(pidfd)


def remove(group: GroupPlan) -> bool:
    """Remove the directories. Returns True if none is left, False if a process in one is still exiting (try again)."""
    removed = True
    for tree in group["trees"]:
        try:
            remove_tree(tree["root"] + tree["path"])
        except OSError as error:
            if error.errno != errno.ENOENT:
                removed = False
    return removed


def remove_tree(directory: str) -> None:
    """Remove a directory after the cgroups that the container created in it."""
    try:
        os.rmdir(directory)
    except FileNotFoundError:
        return
    except OSError:
        for cgroup in walk(directory):
            os.rmdir(cgroup)


def walk(directory: str, limit: int = 1 << 30) -> Iterator[str]:
    """Yield the paths of up to `limit` cgroups below a directory, children first, and then the directory itself.

    A container with writable cgroups can nest them deeper than recursion, paths and open descriptors allow. So only one
    directory is open at a time, and a path is valid only until the next one is requested. Going up by `..` is safe,
    because a cgroup cannot be moved to another parent.
    """
    try:
        fd = os.open(directory, _DIRECTORY)
    except OSError:
        yield directory
        return
    try:
        unvisited = [_subgroups(fd, limit)]
        limit -= len(unvisited[-1])
        while unvisited[-1] or len(unvisited) > 1:
            if not unvisited[-1]:
                unvisited.pop()
                fd = _change_directory(fd, "..")
                yield f"/proc/self/fd/{fd}/{unvisited[-1].pop()}"
                continue
            try:
                fd = _change_directory(fd, unvisited[-1][-1])
            except OSError:
                unvisited[-1].pop()  # it was removed meanwhile
            else:
                unvisited.append(_subgroups(fd, limit))
                limit -= len(unvisited[-1])
    except OSError:
        pass  # the rest was removed meanwhile
    finally:
        os.close(fd)
    yield directory


def _change_directory(fd: int, name: str) -> int:
    next_fd = os.open(name, _DIRECTORY, dir_fd=fd)
    os.close(fd)
    return next_fd


def _subgroups(fd: int, limit: int) -> list[str]:
    with os.scandir(fd) as entries:
        return list(islice((entry.name for entry in entries if entry.is_dir(follow_symlinks=False)), limit))
