"""Makes a container's file tree the root of a worker, before the worker is confined.

After that, every path has the same meaning as inside the container, and no link leads out. The kernel's own file
systems are hidden: they contain no files of the container, and dockerd's view omits them too.

Source: moby daemon/containerfs_linux.go.
"""

import contextlib
import os
from collections.abc import Sequence

from engine.drivers.linux import mountinfo
from engine.drivers.linux.libc import openat2
from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.sandbox.root import cover, enter_empty_root
from engine.drivers.linux.storage.tasks.fields import RootFields
from engine.drivers.linux.supervisor import id_maps, kernel
from engine.drivers.linux.supervisor.confinement.plans import Mount
from engine.drivers.linux.supervisor.confinement.root import NO_DEVICES, NO_PROGRAMS, unshare_mounts
from engine.lib.files import closing_fd

_KERNEL_FILE_SYSTEMS = frozenset(
    "binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts efivarfs mqueue proc securityfs sysfs tracefs".split()
)
_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


def enter(fields: RootFields[str, int], mounts: Sequence[Mount]) -> list[Mount]:
    """Change the root, and return it as the only tree of the task. No descriptor of the host stays open.

    Raises:
        TaskError: The container has just ended, or the path is in a bind whose owners cannot be mapped.
    """
    own_process = os.open("/proc/self", _DIRECTORY)
    process = fields["process"]
    attributes = NO_DEVICES | NO_PROGRAMS | (0 if fields["writable"] else kernel.MOUNT_ATTR_RDONLY)
    if process is not None and fields["with_mounts"]:
        _enter_running(process, own_process, attributes)
    elif process is None or not _enter_bare_root(process, own_process, attributes):
        _enter_stopped(fields, mounts)
        _restrict_tree(own_process, attributes)
    kernel.close_all_but({0, 1, 2})
    if fields["writable"] and (owner := mapped_owner(fields)):
        kernel.act_as(*owner)  # Root cannot create files there.
    return [{"target": "/", "writable": fields["writable"]}]


def mapped_owner(fields: RootFields[str, int]) -> tuple[int, int] | None:
    """Return the owner of the `idmap` bind that contains the task's path, if there is one. Call it after `enter`."""
    if not fields["id_mapped"] or "\0" in fields["path"]:
        return None
    path = os.path.realpath("/" + fields["path"]) + "/"
    mount_points = ((os.path.realpath(destination) + "/", destination) for _, destination, _ in fields["mounts"])
    _, innermost = max((point for point in mount_points if path.startswith(point[0])), default=("", ""))
    if innermost not in fields["id_mapped"]:
        return None
    status = os.stat(innermost)
    return status.st_uid, status.st_gid


def _enter_running(process: int, own_process: int, attributes: int) -> None:
    try:
        mount_namespace = os.open("ns/mnt", os.O_RDONLY, dir_fd=process)
        user_namespace = os.open("ns/user", os.O_RDONLY, dir_fd=process)
        root = os.open("root", _DIRECTORY, dir_fd=process)
        _refuse_proc(root)
        is_confined_to_folder = not _has_mount_as_root(process)
    except FileNotFoundError, ProcessLookupError:
        raise TaskError("conflict", "container is not running") from None
    kernel.setns(mount_namespace, kernel.CLONE_NEWNS)
    if not is_confined_to_folder:  # After a chroot such as haproxy's, execs still get the namespace's root.
        os.fchdir(root)  # The working directory moves into the copy of the namespace.
    unshare_mounts()
    os.chroot(".")
    _restrict_tree(own_process, attributes)
    if not os.path.samestat(os.fstat(user_namespace), os.stat("ns/user", dir_fd=own_process)):
        # From here on, owners are those that the container sees, in archives and on files.
        kernel.setns(user_namespace, kernel.CLONE_NEWUSER)
        os.setgroups(())
        os.setresgid(0, 0, 0)
        os.setresuid(0, 0, 0)


def _has_mount_as_root(process: int) -> bool:
    return any(mount.mount_point == "/" for mount in mountinfo.read("mountinfo", dir_fd=process))


def _refuse_proc(root: int) -> None:
    if kernel.filesystem_type(root) == kernel.PROC_MAGIC:  # The first process has changed its root.
        raise TaskError("invalid", "the root of the container is inside /proc")


