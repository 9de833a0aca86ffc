"""Worker tasks inside a container's file tree: stat, archive, extract, export.

First the worker enters the tree: a running container's mount namespace and root, or for a stopped one its own mount
namespace with overlay, volumes and binds. After that, every path has the same meaning as inside the container, and no
symlink leads out. Everything that is needed is imported before the root is changed.

Source: moby daemon/archive_unix.go, containerfs_linux.go.
"""

from __future__ import annotations

import contextlib
import encodings.unicode_escape  # noqa: F401 - needed after the root has changed
import importlib
import io
import os
import posixpath
import stat as stat_bits
import sys
import time
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from engine.drivers.linux.runtime.supervisor import kernel as mounts
from engine.drivers.linux.storage import kernel
from engine.drivers.linux.storage.confined import NO_DEVICES, confine_root
from engine.drivers.linux.storage.decompress import CompressionError, plain_source
from engine.drivers.linux.storage.tar_reader import TarError, TarReader
from engine.drivers.linux.storage.tar_writer import TreeWriter
from engine.drivers.linux.storage.unpack import Rules, Unpacker, UnpackError
from engine.drivers.linux.storage.worker import TaskError, report

if TYPE_CHECKING:
    from engine.drivers.linux.storage.tasks.fields import ExtractFields, FilesFields, IdMaps

_GO_MODES = {
    stat_bits.S_IFDIR: 1 << 31,
    stat_bits.S_IFLNK: 1 << 27,
    stat_bits.S_IFBLK: 1 << 26,
    stat_bits.S_IFCHR: 1 << 26 | 1 << 21,
    stat_bits.S_IFIFO: 1 << 25,
    stat_bits.S_IFSOCK: 1 << 24,
}
ASIDE = "/sys"
_ID_MAX, _DIGITS_MAX, _USERS_BYTES_MAX = 2**31 - 1, 18, 8 << 20
_MADE_UP = frozenset({b"proc", b"sysfs", b"cgroup", b"cgroup2", b"devpts", b"mqueue", b"securityfs", b"debugfs"})
_GO_SETUID, _GO_SETGID, _GO_STICKY = 1 << 23, 1 << 22, 1 << 20


def stat(fields: FilesFields) -> dict[str, object]:
    """Return the fields of PathStat. fields: the tree (see _enter) and path."""
    _enter(fields, write=False)
    path = _absolute(fields["path"])
    found = _lstat(path, fields)
    link = os.path.realpath(path) if stat_bits.S_ISLNK(found.st_mode) else ""
    return {
        "name": _base(path),
        "size": found.st_size,
        "mode": go_file_mode(found.st_mode),
        "mtime": rfc3339(found.st_mtime_ns),
        "link_target": link,
    }


def archive(fields: FilesFields) -> None:
    """Report ready, then write a tar to stdout, in which names start with the path's last part. fields: the tree and
    path. The kernel's own file systems below a requested directory are omitted; a directly requested one is
    included."""
    made_up = _made_up(fields["pid"]) if fields["pid"] else frozenset()
    _enter(fields, write=False)
    path = _absolute(fields["path"])
    _lstat(path, fields)
    report(ready=True)
    withheld = [os.stat(each) for each in fields["withheld"] if os.path.exists(each)]
    writer = TreeWriter(1, hidden=made_up - {os.fsencode(path.rstrip("/"))}, emptied=withheld)
    name = _base(path)
    # "/" has no last part: its entries start with a slash, as after moby's rebasing.
    writer.tree(os.fsencode(path), os.fsencode(name))
    writer.finish()


def export(fields: FilesFields) -> None:
    """Report ready, then write a tar of the whole root to stdout. fields: the tree."""
    _enter(fields, write=False)
    report(ready=True)
    writer = TreeWriter(1)
    writer.tree(b"/", b"", skip_root=True)
    writer.finish()


def extract(fields: ExtractFields) -> None:
    """Report ready, then read a tar from stdin. fields: the tree, path, keep_directories, copy_uid_gid, user."""
    _import_decompressors()
    _enter(fields, write=True)
    path = _absolute(fields["path"])
    target = _resolved(path, fields)
    if not stat_bits.S_ISDIR(os.lstat(target).st_mode):
        raise TaskError("invalid", "extraction point is not a directory")
    _refuse_readonly(target, fields)
    owner = _owner(fields["user"]) if fields["copy_uid_gid"] and fields["user"] else None
    report(ready=True)
    rules = Rules(layer=False, keep_directories=fields["keep_directories"], owner=owner)
    root_fd = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        reader = TarReader(plain_source(io.FileIO(0, closefd=False)))
        Unpacker(root_fd, rules, os.fsencode(target)).apply(reader)
        reader.drain()
    except (TarError, UnpackError, CompressionError) as error:
        raise TaskError("invalid", str(error)) from error
    finally:
        os.close(root_fd)


