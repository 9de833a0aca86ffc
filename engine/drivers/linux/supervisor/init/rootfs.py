"""Creates a container's file tree. The container's own first process does this in its own mount namespace.

Owns: the overlay, mounts in order, /dev, pivot_root, masked and read-only paths. The input is a plan of numbers and
bytes (engine/drivers/linux/runtime/plan.py).

Every mount is first made detached, with its final flags, and then attached by `_attach_checked`. Its destination is
resolved once, with openat2(RESOLVE_IN_ROOT), so that a symbolic link in an image cannot move it outside the container's
root, and another container cannot replace the path in a shared volume meanwhile (CVE-2021-30465). Files that are
mounted over others are checked to be what their name says (CVE-2025-31133).
"""

import errno
import os
import stat

from .. import id_maps, kernel, remedies

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..protocol.plans import MountPlan, RootfsPlan

    Uids = Sequence[tuple[int, int, int]]
    """The ranges of a container's user namespace, as (inside, outside, count); empty if it has the host's."""

OPTIONS_MAX = 4000
LINKS_MAX = 40
ATTRIBUTES = 0b1111
"""ro, nosuid, nodev and noexec: the same values as flags of mount(2) and as attributes of mount_setattr(2)."""
PROC_MOUNTS = frozenset(
    b"/proc/" + name
    for name in (
        b"cpuinfo", b"diskstats", b"meminfo", b"stat", b"swaps", b"uptime", b"loadavg", b"slabinfo",
        b"sys/kernel/ns_last_pid", b"sys/crypto/fips_enabled",
    )
)  # fmt: skip
"""Only these files below /proc may be mount points. Otherwise a fake file could receive data that is meant for the
kernel, such as a security label (CVE-2019-16884, CVE-2019-19921). Source: runc libcontainer/rootfs_linux.go."""
KERNEL_FILESYSTEMS = ("proc", "sysfs", "cgroup")
"""No link may lead these elsewhere, because masks and security profiles know them by their paths."""
SUPERBLOCK_FLAGS = ((kernel.MS_RDONLY, b"ro"), (16, b"sync"), (64, b"mand"), (128, b"dirsync"))
"""Flags of mount(2), with their names for fsconfig(2)."""
MS_NOATIME, MS_NODIRATIME = 1 << 10, 1 << 11
ATTR_NOATIME, ATTR_STRICTATIME, ATTR_NODIRATIME = 0x10, 0x20, 0x80
PROC_ROOT_INODE = 1
NULL_DEVICE = os.makedev(1, 3)
DEVICE_LINKS = (
    (b"/proc/self/fd", b"fd"),
    (b"/proc/self/fd/0", b"stdin"),
    (b"/proc/self/fd/1", b"stdout"),
    (b"/proc/self/fd/2", b"stderr"),
    (b"/proc/kcore", b"core"),
    (b"pts/ptmx", b"ptmx"),
)


class MountError(OSError):
    """A mount failed. The message is for the user."""


def fd_path(fd: int) -> bytes:
    return b"/proc/self/fd/%d" % fd


def mount_overlay(layer: RootfsPlan, target: bytes) -> None:
    """Mount the overlay on `target`, or bind a complete tree if there are no lowers.

    mount(2) accepts only a page of options. More lowers are set one by one with fsconfig (Linux 6.8), or named by
    descriptors.
    """
    lowers = [os.fsencode(lower) for lower in layer["lowers"]]
    if not lowers:
        kernel.mount(os.fsencode(layer["upper"]), target, None, kernel.MS_BIND)
        return
    options = _overlay_text(lowers, layer)
    if len(options) < OPTIONS_MAX:
        kernel.mount(b"overlay", target, b"overlay", 0, options)
        return
    try:
        tree = kernel.make_filesystem(b"overlay", [(b"lowerdir+", lower) for lower in lowers] + _upper_options(layer))
    except OSError:
        kernel.mount_overlay_by_descriptors(lowers, target, _upper_text(layer))
        return
    attach(tree, target)
    os.close(tree)