def _enter_bare_root(process: int, own_process: int, attributes: int) -> bool:
    """Enter the root of a running container without the mounts below it.

    The kernel would warn if its layers were mounted a second time.

    Returns:
        False if the container has just ended, or has a user namespace. There it could mount the kernel's files on its
        root, which this process would read as the host's root.
    """
    own_namespace = os.open("ns/mnt", os.O_RDONLY, dir_fd=own_process)
    try:
        if not os.path.samestat(os.stat("ns/user", dir_fd=process), os.stat("ns/user", dir_fd=own_process)):
            return False
        kernel.setns(os.open("ns/mnt", os.O_RDONLY, dir_fd=process), kernel.CLONE_NEWNS)
        tree = kernel.open_tree(b"/", recursive=False)
    except OSError:
        kernel.setns(own_namespace, kernel.CLONE_NEWNS)
        return False
    kernel.set_mount_attributes(tree, b"", attributes, recursive=False)
    os.fchdir(tree)
    os.chroot(".")
    return True


def _enter_stopped(fields: RootFields[str, int], mounts: Sequence[Mount]) -> None:
    # The mount points are resolved in the empty root, so even a mistake here could not reach the host.
    enter_empty_root(mounts)
    root = os.open(fields["root"], _DIRECTORY)
    unmapped = _cover_unmapped(fields, mounts)
    for source, destination, _ in sorted(fields["mounts"], key=lambda mount: mount[1].count("/")):
        is_left_out = any(destination.startswith(f"{parent}/") for parent in unmapped)
        if os.path.exists(source) and _is_mounted(source) and not is_left_out:  # It may be optional.
            tree = kernel.open_tree(os.fsencode(source), recursive=True)
            target = _mount_point(root, source, destination)
            kernel.move_mount(tree, target)
            os.close(target)
            os.close(tree)
    with contextlib.suppress(OSError):  # If a file is in the way, the start reports it.
        _make_directories(root, os.fsencode(fields["working_directory"].strip("/")))
    if fields["readonly"]:
        kernel.set_mount_attributes(root, b"", kernel.MOUNT_ATTR_RDONLY, recursive=False)
    os.fchdir(root)
    os.chroot(".")
    for destination in unmapped if "\0" not in fields["path"] else ():
        if f"{os.path.realpath('/' + fields['path'])}/".startswith(f"{os.path.realpath(destination)}/"):
            reason = "its file system does not support id-mapped mounts"
            raise TaskError("conflict", f"{destination} can be reached only while the container runs: {reason}")


def _cover_unmapped(fields: RootFields[str, int], mounts: Sequence[Mount]) -> list[str]:
    """Replace the binds whose owners could not be mapped by empty, read-only ones, and return their destinations.

    In the real ones this process would be the host's root, wherever the container's links lead it.
    """
    sources = {mount["target"] for mount in mounts if mount.get("needs_id_map") and not _is_mounted(mount["target"])}
    for source in filter(os.path.isdir, sources):
        cover(os.fsencode(source))
    return [destination for source, destination, _ in fields["mounts"] if source in sources]


def _is_mounted(tree: str) -> bool:
    return os.stat(tree).st_dev != os.stat("/").st_dev


def _restrict_tree(own_process: int, attributes: int) -> None:
    _refuse_proc(os.open("/", _DIRECTORY))
    mounts = mountinfo.read("mountinfo", dir_fd=own_process)
    for path in sorted(mount.mount_point for mount in mounts if mount.file_system in _KERNEL_FILE_SYSTEMS):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # It is hidden already, or a single file.
            cover(os.fsencode(path))
    kernel.set_mount_attributes(-1, b"/", attributes, recursive=True)


def _mount_point(root: int, source: str, destination: str) -> int:
    """Return an fd of the destination inside the root; creates it if it is missing."""
    path = os.fsencode(destination.strip("/")) or b"."
    try:
        return openat2(root, path, os.O_PATH)
    except FileNotFoundError:
        pass
    if os.path.isdir(source):
        _make_directories(root, path)
    else:
        _make_directories(root, path.rpartition(b"/")[0])
        _make_file(root, path)
    return openat2(root, path, os.O_PATH)


def _make_file(root: int, path: bytes) -> None:
    with closing_fd(openat2(root, path.rpartition(b"/")[0] or b".", os.O_PATH | os.O_DIRECTORY)) as directory:
        flags = os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK
        id_maps.create_in(directory, lambda: os.close(openat2(root, path, flags, mode=0o755)))


def _make_directories(root: int, path: bytes) -> None:
    parts = path.split(b"/") if path else []
    for depth in range(len(parts)):
        _make_directory(root, b"/".join(parts[: depth + 1]))


def _make_directory(root: int, path: bytes) -> None:
    parent, _, base = path.rpartition(b"/")
    with closing_fd(openat2(root, parent or b".", os.O_PATH | os.O_DIRECTORY)) as directory:
        with contextlib.suppress(FileExistsError):
            id_maps.create_in(directory, lambda: os.mkdir(base, 0o755, dir_fd=directory))
