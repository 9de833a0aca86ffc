"""Creates a container's file tree. The container's own first process does this in its own mount namespace.

Owns: the overlay, mounts in order, /dev, pivot_root, masked and read-only paths. The input is a plan of numbers and
bytes (engine/drivers/linux/runtime/plan.py).

Each path inside the container is resolved with openat2(RESOLVE_IN_ROOT), and mounts go through its descriptor, so that
a symbolic link in an image cannot move a mount outside the container's root. No path is resolved twice, because another
container could replace it in a shared volume meanwhile (CVE-2021-30465). Files that are mounted over others are checked
to be what their name says (CVE-2025-31133).
"""

from __future__ import annotations

import errno
import os
import stat

from .. import kernel as k

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..protocol.plans import MountPlan, RootfsPlan

OPTIONS_MAX = 4000
LINKS_MAX = 40
ATTRIBUTES = 0b1111
"""ro, nosuid, nodev and noexec: the same values as flags of mount(2) and as attributes of mount_setattr(2)."""
PROC_MOUNTS = frozenset(
    b"/proc/" + name
    for name in (
        b"cpuinfo", b"diskstats", b"meminfo", b"stat", b"swaps", b"uptime", b"loadavg", b"slabinfo", b"net/dev",
        b"sys/kernel/ns_last_pid", b"sys/crypto/fips_enabled",
    )
)  # fmt: skip
"""Only these files below /proc may be mount points. Otherwise a fake file could receive data that is meant for the
kernel, such as a security label (CVE-2019-16884, CVE-2019-19921). Source: runc libcontainer/rootfs_linux.go."""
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


def through(fd: int) -> bytes:
    return b"/proc/self/fd/%d" % fd


def mount_overlay(layer: RootfsPlan, target: bytes) -> None:
    """Mount the overlay on `target`, or a complete tree if there are no lowers. mount(2) accepts only a page of
    options. More lowers are set one by one with fsconfig (Linux 6.8), or named by descriptors."""
    lowers = [os.fsencode(lower) for lower in layer["lowers"]]
    if not lowers:
        k.mount(os.fsencode(layer["upper"]), target, None, k.MS_BIND)
        return
    joined = overlay_text(lowers, layer)
    if len(joined) < OPTIONS_MAX:
        k.mount(b"overlay", target, b"overlay", 0, joined)
        return
    try:
        tree = k.make_filesystem(b"overlay", [(b"lowerdir+", lower) for lower in lowers] + _upper_options(layer))
    except OSError:
        k.mount_overlay_by_descriptors(lowers, target, _upper_text(layer))
        return
    attach(tree, target)
    os.close(tree)


def attach(tree: int, directory: bytes) -> None:
    """Mount a detached tree on a directory."""
    target = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    k.move_mount(tree, target)
    os.close(target)


def overlay_text(lowers: list[bytes], layer: RootfsPlan) -> bytes:
    """Return the options of an overlay for mount(2)."""
    return b"lowerdir=%b,%b" % (b":".join(map(_escaped, lowers)), _upper_text(layer))


def _upper_text(layer: RootfsPlan) -> bytes:
    return b",".join(_option(key, value) for key, value in _upper_options(layer))


def _option(key: bytes, value: bytes) -> bytes:
    if key == b"context":  # SELinux reads this one, and knows quotes but no escapes
        return b'context="%b"' % value
    return key + b"=" + _escaped(value) if value else key


def _upper_options(layer: RootfsPlan) -> list[tuple[bytes, bytes]]:
    options = [(b"upperdir", os.fsencode(layer["upper"])), (b"workdir", os.fsencode(layer["work"]))]
    # Set explicitly, whatever the host's defaults are: with either of them on, the upper directory alone does not show
    # what changed. userxattr, which a user namespace needs, implies both.
    options += [(b"userxattr", b"")] if k.UNPRIVILEGED else [(b"redirect_dir", b"off"), (b"metacopy", b"off")]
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


def shift_layers(layer: RootfsPlan, place: bytes, user_namespace: int) -> RootfsPlan:
    """Return the same layers with the owners to which a user namespace maps them. The folder that contains all layers
    is mounted again on `place`, where the overlay will hide it. The owners on disk are unchanged."""
    folders = [folder for folder in (*layer["lowers"], layer["upper"], layer["work"]) if folder]
    common = os.path.commonpath(folders)
    tree = k.open_tree(os.fsencode(common), recursive=False)
    k.shift_owners(tree, user_namespace, recursive=False)
    attach(tree, place)
    os.close(tree)

    def moved(path: str) -> str:
        return f"{os.fsdecode(place)}/{os.path.relpath(path, common)}"

    return {
        **layer,
        "lowers": [moved(path) for path in layer["lowers"]],
        "upper": moved(layer["upper"]),
        "work": moved(layer["work"]) if layer["work"] else "",
    }


