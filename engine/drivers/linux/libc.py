"""System calls that the standard library lacks, called through ctypes. The functions raise OSError.

This module loads nothing but the standard library, because workers import it. It releases the interpreter lock during
calls. The supervisor must keep that lock when it clones, so it has its own bindings (supervisor/kernel.py).
"""

import array
import contextlib
import ctypes
import errno
import fcntl
import os
import signal
import struct
from collections.abc import Iterator

from engine.drivers.linux.supervisor.kernel import UNPRIVILEGED, mount_overlay_by_descriptors, overlay_path
from engine.lib.files import closing_fd

CLONE_NEWNET = 0x40000000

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
MS_SLAVE = 1 << 19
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
_AT_SYMLINK_NOFOLLOW = 0x100
_STATX_INO, _STATX_BTIME = 0x100, 0x800
_STATX_MNT_ID = 0x1000
_AT_FDCWD = -100
_RENAME_NOREPLACE = 1
_RENAME_EXCHANGE = 2
NO_DIRECTORY = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
"""The errors of opening a directory with RESOLVE_NO_SYMLINKS where there is nothing, a file or a link."""
_OPENAT2_TRIES = 64
_SLEEPER_STACK_BYTES = 64 << 10
_CLONE_VM, _CLONE_FILES = 0x100, 0x400
_UNSPECIFIED_ADDRESS = struct.pack("H14x", 0)
"""A struct sockaddr of the family AF_UNSPEC."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long
_libc.clone.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_void_p]


class _OpenHow(ctypes.Structure):
    _fields_ = [("flags", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("resolve", ctypes.c_uint64)]


def _check(result: int, filename: str | None) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), filename)
    return result


def syscall(number: int, *arguments: int | bytes | None, filename: str | None = None) -> int:
    """Make a system call by its number. An error names `filename`."""
    # ctypes passes an int as a C int, which would cut addresses and 64-bit flags.
    converted = [ctypes.c_long(value) if isinstance(value, int) else value for value in (number, *arguments)]
    return _check(int(_libc.syscall(*converted)), filename)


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


def identity_of(path: str) -> str:
    """Return a file's inode number and time of birth, if it has one. Unlike device numbers, they outlast a boot."""
    status = ctypes.create_string_buffer(256)
    _check(_libc.statx(_AT_FDCWD, os.fsencode(path), _AT_SYMLINK_NOFOLLOW, _STATX_INO | _STATX_BTIME, status), path)
    mask, inode, seconds, nanoseconds = struct.unpack_from("=I28xQ40xqI", status)
    return f"{inode} {seconds}.{nanoseconds:09}" if mask & _STATX_BTIME and seconds else str(inode)


def mount_id_of(path: str) -> int:
    """Return the number that the mount of a path has in /proc/self/mountinfo. Links are followed."""
    status = ctypes.create_string_buffer(256)
    _check(_libc.statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_MNT_ID, status), path)
    return int(struct.unpack_from("=144xQ", status)[0])


def exchange(first: str, second: str) -> None:
    """Swap two entries of one file system atomically."""
    _check(_libc.renameat2(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE), first)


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
        _check_and_move(source, target, name)


def _check_and_move(source: int, target: int, name: bytes) -> None:
    if os.access(name, os.F_OK, dir_fd=target, follow_symlinks=False):
        return
    try:
        os.rename(name, name, src_dir_fd=source, dst_dir_fd=target)
    except OSError as error:
        # Another host may have been faster. NFS says so but may not show the entry yet, and SFTP gives no reason.
        is_taken = error.errno in (errno.EEXIST, errno.ENOTEMPTY)
        if not is_taken and not os.access(name, os.F_OK, dir_fd=target, follow_symlinks=False):
            raise


def mount(source: str, target: str, kind: str, flags: int, data: str = "") -> None:
    result = _libc.mount(
        os.fsencode(source), os.fsencode(target), os.fsencode(kind), ctypes.c_ulong(flags), os.fsencode(data) or None
    )
    _check(result, target)


def umount(target: str, flags: int = 0) -> None:
    _check(_libc.umount2(os.fsencode(target), flags), target)


def enter_network_namespace(fd: int) -> None:
    """Move this thread into a network namespace."""
    _check_call(_libc.setns(fd, CLONE_NEWNET), "setns")


def unshare_network_namespace() -> None:
    """Move this thread into a new network namespace."""
    _check_call(_libc.unshare(CLONE_NEWNET), "unshare")