def attach(tree: int, directory: bytes) -> None:
    """Mount a detached tree on a directory."""
    target = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    kernel.move_mount(tree, target)
    os.close(target)


def _overlay_text(lowers: list[bytes], layer: RootfsPlan) -> bytes:
    """Return the options of an overlay for mount(2)."""
    return b"lowerdir=%b,%b" % (b":".join(map(kernel.overlay_path, lowers)), _upper_text(layer))


def _upper_text(layer: RootfsPlan) -> bytes:
    return b",".join(_option(key, value) for key, value in _upper_options(layer))


def _option(key: bytes, value: bytes) -> bytes:
    if key == b"context":  # SELinux reads this one, and knows quotes but no escapes
        return b'context="%b"' % value
    return key + b"=" + value if value else key


def _upper_options(layer: RootfsPlan) -> list[tuple[bytes, bytes]]:
    options = [(b"upperdir", kernel.overlay_path(layer["upper"])), (b"workdir", kernel.overlay_path(layer["work"]))]
    # Set explicitly, whatever the host's defaults are: with either of them on, the upper directory alone does not show
    # what changed. userxattr, which a user namespace needs, implies both.
    options += [(b"userxattr", b"")] if kernel.UNPRIVILEGED else [(b"redirect_dir", b"off"), (b"metacopy", b"off")]
    if layer["volatile"]:
        options.append((b"volatile", b""))
    if label := layer["label"]:
        options.append((b"context", label.encode()))
    return options


def allow_another_mount(layer: RootfsPlan) -> None:
    """Remove the mark for which the kernel refuses to mount a volatile overlay a second time."""
    mark = layer["work"] + "/work/incompat/volatile"
    if layer["work"] and os.path.exists(mark + "/dirty"):
        os.unlink(mark + "/dirty")
        os.rmdir(mark)


def shift_layers(layer: RootfsPlan, mountpoint: bytes, user_namespace: int) -> RootfsPlan:
    """Return the same layers with the owners to which a user namespace maps them.

    The folder that contains all layers is mounted again on `mountpoint`, where the overlay will hide it. The owners on
    disk are unchanged.
    """
    common, moved = _layers_below(layer, os.fsdecode(mountpoint))
    tree = kernel.open_tree(os.fsencode(common), recursive=False)
    _shift_owners(tree, user_namespace, common)
    attach(tree, mountpoint)
    os.close(tree)
    return moved


def _layers_below(layer: RootfsPlan, mountpoint: str) -> tuple[str, RootfsPlan]:
    """Return the folder that contains all layers, and their paths if that folder is mounted on `mountpoint`."""
    common = os.path.commonpath([folder for folder in (*layer["lowers"], layer["upper"], layer["work"]) if folder])

    def moved(path: str) -> str:
        return f"{mountpoint}/{os.path.relpath(path, common)}"

    return common, {
        **layer,
        "lowers": [moved(path) for path in layer["lowers"]],
        "upper": moved(layer["upper"]),
        "work": moved(layer["work"]) if layer["work"] else "",
    }


def open_destination(root_fd: int, path: bytes, uids: Uids, *, directory: bool) -> int:
    """Return an O_PATH descriptor of `path` inside the root. What is missing is created: 0755, or 0644 for a file."""
    try:
        return kernel.open_in_root(root_fd, path, os.O_PATH)
    except FileNotFoundError:
        pass
    remaining = _parts(path)
    resolved = list[bytes]()
    parent = os.dup(root_fd)
    links = 0
    while remaining:
        part = remaining.pop(0)
        if part == b"..":
            resolved = resolved[:-1]
        elif target := _read_link(parent, part):
            links += 1
            if links > LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            # A link whose target does not exist yet: create the target, inside the root.
            resolved = [] if target.startswith(b"/") else resolved
            remaining = _parts(target) + remaining
        else:
            _make_missing(parent, part, uids, directory=directory or bool(remaining))
            resolved = [*resolved, part]
        os.close(parent)
        parent = kernel.open_in_root(root_fd, b"/" + b"/".join(resolved), os.O_PATH)
    return parent