def _escaped(path: bytes) -> bytes:
    return path.replace(b"\\", b"\\\\").replace(b":", b"\\:").replace(b",", b"\\,")


def open_destination(root_fd: int, path: bytes, *, directory: bool) -> int:
    """Return an O_PATH descriptor of `path` inside the root; creates it if it is missing (directories and files with
    mode 0755)."""
    try:
        return k.open_in_root(root_fd, path, os.O_PATH)
    except FileNotFoundError:
        pass
    todo, done = _parts(path), list[bytes]()
    parent = os.dup(root_fd)
    links = 0
    while todo:
        part = todo.pop(0)
        if part == b"..":
            done = done[:-1]
        elif target := _link(parent, part):
            links += 1
            if links > LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            # A link whose target does not exist yet: create the target, inside the root.
            done = [] if target.startswith(b"/") else done
            todo = _parts(target) + todo
        else:
            _make_missing(parent, part, directory=directory or bool(todo))
            done = [*done, part]
        os.close(parent)
        parent = k.open_in_root(root_fd, b"/" + b"/".join(done), os.O_PATH)
    return parent


def make_working_directory(root_fd: int, path: bytes) -> None:
    """Create the working directory, because an image's WorkingDir need not exist. Other errors are reported when the
    process enters it."""
    try:
        os.close(k.open_in_root(root_fd, path, os.O_PATH | os.O_DIRECTORY))
    except FileNotFoundError:
        os.close(open_destination(root_fd, path, directory=True))
    except OSError:
        return


def _parts(path: bytes) -> list[bytes]:
    return [part for part in path.split(b"/") if part not in (b"", b".")]


def _link(parent: int, name: bytes) -> bytes:
    try:
        return os.readlink(name, dir_fd=parent)
    except OSError:
        return b""


def _make_missing(parent: int, name: bytes, *, directory: bool) -> None:
    try:
        os.stat(name, dir_fd=parent, follow_symlinks=False)
    except FileNotFoundError:
        _make(parent, name, directory=directory)


def _make(parent: int, name: bytes, *, directory: bool) -> None:
    if directory:
        os.mkdir(name, 0o755, dir_fd=parent)
    else:
        os.close(os.open(name, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o755, dir_fd=parent))


def mount_one(root_fd: int, entry: MountPlan, user_namespace: int = -1, label: str = "", sources: int = -1) -> None:
    """user_namespace: maps the owners of an entry that is `shifted`, like those of the root. label: SELinux's for new
    file systems. sources: the mount in which an entry with `from_sources` has its subpath."""
    destination = os.fsencode(entry["destination"])
    try:
        if entry["type"] == "bind":
            is_shifted = user_namespace >= 0 and entry["shifted"]
            if entry["from_sources"]:
                tree = _clone_beneath(sources, os.fsencode(entry["subpath"]), recursive=False)
                if is_shifted:
                    k.shift_owners(tree, user_namespace, recursive=False)
            else:
                tree = _shifted_tree(root_fd, entry, user_namespace) if is_shifted else _tree(root_fd, entry)
            _bind(root_fd, entry, destination, tree)
        elif entry["type"] == "cgroup":
            _cgroup(root_fd, entry, destination)
        else:
            _filesystem(root_fd, entry, destination, label.encode())
    except OSError as error:
        words = f'error mounting "{entry["source"]}" to rootfs at "{entry["destination"]}": '
        if not isinstance(error, MountError):
            words += f"mount {entry['source']}:{entry['destination']}: "
        raise MountError(error.errno, words + (error.strerror or "").lower()) from error