def _check_call(result: int, function: str) -> None:
    """Like `_check`, but the function's name is part of the message, as in Go."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}: {os.strerror(number)}")


@contextlib.contextmanager
def sleeper(flags: int, seconds: int) -> Iterator[int]:
    """Yield the pid of a child that runs only the C library's sleep, and kill it afterwards.

    This is safe in a process with threads. The child shares the memory and the descriptors of this process, because
    copying them would take milliseconds.
    """
    stack = ctypes.create_string_buffer(_SLEEPER_STACK_BYTES)
    stack_top = (ctypes.addressof(stack) + _SLEEPER_STACK_BYTES) & ~15
    sleep = ctypes.cast(_libc.sleep, ctypes.c_void_p)
    pid = _check(_libc.clone(sleep, stack_top, flags | _CLONE_VM | _CLONE_FILES | signal.SIGCHLD, seconds), "clone")
    try:
        yield pid
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)  # Only now may the stack be freed.


def disconnect(socket_fd: int) -> None:
    """Dissolve a socket's association with its peer, ignoring errors.

    See AF_UNSPEC in connect(2). Python's socket module cannot express that address.
    """
    _libc.connect(socket_fd, _UNSPECIFIED_ADDRESS, len(_UNSPECIFIED_ADDRESS))


def inotify_init() -> int:
    """Return a new, non-blocking inotify instance."""
    return _check(_libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC), "inotify_init1")


def inotify_add_watch(fd: int, path: str, mask: int) -> int:
    """Watch a path, and return the watch descriptor."""
    return _check(_libc.inotify_add_watch(fd, os.fsencode(path), mask), path)


def inotify_rm_watch(fd: int, watch: int) -> None:
    """Remove a watch. It is no error if the kernel has removed it with its file."""
    _libc.inotify_rm_watch(fd, watch)


def syncfs(directory: str | os.PathLike[str]) -> None:
    """Flush the file system that holds a directory. Raises OSError."""
    with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        _check(_libc.syncfs(fd), "syncfs")


def mark_top_directory(path: str) -> None:
    """Mark a directory as the parent of unrelated trees (`chattr +T`), if its file system has this flag.

    ext4 then spreads the trees over the disk's block groups. Creating a layer near recently deleted inodes can take
    twenty times as long.
    """
    with closing_fd(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd, contextlib.suppress(OSError):
        flags = array.array("l", [0])
        fcntl.ioctl(fd, _FS_IOC_GETFLAGS, flags, True)
        flags[0] |= _EXT4_TOPDIR
        fcntl.ioctl(fd, _FS_IOC_SETFLAGS, flags)


def mount_overlay(target: str, lowers: tuple[str, ...], upper: str, work: str, *, volatile: bool) -> None:
    """Mount an overlay of `lowers`, topmost first. An empty `upper` makes it read-only.

    Uses fsopen with one `lowerdir+` per layer (Linux 6.8), because the option string of mount(2) has space for about
    thirty layers. Older kernels refuse the option, either at once or when the file system is created.
    """
    options = [("lowerdir+", lower) for lower in lowers]
    if upper:
        options += [("upperdir", os.fsdecode(overlay_path(upper))), ("workdir", os.fsdecode(overlay_path(work)))]
    if UNPRIVILEGED:
        options.append(("userxattr", ""))  # which implies the two below
    elif upper:
        # Set explicitly, whatever the host's defaults are: with either of them on, the upper directory alone does not
        # show what changed.
        options += [("redirect_dir", "off"), ("metacopy", "off")]
    if volatile:
        options.append(("volatile", ""))
    fs = syscall(_SYS_FSOPEN, b"overlay", 1, filename="fsopen overlay")
    try:
        for name, value in options:
            _fsconfig(fs, name, value)
        syscall(_SYS_FSCONFIG, fs, _FSCONFIG_CMD_CREATE, None, None, 0, filename=target)
        tree = syscall(_SYS_FSMOUNT, fs, 1, 0, filename=target)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        others = ",".join(f"{name}={value}" if value else name for name, value in options[len(lowers) :])
        mount_overlay_by_descriptors([os.fsencode(lower) for lower in lowers], os.fsencode(target), os.fsencode(others))
        return
    finally:
        os.close(fs)
    with closing_fd(tree):
        syscall(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH, filename=target)


def _fsconfig(fs: int, name: str, value: str) -> None:
    kind = _FSCONFIG_SET_STRING if value else _FSCONFIG_SET_FLAG
    syscall(_SYS_FSCONFIG, fs, kind, name.encode(), os.fsencode(value) or None, 0, filename=name)
