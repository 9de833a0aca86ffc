"""System calls that the standard library lacks: openat2, renameat2, mount, unshare, setns, syncfs.

Standard library only, because workers import it. All functions raise OSError.
"""

from __future__ import annotations

import array
import ctypes
import errno
import fcntl
import os

from engine.drivers.linux.storage.tree.xattrs import UNPRIVILEGED
from engine.drivers.linux.supervisor.kernel import mount_overlay_by_descriptors

CLONE_NEWNS = 0x00020000
CLONE_NEWUSER = 0x10000000

MS_RDONLY = 1
MS_NOSUID = 2
MS_NODEV = 4
MS_NOEXEC = 8
MS_SYNCHRONOUS = 16
MS_REMOUNT = 32
MS_MANDLOCK = 64
MS_DIRSYNC = 128
MS_NOATIME = 1024
MS_NODIRATIME = 2048
MS_BIND = 4096
MS_REC = 16384
MS_PRIVATE = 1 << 18
MS_RELATIME = 1 << 21
MS_STRICTATIME = 1 << 24

MNT_DETACH = 2

RESOLVE_NO_XDEV = 0x01
RESOLVE_NO_MAGICLINKS = 0x02
RESOLVE_NO_SYMLINKS = 0x04
RESOLVE_BENEATH = 0x08
RESOLVE_IN_ROOT = 0x10

_FS_IOC_GETFLAGS = 0x80086601
_FS_IOC_SETFLAGS = 0x40086602
_EXT4_TOPDIR = 0x20000
_SYS_OPENAT2 = 437
_SYS_FSOPEN = 430
_SYS_FSCONFIG = 431
_SYS_FSMOUNT = 432
_SYS_MOVE_MOUNT = 429
_FSCONFIG_SET_FLAG = 0
_FSCONFIG_SET_STRING = 1
_FSCONFIG_CMD_CREATE = 6
_MOVE_MOUNT_F_EMPTY_PATH = 4
_AT_FDCWD = -100
_RENAME_NOREPLACE = 1
_RENAME_EXCHANGE = 2
NO_DIRECTORY = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
"""The errors of opening a directory with RESOLVE_NO_SYMLINKS where there is nothing, a file or a link."""
_OPENAT2_TRIES = 64

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


class _OpenHow(ctypes.Structure):
    _fields_ = [("flags", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("resolve", ctypes.c_uint64)]


def _check(result: int, what: str) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), what)
    return result


def openat2(dir_fd: int, path: bytes, flags: int, *, mode: int = 0, resolve: int = RESOLVE_IN_ROOT) -> int:
    """Open a path below `dir_fd` with the given resolution rules. The fd is close-on-exec.

    The kernel returns EAGAIN if a rename happened while it resolved `..`; the call is repeated then.
    """
    how = _OpenHow(flags | os.O_CLOEXEC, mode, resolve | RESOLVE_NO_MAGICLINKS)
    for _ in range(_OPENAT2_TRIES):
        fd = int(_libc.syscall(_SYS_OPENAT2, dir_fd, path, ctypes.byref(how), ctypes.sizeof(how)))
        if fd >= 0:
            return fd
        if ctypes.get_errno() not in (errno.EAGAIN, errno.EINTR):
            break
    return _check(-1, os.fsdecode(path))


def exchange(one: str, other: str) -> None:
    """Swap two entries of one file system atomically."""
    _check(_libc.renameat2(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE), one)


def move_if_missing(source: int, target: int, name: bytes) -> None:
    """Move an entry from one open directory to another, unless the target has that name."""
    try:
        _check(_libc.renameat2(source, name, target, name, _RENAME_NOREPLACE), os.fsdecode(name))
    except FileExistsError:
        return
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        # NFS and some FUSE file systems do not support the flag.
        if not os.access(name, os.F_OK, dir_fd=target, follow_symlinks=False):
            os.rename(name, name, src_dir_fd=source, dst_dir_fd=target)


def mount(source: str, target: str, kind: str, flags: int, data: str = "") -> None:
    result = _libc.mount(
        os.fsencode(source), os.fsencode(target), os.fsencode(kind), ctypes.c_ulong(flags), os.fsencode(data) or None
    )
    _check(result, target)


def umount(target: str, flags: int = 0) -> None:
    _check(_libc.umount2(os.fsencode(target), flags), target)


def unshare(flags: int) -> None:
    _check(_libc.unshare(flags), "unshare")


def setns(fd: int, kind: int) -> None:
    _check(_libc.setns(fd, kind), "setns")


def syncfs(directory: str | os.PathLike[str]) -> None:
    """Flush the file system that holds a directory. Raises OSError."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        _check(_libc.syncfs(fd), "syncfs")
    finally:
        os.close(fd)


def mark_top_directory(path: str) -> None:
    """Mark a directory for ext4 as the parent of unrelated trees (`chattr +T`), so that they are spread over the disk's
    block groups. Creating a layer near recently deleted inodes can take twenty times as long (inode_placement.py). No
    error on file systems without this flag."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        flags = array.array("l", [0])
        fcntl.ioctl(fd, _FS_IOC_GETFLAGS, flags, True)
        flags[0] |= _EXT4_TOPDIR
        fcntl.ioctl(fd, _FS_IOC_SETFLAGS, flags)
    except OSError:
        pass
    finally:
        os.close(fd)


def mount_overlay(target: str, lowers: tuple[str, ...], upper: str, work: str, *, volatile: bool) -> None:
    """Mount an overlay. lowers: topmost first. An empty `upper` makes it read-only.

    Uses fsopen with one `lowerdir+` per layer (Linux 6.8), because the option string of mount(2) has space for about
    thirty layers. Older kernels refuse the option, either at once or when the file system is created.
    """
    options = [("lowerdir+", lower) for lower in lowers]
    if upper:
        options += [("upperdir", upper), ("workdir", work)]
    if UNPRIVILEGED:
        options.append(("userxattr", ""))  # which implies the two below
    elif upper:
        # Set explicitly, whatever the host's defaults are: with either of them on, the upper directory alone does not
        # show what changed.
        options += [("redirect_dir", "off"), ("metacopy", "off")]
    if volatile:
        options.append(("volatile", ""))
    fs = _check(int(_libc.syscall(_SYS_FSOPEN, b"overlay", 1)), "fsopen overlay")
    try:
        for name, value in options:
            _fsconfig(fs, name, value)
        _check(int(_libc.syscall(_SYS_FSCONFIG, fs, _FSCONFIG_CMD_CREATE, None, None, 0)), target)
        tree = _check(int(_libc.syscall(_SYS_FSMOUNT, fs, 1, 0)), target)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        others = ",".join(f"{name}={value}" if value else name for name, value in options[len(lowers) :])
        mount_overlay_by_descriptors([os.fsencode(lower) for lower in lowers], os.fsencode(target), os.fsencode(others))
        return
    finally:
        os.close(fs)
    try:
        move = _libc.syscall(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH)
        _check(int(move), target)
    finally:
        os.close(tree)


def _fsconfig(fs: int, name: str, value: str) -> None:
    kind = _FSCONFIG_SET_STRING if value else _FSCONFIG_SET_FLAG
    result = _libc.syscall(_SYS_FSCONFIG, fs, kind, name.encode(), os.fsencode(value) or None, 0)
    _check(int(result), name)