# --- entering the tree ---


def _enter(fields: FilesFields, *, write: bool) -> None:
    """fields: pid; or lowers, upper, work, mounts [[source, destination, rw, subpath, lowers]], place (an empty
    directory), id_map, working_directory (created if missing, or ""), running (a pid, or 0)."""
    if fields["pid"]:
        _enter_running(fields["pid"])
    elif not (fields["running"] and _enter_bare_root(fields["running"])):
        _enter_stopped(fields, write=write)
    os.chdir("/")
    # Later imports would load the container's code (CVE-2019-14271).
    sys.path.clear()
    sys.meta_path.clear()


def _enter_running(pid: int) -> None:
    try:
        namespace = os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
        root = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except (FileNotFoundError, ProcessLookupError):
        raise TaskError("conflict", "container is not running") from None
    owner, procs = -1, {b"/proc", *_mount_points(pid, {b"proc"})}
    if os.stat(f"/proc/{pid}/ns/user").st_ino != os.stat("/proc/self/ns/user").st_ino:
        owner = os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    kernel.setns(namespace, kernel.CLONE_NEWNS)
    os.fchdir(root)  # The working directory moves into the copy.
    confine_root(procs)
    os.chroot(".")
    os.close(namespace)
    os.close(root)
    if owner >= 0:
        # From here on, owners are those that the container sees, in archives and on files.
        kernel.setns(owner, kernel.CLONE_NEWUSER)
        os.close(owner)
        os.setgroups(())
        os.setresgid(0, 0, 0)
        os.setresuid(0, 0, 0)


def _enter_bare_root(pid: int) -> bool:
    """Enter the root of a running container without the mounts below it, because the kernel warns if its layers are
    mounted a second time. Returns False if the container has just ended, or if its user namespace prevents access to
    the mounts."""
    try:
        namespace = os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
        own = os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
    except (FileNotFoundError, ProcessLookupError):
        return False
    kernel.setns(namespace, kernel.CLONE_NEWNS)
    try:
        tree = mounts.open_tree(b"/", recursive=False)
    except OSError:
        kernel.setns(own, kernel.CLONE_NEWNS)
        return False
    finally:
        os.close(namespace)
        os.close(own)
    mounts.set_mount_attributes(tree, b"", NO_DEVICES, recursive=False)
    os.fchdir(tree)
    os.chroot(".")
    os.close(tree)
    return True


def _made_up(pid: int) -> frozenset[bytes]:
    """Return /dev and the mount points of the kernel's own file systems. They contain no files of the container, and
    many cannot be read. dockerd's view of a container omits them too."""
    return frozenset({b"/dev", *_mount_points(pid, _MADE_UP)})


def _mount_points(pid: int, kinds: Collection[bytes]) -> Iterator[bytes]:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/mountinfo", "rb") as mounts:
        for line in mounts:
            before, _, after = line.partition(b" - ")
            if after.split()[0] in kinds:
                yield before.split()[4].decode("unicode_escape").encode("latin-1")