def _filesystem(root_fd: int, entry: MountPlan, destination: bytes, label: bytes) -> None:
    if entry["type"] in ("proc", "sysfs"):
        _refuse_links(root_fd, destination, entry["type"])
    flags, data = entry["flags"], os.fsencode(entry["data"])
    if entry["type"] == "tmpfs":
        data = b",".join(filter(None, (_mode_of(root_fd, destination), data)))
    if label and entry["type"] in ("tmpfs", "devpts"):
        data = b",".join(filter(None, (data, _option(b"context", label))))
    target = open_destination(root_fd, destination, directory=True)
    _refuse_proc(root_fd, target, -1 if entry["type"] == "proc" else None)
    k.mount(os.fsencode(entry["source"]), through(target), entry["type"].encode(), flags, data)
    os.close(target)
    if label and entry["type"] == "mqueue":  # it exists with the IPC namespace, so it takes no options
        top = k.open_in_root(root_fd, destination, os.O_PATH)
        os.setxattr(through(top), "security.selinux", label)
        os.close(top)
    _finish(root_fd, entry, destination)


def _mode_of(root_fd: int, path: bytes) -> bytes:
    """Return the mode of the directory that a tmpfs covers as an option for it. Later options override it."""
    try:
        covered = k.open_in_root(root_fd, path, os.O_PATH)
    except OSError:
        return b""
    try:
        return b"mode=%o" % stat.S_IMODE(os.fstat(covered).st_mode)
    finally:
        os.close(covered)


def _refuse_links(root_fd: int, path: bytes, kind: str) -> None:
    try:
        os.close(k.open_in_root(root_fd, path, os.O_PATH | os.O_DIRECTORY, resolve=k.RESOLVE_NO_SYMLINKS))
    except FileNotFoundError:
        return
    except OSError as error:
        raise MountError(error.errno, f'filesystem "{kind}" must be mounted on ordinary directory') from error


def _refuse_proc(root_fd: int, target: int, source: int | None) -> None:
    """Refuse mounts at or below /proc that would replace the kernel's files. source: of a bind; -1 for a new procfs,
    None for others."""
    root = os.readlink(through(root_fd))
    path = os.readlink(through(target)).removeprefix(root.rstrip(b"/")) or b"/"
    if path == b"/":  # It would hide /proc too.
        raise MountError(errno.EINVAL, "mountpoint is on the top of rootfs")
    if path == b"/proc":
        if source is None or (source >= 0 and not _is_procfs(source)):
            raise MountError(errno.EPERM, f'"{os.fsdecode(path)}" cannot be mounted because it is not of type proc')
    elif path.startswith(b"/proc/") and path not in PROC_MOUNTS:
        raise MountError(errno.EPERM, f'"{os.fsdecode(path)}" cannot be mounted because it is inside /proc')


def _is_procfs(tree: int) -> bool:
    """Whether the mount is the root of a procfs, and not one of its folders."""
    return k.filesystem_type(tree) == k.PROC_MAGIC and os.fstat(tree).st_ino == PROC_ROOT_INODE


def _bind(root_fd: int, entry: MountPlan, destination: bytes, tree: int) -> None:
    if entry["attributes"]:
        k.set_mount_attributes(tree, b"", entry["attributes"], recursive=entry["attributes_recursive"])
    directory = stat.S_ISDIR(os.fstat(tree).st_mode)
    target = open_destination(root_fd, destination, directory=directory)
    _refuse_proc(root_fd, target, tree)
    if stat.S_ISDIR(os.fstat(target).st_mode) != directory:
        raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))  # the error of mount(2); move_mount(2) returns EINVAL
    k.move_mount(tree, target)
    for flag in entry["propagation"]:
        k.mount(None, through(tree), None, flag)
    os.close(target)
    os.close(tree)


def _shifted_tree(root_fd: int, entry: MountPlan, user_namespace: int) -> int:
    """Like `_tree`, with mapped owners. An overlay cannot be mapped itself, so the folder with its layers is."""
    if len(entry["lowers"]) <= 1 and not entry["upper"]:
        tree = _tree(root_fd, entry)
        k.shift_owners(tree, user_namespace, recursive=False)
        return tree
    real = {path: os.path.realpath(path) for path in (*entry["lowers"], entry["upper"], entry["work"]) if path}
    common = os.path.commonpath(list(real.values()))
    base = k.open_tree(os.fsencode(common), recursive=False)
    k.shift_owners(base, user_namespace, recursive=False)
    k.move_mount(base, root_fd)  # for a moment: the layers of an overlay must be attached
    moved = {"": ""} | {path: f"{through(base).decode()}/{os.path.relpath(real[path], common)}" for path in real}
    lowers = [moved[path] for path in entry["lowers"]]
    try:
        return _tree(base, {**entry, "lowers": lowers, "upper": moved[entry["upper"]], "work": moved[entry["work"]]})
    finally:
        k.umount(through(base))
        os.close(base)