def make_working_directory(root_fd: int, path: bytes, uids: Uids) -> None:
    """Create the working directory, because an image's WorkingDir need not exist.

    Other errors are reported when the process enters it.
    """
    try:
        os.close(kernel.open_in_root(root_fd, path, os.O_PATH | os.O_DIRECTORY))
    except FileNotFoundError:
        try:
            os.close(open_destination(root_fd, path, uids, directory=True))
        except PermissionError as error:
            raise MountError(error.errno, f"mkdir {os.fsdecode(path)}: permission denied") from error
    except OSError:
        return


def _parts(path: bytes) -> list[bytes]:
    return [part for part in path.split(b"/") if part not in (b"", b".")]


def _read_link(parent: int, name: bytes) -> bytes:
    try:
        return os.readlink(name, dir_fd=parent)
    except OSError:
        return b""


def _make_missing(parent: int, name: bytes, uids: Uids, *, directory: bool) -> None:
    try:
        os.stat(name, dir_fd=parent, follow_symlinks=False)
    except FileNotFoundError:
        if uids:
            _check_may_create(parent, uids)
        id_maps.create_in(parent, lambda: _make(parent, name, directory=directory))


def _check_may_create(directory: int, uids: Uids) -> None:
    """Raise PermissionError for a directory of the host in which the container could not create a file itself.

    This process has the host's privileges, but the image chooses the path, and the container would own the new file.
    """
    status = os.fstat(directory)
    is_own = any(first <= status.st_uid < first + count for _, first, count in uids)
    if not is_own and not status.st_mode & stat.S_IWOTH:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))


def _make(parent: int, name: bytes, *, directory: bool) -> None:
    if directory:
        os.mkdir(name, 0o755, dir_fd=parent)
    else:
        os.close(os.open(name, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o644, dir_fd=parent))


def mount_one(
    root_fd: int, entry: MountPlan, uids: Uids, user_namespace: int, label: str, sources: int, *, tree: int = -1
) -> None:
    """Make one mount inside the root.

    Args:
        root_fd: The container's root.
        entry: The mount. An `optional` one is left out if its source has vanished.
        uids: Limit where the mount point may be created.
        user_namespace: Maps the owners of an entry that is `shifted`, like those of the root.
        label: The SELinux label of new file systems.
        sources: The mount in which an entry with `from_sources` has its subpath.
        tree: The source of a bind, if it has been copied already.
    """
    try:
        if tree < 0 and entry["type"] == "bind":
            tree = _bind_tree(root_fd, entry, user_namespace, sources)
        elif tree < 0:
            tree = _cgroup_tree(entry) if entry["type"] == "cgroup" else _new_tree(root_fd, entry, label.encode())
        if entry["attributes"]:
            kernel.set_mount_attributes(tree, b"", entry["attributes"], recursive=entry["attributes_recursive"])
        destination = os.fsencode(entry["destination"])
        target = open_destination(root_fd, destination, uids, directory=_is_directory(tree))
        _attach_checked(root_fd, tree, target, destination, entry["type"])
        if entry["type"] == "cgroup" and not entry["unified"]:
            _attach_hierarchies(root_fd, tree, entry)
        for flag in entry["propagation"]:
            kernel.mount(None, fd_path(tree), None, flag)
        os.close(tree)
    except OSError as error:
        if not (entry.get("optional") and error.errno == errno.ENOENT):
            raise _mount_failed(entry, error) from error