def _enter_stopped(fields: FilesFields, *, write: bool) -> None:
    """Mount the tree of a stopped container. To read without mounts, a read-only overlay that includes the upper layer
    is enough: it changes nothing, and also works while the container runs (export). Other mounts may need new mount
    points in the read-write layer, as at a start."""
    kernel.unshare(kernel.CLONE_NEWNS)
    kernel.mount("", "/", "", kernel.MS_REC | kernel.MS_PRIVATE)
    place = fields["place"]
    if not fields["lowers"]:
        kernel.mount(fields["upper"], place, "", kernel.MS_BIND)
    elif write or fields["mounts"] or fields["working_directory"]:
        kernel.mount_overlay(place, tuple(fields["lowers"]), fields["upper"], fields["work"], volatile=False)
    else:
        kernel.mount_overlay(place, (fields["upper"], *fields["lowers"]), "", "", volatile=False)
    root = os.open(place, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    for source, destination, rw, subpath, lowers in sorted(fields["mounts"], key=lambda mount: mount[1].count("/")):
        found = _source(source, subpath, lowers)
        target = _mount_point(root, f"/proc/self/fd/{found}", destination)
        id_map = None if lowers else fields["id_map"]
        _bind(f"/proc/self/fd/{found}", target, id_map, writable=rw and not lowers)
        os.close(target)
        os.close(found)
    with contextlib.suppress(OSError):  # if a file is in the way, the start reports it
        _make_directories(root, os.fsencode(fields["working_directory"].strip("/")))
    os.close(root)
    if write and fields["readonly"]:
        mounts.set_mount_attributes(-1, os.fsencode(place), mounts.MOUNT_ATTR_RDONLY, recursive=False)
    mounts.set_mount_attributes(-1, os.fsencode(place), NO_DEVICES, recursive=True)
    prefix = os.fsencode(os.path.realpath(place))
    confine_root(path for path in list(_mount_points(os.getpid(), {b"proc"})) if path.startswith(prefix))
    os.chroot(place)


def _source(source: str, subpath: str, lowers: list[str]) -> int:
    """Return an fd of the source of a mount. An image with several layers is mounted over a directory that is not
    needed here, because the mount namespace is this process's own."""
    if len(lowers) > 1:
        kernel.mount_overlay(ASIDE, tuple(lowers), "", "", volatile=False)
        base = os.open(ASIDE, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    else:
        base = os.open(lowers[0] if lowers else source, os.O_PATH | os.O_CLOEXEC)
    if not subpath:
        return base
    try:
        return kernel.openat2(base, os.fsencode(subpath), os.O_PATH, resolve=kernel.RESOLVE_BENEATH)
    finally:
        os.close(base)


def _bind(source: str, target: int, id_map: IdMaps | None, *, writable: bool) -> None:
    """Bind-mount. The kernel protects what is read-only for the container, because a link in an archive, or one that a
    neighbour replaces meanwhile, may lead from a writable directory into a protected one. id_map: show the owners that
    the container sees; if the file system does not support that, the host's owners are visible."""
    tree = mounts.open_tree(os.fsencode(source), recursive=True)
    mounts.set_mount_attributes(tree, b"", NO_DEVICES, recursive=True)
    if id_map is not None:
        with contextlib.suppress(OSError):
            mounts.shift_owners(tree, _user_namespace(id_map), recursive=True)
    if not writable:
        mounts.set_mount_attributes(tree, b"", mounts.MOUNT_ATTR_RDONLY, recursive=True)
    mounts.move_mount(tree, target)
    os.close(tree)


def _user_namespace(id_map: IdMaps) -> int:
    """Return an fd of a user namespace that maps the container's ids on the host to its own. A short-lived child
    process creates it."""
    waiting, ending = os.pipe()
    child = mounts.clone3(mounts.CLONE_NEWUSER)
    if child == 0:
        os.close(ending)
        os.read(waiting, 1)
        os._exit(0)
    os.close(waiting)
    try:
        for name, ranges in (("uid_map", id_map["uids"]), ("gid_map", id_map["gids"])):
            with open(f"/proc/{child}/{name}", "w") as file:
                file.write("".join(f"{outside} {inside} {size}\n" for inside, outside, size in ranges))
        return os.open(f"/proc/{child}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(ending)
        os.waitpid(child, 0)


def _mount_point(root: int, source: str, destination: str) -> int:
    """Return an fd of the destination inside the root; creates it if it is missing."""
    path = os.fsencode(destination.strip("/")) or b"."
    try:
        return kernel.openat2(root, path, os.O_PATH)
    except FileNotFoundError:
        pass
    if os.path.isdir(source):
        _make_directories(root, path)
    else:
        _make_directories(root, path.rpartition(b"/")[0])
        os.close(kernel.openat2(root, path, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK, mode=0o755))
    return kernel.openat2(root, path, os.O_PATH)


def _make_directories(root: int, path: bytes) -> None:
    parts = path.split(b"/") if path else []
    for depth in range(len(parts)):
        _make_directory(root, b"/".join(parts[: depth + 1]))


def _make_directory(root: int, path: bytes) -> None:
    parent, _, base = path.rpartition(b"/")
    directory = kernel.openat2(root, parent or b".", os.O_PATH | os.O_DIRECTORY)
    try:
        with contextlib.suppress(FileExistsError):
            os.mkdir(base, 0o755, dir_fd=directory)
    finally:
        os.close(directory)


# --- paths ---


def _absolute(path: str) -> str:
    """Return an absolute path, cleaned as by Go's filepath. A trailing `/` or `/.` is kept, because it means that links
    are followed and the path must be a directory."""
    if "\0" in path:
        raise TaskError("invalid", "invalid argument: a path holds no NUL")
    cleaned = posixpath.normpath("/" + path.lstrip("/"))
    if _base(path) == ".":
        cleaned = cleaned.rstrip("/") + "/."
    elif path.endswith("/") and not cleaned.endswith("/"):
        cleaned += "/"
    return cleaned


def _base(path: str) -> str:
    return posixpath.basename(path.rstrip("/")) or "/"


def _lstat(path: str, fields: FilesFields) -> os.stat_result:
    try:
        return os.lstat(path)
    except FileNotFoundError:
        raise _missing(fields) from None


def _resolved(path: str, fields: FilesFields) -> str:
    try:
        return os.path.realpath(path, strict=True)
    except FileNotFoundError:
        raise _missing(fields) from None


def _missing(fields: FilesFields) -> TaskError:
    return TaskError("not found", f"Could not find the file {fields['path']} in container {fields['container']}")


def _refuse_readonly(target: str, fields: FilesFields) -> None:
    """Refuse in Docker's words to write to a read-only volume, or to a read-only root outside of volumes. What this
    does not find, because a link leads there, the kernel refuses (`_bind`)."""
    inside = [
        (destination, rw)
        for _, destination, rw, _, _ in fields["mounts"]
        if target == destination or target.startswith(destination.rstrip("/") + "/")
    ]
    if not inside:
        if fields["readonly"]:
            raise TaskError("invalid", "container rootfs is marked read-only")
    elif not max(inside)[1]:
        raise TaskError("invalid", "mounted volume is marked read-only")


def _owner(user: str) -> tuple[int, int]:
    """Return uid and gid of `user[:group]`, from the container's own files; root if there is no user."""
    name, _, group = user.partition(":")
    name = name or "0"
    entry = _lookup("/etc/passwd", name)
    uid = int(entry[2]) if entry else int(name) if _is_number(name) else -1
    gid = int(entry[3]) if entry and _is_number(entry[3]) else 0
    if group:
        found = _lookup("/etc/group", group)
        gid = int(found[2]) if found else int(group) if _is_number(group) else -1
    if not (0 <= uid <= _ID_MAX and 0 <= gid <= _ID_MAX):
        raise TaskError("invalid", f"unable to find user {user}: no matching entries in passwd file")
    return uid, gid


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= _DIGITS_MAX


def _lookup(path: str, name: str) -> list[str] | None:
    """Return the line of a name or number in passwd or group. Only regular files are opened, because a fifo would
    block."""
    try:
        if not stat_bits.S_ISREG(os.stat(path).st_mode):
            return None
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
            lines = file.read(_USERS_BYTES_MAX).decode(errors="replace").splitlines()
    except OSError:
        return None
    for line in lines:
        entry = line.split(":")
        if len(entry) >= 4 and name in (entry[0], entry[2]) and _is_number(entry[2]):
            return entry
    return None


def _import_decompressors() -> None:
    """Import all decompressors, because nothing can be imported after the root has changed, and the format on stdin is
    not known before."""
    for name in ("bz2", "lzma", "zstandard", "isal.igzip"):
        importlib.import_module(name)


def go_file_mode(mode: int) -> int:
    """Convert st_mode to Go's os.FileMode."""
    bits = (mode & 0o777) | _GO_MODES.get(stat_bits.S_IFMT(mode), 0)
    for unix, go in ((0o4000, _GO_SETUID), (0o2000, _GO_SETGID), (0o1000, _GO_STICKY)):
        bits |= go if mode & unix else 0
    return bits


def rfc3339(time_ns: int) -> str:
    """Format as RFC 3339 in UTC, without trailing zeros in the fraction."""
    seconds, nanoseconds = divmod(time_ns, 1_000_000_000)
    fraction = f".{nanoseconds:09d}".rstrip("0") if nanoseconds else ""
    # strftime would read the time zone's file, which is the container's here.
    year, month, day, hour, minute, second = time.gmtime(seconds)[:6]
    return f"{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z"