def _tree(root_fd: int, entry: MountPlan) -> int:
    """Return what a bind mounts, detached: a path, a path below another, or an image's layers as one tree."""
    lowers, beneath = [os.fsencode(lower) for lower in entry["lowers"]], os.fsencode(entry["subpath"])
    if len(lowers) > 1 or entry["upper"]:
        layers = [(b"lowerdir+", lower) for lower in lowers]
        if entry["upper"]:
            layers += [(b"upperdir", os.fsencode(entry["upper"])), (b"workdir", os.fsencode(entry["work"]))]
        if k.UNPRIVILEGED:
            layers.append((b"userxattr", b""))
        tree = k.make_filesystem(b"overlay", layers)
        if not beneath:
            return tree
        # Only attached mounts can be copied, so attach it to the root for a moment.
        k.move_mount(tree, root_fd)
        try:
            return _clone_beneath(tree, beneath, recursive=False)
        finally:
            k.umount(through(tree))
            os.close(tree)
    source = lowers[0] if lowers else os.fsencode(entry["source"])
    if not beneath:
        return _clone_tree(source, recursive=entry["recursive"])
    base = os.open(source, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        return _clone_beneath(base, beneath, recursive=entry["recursive"])
    finally:
        os.close(base)


def _clone_beneath(base: int, path: bytes, *, recursive: bool) -> int:
    """Copy a path below another. A user of the volume can replace a directory by a link at any time, so the kernel must
    check that the path stays inside."""
    try:
        found = k.open_beneath(base, path)
    except OSError as error:
        escaping = "path concatenation escapes the base directory"
        words = escaping if error.errno == errno.EXDEV else (error.strerror or "").lower()
        raise MountError(error.errno, f"cannot access path {os.fsdecode(path)}: {words}") from error
    try:
        return k.open_tree(b"", dir_fd=found, recursive=recursive)
    finally:
        os.close(found)


def locate(source: bytes) -> tuple[bytes, bytes]:
    """Return the mount namespace of a bind's source (b"" for the own), and its path there. `/proc/<pid>/root/...` is in
    another container's mount namespace, whose mounts can only be copied from inside it. `/proc/<pid>/fd/<fd>/root/...`
    is the same through a descriptor of the container's folder in /proc."""
    process, is_in_root, path = source.partition(b"/root/")
    if is_in_root and process.startswith(b"/proc/") and process[6:].replace(b"/fd/", b"", 1).isdigit():
        return process + b"/ns/mnt", b"/" + path
    return b"", source


def _clone_tree(source: bytes, *, recursive: bool) -> int:
    """Return a detached copy of the mounts at `source`."""
    namespace, path = locate(source)
    if not namespace:
        return k.open_tree(path, recursive=recursive)
    own = os.open(b"/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
    other = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    k.setns(other, k.CLONE_NEWNS)
    try:
        return k.open_tree(path, recursive=recursive)
    finally:
        k.setns(own, k.CLONE_NEWNS)
        os.close(own)
        os.close(other)


def _finish(root_fd: int, entry: MountPlan, destination: bytes) -> None:
    """Set attributes and propagation of the mount that is now at the destination."""
    attributes, propagation = entry["attributes"], entry["propagation"]
    if not attributes and not propagation:
        return
    top = k.open_in_root(root_fd, destination, os.O_PATH)
    if attributes:
        k.set_mount_attributes(top, b"", attributes, recursive=entry["attributes_recursive"])
    for flag in propagation:
        k.mount(None, through(top), None, flag)
    os.close(top)


def _cgroup(root_fd: int, entry: MountPlan, destination: bytes) -> None:
    """v2: one mount. v1: a tmpfs with one mount for each hierarchy; without a cgroup namespace, the container's own
    cgroups are bound there instead (as in runc)."""
    flags = entry["flags"] & ~k.MS_RDONLY
    target = open_destination(root_fd, destination, directory=True)
    if entry["unified"]:
        k.mount(b"cgroup", through(target), b"cgroup2", flags)
        os.close(target)
        _finish(root_fd, entry, destination)
        return
    k.mount(b"tmpfs", through(target), b"tmpfs", flags, b"mode=755")
    os.close(target)
    top = k.open_in_root(root_fd, destination, os.O_PATH)
    for name, options, own_group in entry["hierarchies"]:
        _make(top, name.encode(), directory=True)
        place = through(top) + b"/" + name.encode()
        if entry["namespaced"]:
            source = name if options.startswith("none,") else "cgroup"
            k.mount(source.encode(), place, b"cgroup", entry["flags"], options.encode())
        else:
            k.mount(own_group.encode(), place, None, k.MS_BIND | k.MS_REC)
            # A bind has the attributes of its source until they are set.
            k.set_mount_attributes(k.AT_FDCWD, place, entry["flags"] & ATTRIBUTES, recursive=True)
    for name, link in entry["links"]:
        os.symlink(name, through(top) + b"/" + link.encode())
    os.close(top)
    _finish(root_fd, entry, destination)


def make_devices(root_fd: int, devices: list[tuple[str, int, int, int, int, int]]) -> None:
    """Create device nodes (path, mode with type, major, minor, uid, gid; -1 for the container's root) and the usual
    links in /dev."""
    previous = os.umask(0)
    for path, mode, major, minor, uid, gid in devices:
        head, _, name = path.rpartition("/")
        parent = open_destination(root_fd, os.fsencode(head), directory=True)
        try:
            os.mknod(name, mode, os.makedev(major, minor), dir_fd=parent)
        except FileExistsError:
            os.unlink(name, dir_fd=parent)
            os.mknod(name, mode, os.makedev(major, minor), dir_fd=parent)
        if uid >= 0:
            os.chown(name, uid, gid, dir_fd=parent, follow_symlinks=False)
        os.close(parent)
    parent = open_destination(root_fd, b"/dev", directory=True)
    for text, link in DEVICE_LINKS:
        if link == b"core" and not os.path.exists(text):
            continue  # a kernel without CONFIG_PROC_KCORE; source: runc libcontainer/rootfs_linux.go
        try:
            os.symlink(text, link, dir_fd=parent)
        except FileExistsError:
            continue
    os.close(parent)
    os.umask(previous)


def enter(root: bytes, *, shared: bool) -> None:
    """Make `root` the root directory, and unmount the host's tree."""
    old_root = os.open(b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    os.chdir(root)
    k.pivot_root(b".", b".")
    os.fchdir(old_root)
    os.close(old_root)
    if shared:
        # Otherwise unmounting the old tree would propagate to the host.
        k.mount(None, b".", None, k.MS_SLAVE | k.MS_REC)
    k.umount(b".")
    os.chdir(b"/")


def mask(paths: list[str]) -> None:
    """Hide each path: an empty read-only tmpfs over a directory, /dev/null over a file. Missing ones are skipped."""
    root, null = os.open(b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC), -1
    for path in paths:
        try:
            target = k.open_in_root(root, os.fsencode(path), os.O_PATH)
        except (FileNotFoundError, NotADirectoryError):
            continue
        if stat.S_ISDIR(os.fstat(target).st_mode):
            tree = k.make_filesystem(b"tmpfs", [(b"source", b"tmpfs"), (b"ro", b"")])
            k.set_mount_attributes(tree, b"", k.MOUNT_ATTR_RDONLY, recursive=False)
        else:
            null = null if null >= 0 else _open_null()
            tree = k.open_tree(b"", recursive=False, dir_fd=null)
        k.move_mount(tree, target)
        os.close(tree)
        os.close(target)
    for fd in (root, null):
        if fd >= 0:
            os.close(fd)


def _open_null() -> int:
    """Open the container's /dev/null, and check it: a volume on /dev may have another file with this name."""
    null = os.open(b"/dev/null", os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    found = os.fstat(null)
    if not stat.S_ISCHR(found.st_mode) or found.st_rdev != NULL_DEVICE:
        raise MountError(errno.ENODEV, "/dev/null is not the null device")
    return null


def make_readonly(paths: list[str]) -> None:
    root = os.open(b"/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    for path in paths:
        try:
            target = k.open_in_root(root, os.fsencode(path), os.O_PATH)
        except (FileNotFoundError, NotADirectoryError):
            continue
        tree = k.open_tree(b"", recursive=True, dir_fd=target)
        k.set_mount_attributes(tree, b"", k.MOUNT_ATTR_RDONLY, recursive=True)
        k.move_mount(tree, target)
        os.close(tree)
        os.close(target)
    os.close(root)


def make_parent_private(path: bytes) -> None:
    """For a root that shares its mounts with the host: prevent the overlay from appearing on the host."""
    best = b"/"
    with open("/proc/self/mountinfo", "rb") as table:
        for line in table:
            point = line.split(b" ", 5)[4]
            if path == point or path.startswith(point.rstrip(b"/") + b"/"):
                best = max(best, point, key=len)
    k.mount(None, best, None, k.MS_PRIVATE)