def _attach_checked(root_fd: int, tree: int, target: int, destination: bytes, kind: str) -> None:
    """Attach a detached mount inside the root, unless it would replace the root or the kernel's files.

    Args:
        root_fd: The container's root.
        tree: The mount.
        target: What `destination` has resolved to. It is closed.
        destination: The path that the plan names.
        kind: The type of the mount in the plan, or "cover" for one that masks a path or makes it read-only.
    """
    if kind != "cover":
        _check_destination(root_fd, tree, target, destination, kind)
    elif os.path.samestat(os.fstat(root_fd), os.fstat(target)):
        raise MountError(errno.EINVAL, f"cannot cover {os.fsdecode(destination)}: it leads to the root")
    elif kernel.filesystem_type(target) == kernel.PROC_MAGIC and _parts(destination)[:1] != [b"proc"]:
        raise MountError(errno.EPERM, f"cannot cover {os.fsdecode(destination)}: it leads into /proc")
    if _is_directory(target) != _is_directory(tree):
        raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))  # the error of mount(2); move_mount(2) returns EINVAL
    kernel.move_mount(tree, target)
    os.close(target)


def _check_destination(root_fd: int, tree: int, target: int, destination: bytes, kind: str) -> None:
    """Check where a mount would land. This reads the host's /proc, so it cannot be used after `enter`."""
    root = os.readlink(fd_path(root_fd))
    path = os.readlink(fd_path(target)).removeprefix(root.rstrip(b"/")) or b"/"
    if kind in KERNEL_FILESYSTEMS and (_parts(path) != _parts(destination) or not _is_directory(target)):
        raise MountError(errno.ENOTDIR, f'filesystem "{kind}" must be mounted on ordinary directory')
    if path == b"/":  # It would hide /proc too.
        raise MountError(errno.EINVAL, "mountpoint is on the top of rootfs")
    if path == b"/proc" and not _is_procfs(tree):
        raise MountError(errno.EPERM, '"/proc" cannot be mounted because it is not of type proc')
    if path.startswith(b"/proc/") and path not in PROC_MOUNTS:
        raise MountError(errno.EPERM, f'"{os.fsdecode(path)}" cannot be mounted because it is inside /proc')


def _is_directory(fd: int) -> bool:
    return stat.S_ISDIR(os.fstat(fd).st_mode)


def _mount_failed(entry: MountPlan, error: OSError) -> MountError:
    message = f'error mounting "{entry["source"]}" to rootfs at "{entry["destination"]}": '
    if not isinstance(error, MountError):
        message += f"mount {entry['source']}:{entry['destination']}: "
    return MountError(error.errno, message + (error.strerror or "").lower())


def _new_tree(root_fd: int, entry: MountPlan, label: bytes) -> int:
    """Return a detached mount of a new file system."""
    kind = entry["type"]
    data = os.fsencode(entry["data"])
    if kind == "tmpfs":
        data = b",".join((_mode_of(root_fd, os.fsencode(entry["destination"])), data))
    context = label if kind in ("tmpfs", "devpts") else b""
    source = os.fsencode(entry["source"])
    try:
        try:
            tree = _make_filesystem(kind.encode(), source, entry["flags"], data, context)
        except PermissionError:
            # A user namespace gets proc and sysfs only with the options for access times of a mount that it has.
            existing = {"proc": "/proc", "sysfs": "/sys"}.get(kind)
            if existing is None or not kernel.UNPRIVILEGED:
                raise
            tree = _make_filesystem(kind.encode(), source, entry["flags"] | _atime_flags(existing), data)
    except OSError as error:
        raise remedies.for_mount(error, kind) from error
    if label and kind == "mqueue":  # It exists with the IPC namespace, so it takes no options.
        os.setxattr(fd_path(tree), "security.selinux", label)
    return tree


def _make_filesystem(kind: bytes, source: bytes, flags: int, data: bytes = b"", context: bytes = b"") -> int:
    """Like mount(2), but return the mount detached. `context` is an SELinux label."""
    options = [(b"source", source), *((name, b"") for flag, name in SUPERBLOCK_FLAGS if flags & flag)]
    options += (option.partition(b"=")[::2] for option in data.split(b",") if option)
    if context:
        options.append((b"context", context))
    attributes = flags & ATTRIBUTES
    if flags & kernel.MS_STRICTATIME:
        attributes |= ATTR_STRICTATIME
    elif flags & MS_NOATIME:
        attributes |= ATTR_NOATIME
    if flags & MS_NODIRATIME and not flags & kernel.MS_STRICTATIME:
        attributes |= ATTR_NODIRATIME
    return kernel.make_filesystem(kind, options, attributes)


def _atime_flags(path: str) -> int:
    present = os.statvfs(path).f_flag
    flags = present & (MS_NOATIME | MS_NODIRATIME)  # statvfs(3) has the same numbers for these two.
    return flags if present & (os.ST_NOATIME | os.ST_RELATIME) else flags | kernel.MS_STRICTATIME


def _mode_of(root_fd: int, path: bytes) -> bytes:
    """Return the mode of the directory that a tmpfs covers as an option for it. Later options override it."""
    try:
        covered = kernel.open_in_root(root_fd, path, os.O_PATH)
    except OSError:
        return b""
    try:
        return b"mode=%o" % stat.S_IMODE(os.fstat(covered).st_mode)
    finally:
        os.close(covered)


def _is_procfs(tree: int) -> bool:
    """Whether the mount is the root of a procfs, and not one of its folders."""
    return kernel.filesystem_type(tree) == kernel.PROC_MAGIC and os.fstat(tree).st_ino == PROC_ROOT_INODE


def _bind_tree(root_fd: int, entry: MountPlan, user_namespace: int, sources: int) -> int:
    """Return a detached copy of a bind's source. The arguments are those of `mount_one`."""
    is_shifted = user_namespace >= 0 and entry["shifted"]
    if "id_map" in entry:
        return _id_mapped_source(entry)
    if not entry["from_sources"]:
        return _shifted_bind_source(root_fd, entry, user_namespace) if is_shifted else _bind_source(root_fd, entry)
    tree = _clone_beneath(sources, os.fsencode(entry["subpath"]), recursive=False)
    if is_shifted:
        kernel.shift_owners(tree, user_namespace, recursive=False)
    return tree


def _shift_owners(tree: int, user_namespace: int, path: str, *, recursive: bool = False) -> None:
    """Like `kernel.shift_owners`, with the reason for a failure."""
    try:
        kernel.shift_owners(tree, user_namespace, recursive=recursive)
    except OSError as error:
        where = "at or below" if recursive else "at"
        if error.errno == errno.EINVAL:
            raise MountError(error.errno, f"a file system {where} {path} does not support id-mapped mounts") from error
        if error.errno == errno.EPERM:
            raise MountError(error.errno, f"a mount {where} {path} is id-mapped already, or locked") from error
        raise


def _id_mapped_source(entry: MountPlan) -> int:
    """Return the source of an `idmap` bind, detached.

    No link is followed: a container that can write to a parent could otherwise reach all files of the same owner.
    """
    root = os.open(b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    source = kernel.open_in_root(root, os.fsencode(entry["source"]), os.O_PATH, resolve=kernel.RESOLVE_NO_SYMLINKS)
    tree = kernel.open_tree(b"", dir_fd=source, recursive=entry["recursive"])
    os.close(source)
    os.close(root)
    _shift_owners(tree, entry["id_map"]["namespace"], entry["source"], recursive=entry["recursive"])
    return tree


def _shifted_bind_source(root_fd: int, entry: MountPlan, user_namespace: int) -> int:
    """Like `_bind_source`, with mapped owners. An overlay cannot be mapped itself, so the folder with its layers is."""
    if len(entry["lowers"]) <= 1 and not entry["upper"]:
        tree = _bind_source(root_fd, entry)
        _shift_owners(tree, user_namespace, entry["source"])
        return tree
    real = {path: os.path.realpath(path) for path in (*entry["lowers"], entry["upper"], entry["work"]) if path}
    common = os.path.commonpath(list(real.values()))
    base = kernel.open_tree(os.fsencode(common), recursive=False)
    kernel.shift_owners(base, user_namespace, recursive=False)
    kernel.move_mount(base, root_fd)  # for a moment: the layers of an overlay must be attached
    moved = {"": ""} | {path: f"{fd_path(base).decode()}/{os.path.relpath(real[path], common)}" for path in real}
    lowers = [moved[path] for path in entry["lowers"]]
    try:
        return _bind_source(
            base, {**entry, "lowers": lowers, "upper": moved[entry["upper"]], "work": moved[entry["work"]]}
        )
    finally:
        kernel.umount(fd_path(base))
        os.close(base)


def _bind_source(root_fd: int, entry: MountPlan) -> int:
    """Return what a bind mounts, detached: a path, a path below another, or an image's layers as one tree."""
    lowers = [os.fsencode(lower) for lower in entry["lowers"]]
    beneath = os.fsencode(entry["subpath"])
    if len(lowers) > 1 or entry["upper"]:
        layers = [(b"lowerdir+", lower) for lower in lowers]
        if entry["upper"]:
            layers += [
                (b"upperdir", kernel.overlay_path(entry["upper"])),
                (b"workdir", kernel.overlay_path(entry["work"])),
            ]
        if kernel.UNPRIVILEGED:
            layers.append((b"userxattr", b""))
        tree = kernel.make_filesystem(b"overlay", layers)
        if not beneath:
            return tree
        # Only attached mounts can be copied, so attach it to the root for a moment.
        kernel.move_mount(tree, root_fd)
        try:
            return _clone_beneath(tree, beneath, recursive=False)
        finally:
            kernel.umount(fd_path(tree))
            os.close(tree)
    source = lowers[0] if lowers else os.fsencode(entry["source"])
    if not beneath:
        return _clone_source(source, entry)
    base = os.open(source, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        return _clone_beneath(base, beneath, recursive=entry["recursive"])
    finally:
        os.close(base)


def _clone_source(source: bytes, entry: MountPlan) -> int:
    """Copy the mounts at a path. A running container may have put a link into a path since the engine checked it."""
    if entry.get("follow_links", True):
        return clone_tree(source, recursive=entry["recursive"])
    fd = kernel.open_without_links(source)
    try:
        return kernel.open_tree(b"", dir_fd=fd, recursive=entry["recursive"])
    finally:
        os.close(fd)


def _clone_beneath(base: int, path: bytes, *, recursive: bool) -> int:
    """Copy a path below another.

    A user of the volume can replace a directory by a link at any time, so the kernel must check that the path stays
    inside.
    """
    try:
        fd = kernel.open_beneath(base, path)
    except OSError as error:
        escaping = "path concatenation escapes the base directory"
        message = escaping if error.errno == errno.EXDEV else (error.strerror or "").lower()
        raise MountError(error.errno, f"cannot access path {os.fsdecode(path)}: {message}") from error
    try:
        return kernel.open_tree(b"", dir_fd=fd, recursive=recursive)
    finally:
        os.close(fd)


def _locate(source: bytes) -> tuple[bytes, bytes]:
    """Return the mount namespace of a bind's source (b"" for this process's), and its path there.

    `/proc/<pid>/root/...` is in another container's mount namespace, whose mounts can only be copied from inside it.
    `/proc/<pid>/fd/<fd>/root/...` is the same through a descriptor of the container's folder in /proc.
    """
    process, is_in_root, path = source.partition(b"/root/")
    if is_in_root and process.startswith(b"/proc/") and process[6:].replace(b"/fd/", b"", 1).isdigit():
        return process + b"/ns/mnt", b"/" + path
    return b"", source


def clone_tree(source: bytes, *, recursive: bool) -> int:
    """Return a detached copy of the mounts at `source`."""
    namespace, path = _locate(source)
    if not namespace:
        return kernel.open_tree(path, recursive=recursive)
    own_namespace = os.open(b"/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
    other_namespace = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    kernel.setns(other_namespace, kernel.CLONE_NEWNS)
    try:
        return kernel.open_tree(path, recursive=recursive)
    finally:
        kernel.setns(own_namespace, kernel.CLONE_NEWNS)
        os.close(own_namespace)
        os.close(other_namespace)


def _cgroup_tree(entry: MountPlan) -> int:
    """Return the detached mount of cgroup v2, or for v1 a tmpfs with a mount point for each hierarchy."""
    flags = entry["flags"] & ~kernel.MS_RDONLY
    if entry["unified"]:
        return _make_filesystem(b"cgroup2", b"cgroup", flags)
    tree = _make_filesystem(b"tmpfs", b"tmpfs", flags, b"mode=755")
    for name, _, _ in entry["hierarchies"]:
        _make(tree, name.encode(), directory=True)
    for name, link in entry["links"]:
        os.symlink(name, link, dir_fd=tree)
    return tree


def _attach_hierarchies(root_fd: int, top: int, entry: MountPlan) -> None:
    """Mount the hierarchies of cgroup v1. Without a cgroup namespace, the container's own are bound, as in runc."""
    for name, options, own_cgroup in entry["hierarchies"]:
        if entry["namespaced"]:
            source = name if options.startswith("none,") else "cgroup"
            tree = _make_filesystem(b"cgroup", source.encode(), entry["flags"], options.encode())
        else:
            tree = kernel.open_tree(own_cgroup.encode(), recursive=True)
            kernel.set_mount_attributes(tree, b"", entry["flags"] & ATTRIBUTES, recursive=True)
        destination = os.fsencode(f"{entry['destination']}/{name}")
        _attach_checked(root_fd, tree, kernel.open_beneath(top, name.encode()), destination, "cgroup")
        os.close(tree)


def make_devices(root_fd: int, devices: list[tuple[str, int, int, int, int, int]], uids: Uids) -> None:
    """Create device nodes and the usual links in /dev.

    What exists at one of these paths stays as it is, as in runc: the path may be in a bind or a volume, or be a mount.

    Args:
        root_fd: The container's root.
        devices: Each is (path, mode with type, major, minor, uid, gid). The uid -1 stands for the container's root.
        uids: Limit where directories may be created.
    """
    previous_umask = os.umask(0)
    for path, mode, major, minor, uid, gid in devices:
        parent, name = _locate_device(root_fd, path, uids)
        try:
            os.mknod(name, mode, os.makedev(major, minor), dir_fd=parent)
            if uid >= 0:
                _set_owner_of_new_node(parent, name, mode, os.makedev(major, minor), (uid, gid))
        except FileExistsError:
            continue
        except OSError as error:
            raise MountError(error.errno, f"error creating device {path}: {(error.strerror or '').lower()}") from error
        finally:
            os.close(parent)
    parent = _open_device_directory(root_fd, b"/dev", uids)
    for target, link in DEVICE_LINKS:
        if link == b"core" and not os.path.exists(target):
            continue  # a kernel without CONFIG_PROC_KCORE; source: runc libcontainer/rootfs_linux.go
        try:
            os.symlink(target, link, dir_fd=parent)
        except FileExistsError:
            continue
    os.close(parent)
    os.umask(previous_umask)


def _locate_device(root_fd: int, path: str, uids: Uids) -> tuple[int, str]:
    """Return a descriptor of the directory in which to create a device, and the device's name in it.

    If `path` is a link to a name directly in /dev, as those in a bind of /dev/serial/by-id are, the device gets that
    name. Other links are not followed, because they could lead the device into a directory of the host.
    """
    directory, name = os.path.split(path)
    parent = _open_device_directory(root_fd, os.fsencode(directory or "/"), uids)
    link = os.fsdecode(_read_link(parent, os.fsencode(name)))
    if not link:
        return parent, name
    target_directory, target_name = os.path.split(os.path.normpath(os.path.join(directory, link)))
    if target_directory != "/dev":
        return parent, name
    os.close(parent)
    return _open_device_directory(root_fd, b"/dev", uids), target_name


def _set_owner_of_new_node(parent: int, name: str, mode: int, device: int, owner: tuple[int, int]) -> None:
    """Set the owner, and the mode that a default ACL may have reduced.

    In a shared volume, another container can put a different file in the node's place, which is left alone.
    """
    node = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
    try:
        status = os.fstat(node)
        if stat.S_IFMT(status.st_mode) == stat.S_IFMT(mode) and status.st_rdev == device:
            os.chown(fd_path(node), *owner)
            os.chmod(fd_path(node), stat.S_IMODE(mode))
    finally:
        os.close(node)


def _open_device_directory(root_fd: int, path: bytes, uids: Uids) -> int:
    """Like `open_destination`, but an image must not lead devices into a bind through a link (CVE-2026-41579).

    Without a user namespace, the path of a `--device` outside /dev may have links.
    """
    directory = open_destination(root_fd, path, uids, directory=True)
    if not uids and path != b"/dev":
        return directory
    os.close(directory)
    try:
        return kernel.open_in_root(root_fd, path, os.O_PATH, resolve=kernel.RESOLVE_NO_SYMLINKS)
    except OSError as error:
        raise MountError(error.errno, f"cannot create devices in {os.fsdecode(path)}: it is a symbolic link") from error


def enter(root: bytes) -> None:
    """Make `root` the root directory, and unmount the host's tree."""
    old_root = os.open(b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    os.chdir(root)
    kernel.pivot_root(b".", b".")
    os.fchdir(old_root)
    os.close(old_root)
    kernel.umount(b".")
    os.chdir(b"/")


def mask(paths: list[str]) -> None:
    """Hide each path: an empty read-only tmpfs over a directory, /dev/null over a file. Missing ones are skipped.

    Raises:
        OSError: The container has no /dev/null, even if there is nothing to hide. runc does not start it either.
    """
    root = os.open(b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    null = _open_null()
    for path in paths:
        try:
            target = kernel.open_in_root(root, os.fsencode(path), os.O_PATH)
        except FileNotFoundError, NotADirectoryError:
            continue
        if _is_directory(target):
            tree = _make_filesystem(b"tmpfs", b"tmpfs", kernel.MS_RDONLY)
        else:
            tree = kernel.open_tree(b"", recursive=False, dir_fd=null)
        _attach_checked(root, tree, target, os.fsencode(path), "cover")
        os.close(tree)
    os.close(null)
    os.close(root)


def _open_null() -> int:
    """Open the container's /dev/null, and check it: a volume on /dev may have another file with this name."""
    null = os.open(b"/dev/null", os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    status = os.fstat(null)
    if not stat.S_ISCHR(status.st_mode) or status.st_rdev != NULL_DEVICE:
        raise MountError(errno.ENODEV, "/dev/null is not the null device")
    return null


def make_readonly(paths: list[str]) -> None:
    root = os.open(b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    for path in paths:
        try:
            target = kernel.open_in_root(root, os.fsencode(path), os.O_PATH)
        except FileNotFoundError, NotADirectoryError:
            continue
        tree = kernel.open_tree(b"", recursive=True, dir_fd=target)
        kernel.set_mount_attributes(tree, b"", kernel.MOUNT_ATTR_RDONLY, recursive=True)
        _attach_checked(root, tree, target, os.fsencode(path), "cover")
        os.close(tree)
    os.close(root)


def clone_shared_binds(mounts: list[MountPlan]) -> dict[int, int]:
    """Return detached copies of the sources of binds that propagate to the host, by their index in `mounts`.

    They must be copied while their sources are still peers of the host's mounts.
    """
    trees = {}
    for index, entry in enumerate(mounts):
        is_plain = entry["type"] == "bind" and not (entry["subpath"] or entry["shifted"])
        if is_plain and any(flag & kernel.MS_SHARED for flag in entry["propagation"]):
            try:
                if "id_map" in entry:
                    trees[index] = _id_mapped_source(entry)
                else:
                    trees[index] = _clone_source(os.fsencode(entry["source"]), entry)
            except OSError as error:
                raise _mount_failed(entry, error) from error
    return trees
