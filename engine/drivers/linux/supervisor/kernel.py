"""System calls that the standard library does not offer, as functions that raise OSError.

Owns libc through ctypes, and the numbers of system calls and flags. The engine uses this module too, so every call
releases the interpreter lock. The calls that must keep it are in clone.py.

Some of these exist in the standard library, but only if Python was compiled with a recent C library. Portable builds,
such as those of conda-forge, lack them.
"""

import ctypes
import errno
import fcntl
import os
import signal
import stat
import struct

MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC = 1, 2, 4, 8
MS_REMOUNT, MS_BIND, MS_REC = 32, 4096, 16384
MS_PRIVATE, MS_SLAVE, MS_SHARED, MS_UNBINDABLE = 1 << 18, 1 << 19, 1 << 20, 1 << 17
MS_STRICTATIME = 1 << 24
MNT_DETACH = 2

CLONE_NEWNS, CLONE_NEWCGROUP, CLONE_NEWUTS, CLONE_NEWIPC = 0x20000, 0x02000000, 0x04000000, 0x08000000
CLONE_NEWUSER, CLONE_NEWPID, CLONE_NEWNET = 0x10000000, 0x20000000, 0x40000000
EXEC_NAMESPACES = CLONE_NEWNS | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWNET | CLONE_NEWCGROUP | CLONE_NEWPID
"""Joining a pid namespace affects only children of the process."""
_PROC_USER_INIT_INO = 0xEFFFFFFD
UNPRIVILEGED = os.path.exists("/proc/self/ns/user") and os.stat("/proc/self/ns/user").st_ino != _PROC_USER_INIT_INO
"""Whether this process was started in another user namespace than the host's: rootless, or as root in LXC."""
MAY_SET_GROUPS = True
"""False in a user namespace that has only one group, such as that of `unshare --map-root-user`."""
if UNPRIVILEGED:
    with open("/proc/self/setgroups", "rb") as _setting:
        MAY_SET_GROUPS = _setting.read() == b"allow\n"

RESOLVE_BENEATH = 0x08
RESOLVE_IN_ROOT = 0x10
RESOLVE_NO_MAGICLINKS = 0x02
RESOLVE_NO_SYMLINKS = 0x04
AT_FDCWD = -100
AT_EMPTY_PATH = 0x1000
AT_RECURSIVE = 0x8000
OPEN_TREE_CLONE = 1
OPEN_TREE_CLOEXEC = os.O_CLOEXEC
MOVE_MOUNT_F_EMPTY_PATH = 4
MOVE_MOUNT_T_EMPTY_PATH = 0x40
MOUNT_ATTR_RDONLY, MOUNT_ATTR_IDMAP, MOUNT_ATTR_NOSYMFOLLOW = 1, 0x00100000, 0x00200000
NS_GET_USERNS = 0xB701
CLONE_PARENT, CLONE_PARENT_SETTID = 0x8000, 0x100000
SIBLING_FLAGS = CLONE_PARENT | CLONE_PARENT_SETTID
PROT_READ_WRITE, MAP_SHARED, MADV_DONTFORK = 3, 1, 10

PR_SET_CHILD_SUBREAPER, PR_CAPBSET_DROP = 36, 24
PR_SET_PDEATHSIG, PR_SET_DUMPABLE, PR_SET_KEEPCAPS, PR_SET_NO_NEW_PRIVS, PR_CAP_AMBIENT = 1, 4, 8, 38, 47
PR_CAP_AMBIENT_RAISE = 2
SECCOMP_SET_MODE_FILTER = 1

MFD_CLOEXEC, MFD_ALLOW_SEALING = 1, 2
F_ADD_SEALS = 1033
F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW, F_SEAL_WRITE = 1, 2, 4, 8
RWF_NOWAIT = 8
TCP_NOTSENT_LOWAT = 25

IN_MODIFY = 2
OPEN_RETRIES = 32

PROC_MAGIC, DEVPTS_MAGIC = 0x9FA0, 0x1CD1
"""Types of file systems, as returned by statfs(2)."""
KEYCTL_JOIN_SESSION_KEYRING, KEYCTL_SETPERM = 1, 5
KEYRING_PERMISSIONS = 0x3F1B0000
"""The kernel's default permissions of a session keyring, and search by its owner, so that an exec can find it. As in
runc."""

MACHINES = ("x86_64", "aarch64")
NUMBERS_BY_MACHINE = {
    "bpf": (321, 280),
    "capget": (125, 90),
    "capset": (126, 91),
    "clone": (56, 220),
    "clone3": (435, 435),
    "close_range": (436, 436),
    "copy_file_range": (326, 285),
    "fsconfig": (431, 431),
    "fsmount": (432, 432),
    "fsopen": (430, 430),
    "keyctl": (250, 219),
    "madvise": (28, 233),
    "memfd_create": (319, 279),
    "mmap": (9, 222),
    "mount_setattr": (442, 442),
    "move_mount": (429, 429),
    "open_tree": (428, 428),
    "openat2": (437, 437),
    "pidfd_open": (434, 434),
    "pidfd_send_signal": (424, 424),
    "pivot_root": (155, 41),
    "preadv2": (327, 286),
    "seccomp": (317, 277),
    "setresuid": (117, 147),
}
NUMBERS = {name: both[MACHINES.index(os.uname().machine)] for name, both in NUMBERS_BY_MACHINE.items()}
"""The numbers of system calls on this machine."""

CAPABILITY_HEADER = struct.pack("Ii", 0x20080522, 0)
"""_LINUX_CAPABILITY_VERSION_3, and the calling thread."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mount.argtypes = [ctypes.c_char_p] * 3 + [ctypes.c_ulong, ctypes.c_char_p]
_libc.syscall.restype = ctypes.c_long
_libc.prctl.argtypes = [ctypes.c_int] + [ctypes.c_ulong] * 4


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def _call(name: str, *arguments: int | bytes | None) -> int:
    return syscall(NUMBERS[name], *arguments)


def syscall(number: int, *arguments: int | bytes | None) -> int:
    """Make a system call by its number."""
    # ctypes passes an int as a C int, which would cut addresses and 64-bit flags.
    converted = [ctypes.c_long(a) if isinstance(a, int) else a for a in arguments]
    return _checked(_libc.syscall(ctypes.c_long(number), *converted))


def mount(source: bytes | None, target: bytes, fstype: bytes | None, flags: int, data: bytes | None = None) -> None:
    _checked(_libc.mount(source, target, fstype, flags, data))


def umount(target: bytes, flags: int = MNT_DETACH) -> None:
    _checked(_libc.umount2(target, flags))


def unshare(flags: int) -> None:
    _checked(_libc.unshare(flags))


def setns(fd: int, flags: int) -> None:
    _checked(_libc.setns(fd, flags))


def namespaces_to_enter(pid: int) -> int:
    """Return the setns flags for an exec in the namespaces of a process.

    Only the host's root may name namespaces of the host, even those in which the caller is already.
    """
    if not UNPRIVILEGED:
        return EXEC_NAMESPACES
    flags = {
        "ipc": CLONE_NEWIPC,
        "uts": CLONE_NEWUTS,
        "net": CLONE_NEWNET,
        "cgroup": CLONE_NEWCGROUP,
        "pid": CLONE_NEWPID,
    }
    same = (name for name in flags if os.path.samefile(f"/proc/{pid}/ns/{name}", f"/proc/self/ns/{name}"))
    return EXEC_NAMESPACES - sum(flags[name] for name in same)


def status_fields(pid: int) -> dict[int, bytes]:
    """Return the fields after a process's name, by their numbers in proc_pid_stat(5); none if it has ended."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return dict(enumerate(file.read().rpartition(b")")[2].split(), 3))
    except OSError:
        return {}


def setdomainname(name: bytes) -> None:
    _checked(_libc.setdomainname(name, ctypes.c_size_t(len(name))))


def prctl(option: int, a: int = 0, b: int = 0, c: int = 0, d: int = 0) -> int:
    return _checked(_libc.prctl(option, a, b, c, d))


def pivot_root(new_root: bytes, put_old: bytes) -> None:
    _call("pivot_root", new_root, put_old)


def pidfd_open(pid: int) -> int:
    return _call("pidfd_open", pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call("pidfd_send_signal", pidfd, number, None, 0)


def memfd_create(name: str, flags: int = 0) -> int:
    """Return a close-on-exec descriptor of a new file in memory."""
    return _call("memfd_create", name.encode(), flags | MFD_CLOEXEC)


def copy_file_range(reader: int, writer: int, offset: int, size: int) -> int:
    """Copy up to `size` bytes to the same offset in another file, and return their number. No file position changes."""
    source, target = ctypes.c_int64(offset), ctypes.c_int64(offset)
    while True:
        try:
            return _call("copy_file_range", reader, ctypes.addressof(source), writer, ctypes.addressof(target), size, 0)
        except InterruptedError:
            continue


def pread_cached(fd: int, size: int, offset: int) -> bytes:
    """Read up to `size` bytes, as far as they are in the page cache.

    Raises:
        BlockingIOError: The first byte is not in the cache.
        OSError: The file system cannot read without waiting.
    """
    buffer = ctypes.create_string_buffer(size)
    vector = struct.pack("PN", ctypes.addressof(buffer), size)
    count = _call("preadv2", fd, vector, 1, offset, 0, RWF_NOWAIT)
    return buffer.raw[:count]


def map_shared(fd: int, size: int, *, inherited: bool = True) -> int:
    """Map a file, and return its address. Children see the mapping only if it is `inherited`."""
    address = _call("mmap", 0, size, PROT_READ_WRITE, MAP_SHARED, fd, 0)
    if not inherited:
        _call("madvise", address, size, MADV_DONTFORK)
    return address


def inotify() -> int:
    return _checked(_libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK))


def inotify_add(fd: int, path: bytes, mask: int) -> int:
    return _checked(_libc.inotify_add_watch(fd, path, mask))


def inotify_remove(fd: int, watch: int) -> None:
    """No error if the watch was removed with its file."""
    _libc.inotify_rm_watch(fd, watch)


def own_capabilities() -> int:
    """Return the permitted capabilities of this process, as a bit mask."""
    with open("/proc/self/status", "rb") as status:
        return int(status.read().partition(b"\nCapPrm:")[2].split()[0], 16)


def close_all_but(keep_fds: set[int]) -> None:
    """Close all descriptors except `kept`."""
    first = 0
    for fd in sorted(keep_fds):
        if fd > first:
            _call("close_range", first, fd - 1, 0)
        first = fd + 1
    _call("close_range", first, 0xFFFFFFFF, 0)


def open_without_links(path: bytes) -> int:
    """Open a path with O_PATH. Raises OSError if any part of it is a symbolic link."""
    return _openat2(AT_FDCWD, path, os.O_PATH, RESOLVE_NO_SYMLINKS)


def open_in_root(root_fd: int, path: bytes, flags: int, *, resolve: int = 0) -> int:
    """Open `path` as if `root_fd` were the root directory: neither `..` nor a symbolic link leaves it."""
    return _openat2(root_fd, path, flags, RESOLVE_IN_ROOT | resolve)


def open_beneath(base_fd: int, path: bytes) -> int:
    """Return an O_PATH descriptor of `path` below `base_fd`. A path that leaves it is refused with EXDEV."""
    return _openat2(base_fd, path, os.O_PATH, RESOLVE_BENEATH)


def _openat2(directory: int, path: bytes, flags: int, resolve: int) -> int:
    """Call openat2, again after EAGAIN: `..` causes that while anything on the host is renamed or mounted."""
    how = struct.pack("3Q", flags | os.O_CLOEXEC, 0, resolve | RESOLVE_NO_MAGICLINKS)
    for _ in range(OPEN_RETRIES):
        try:
            return _call("openat2", directory, path, how, len(how))
        except BlockingIOError:
            continue
    return _call("openat2", directory, path, how, len(how))


def filesystem_type(fd: int) -> int:
    """Return the magic number of a descriptor's file system."""
    buffer = ctypes.create_string_buffer(256)
    _checked(_libc.fstatfs(fd, buffer))
    return int(struct.unpack_from("l", buffer.raw)[0])


def join_session_keyring(name: bytes) -> None:
    """Replace the session keyring, which was inherited, by one with this name, which is created if it is missing.

    Does nothing if the kernel has no keyrings.
    """
    try:
        keyring = _call("keyctl", KEYCTL_JOIN_SESSION_KEYRING, name)
        _call("keyctl", KEYCTL_SETPERM, keyring, KEYRING_PERMISSIONS)
    except OSError as error:
        if error.errno != errno.ENOSYS:
            raise


def set_mount_attributes(fd: int, path: bytes, attributes: int, *, recursive: bool) -> None:
    attribute = struct.pack("4Q", attributes, 0, 0, 0)
    flags = (AT_RECURSIVE if recursive else 0) | (0 if path else AT_EMPTY_PATH)
    _call("mount_setattr", fd, path, flags, attribute, len(attribute))


def shift_owners(tree_fd: int, user_namespace: int, *, recursive: bool) -> None:
    """Show the files of a detached mount with the owners to which the namespace maps them."""
    attribute = struct.pack("4Q", MOUNT_ATTR_IDMAP, 0, 0, user_namespace)
    flags = AT_EMPTY_PATH | (AT_RECURSIVE if recursive else 0)
    _call("mount_setattr", tree_fd, b"", flags, attribute, len(attribute))


def owner_of(namespace: int) -> int:
    """Return a descriptor of the user namespace that owns another namespace."""
    return fcntl.ioctl(namespace, NS_GET_USERNS)


def act_as(uid: int, gid: int) -> tuple[int, int]:
    """Create files as this user from now on, and keep all capabilities. Return the previous uid and gid."""
    previous_gid = _libc.setfsgid(gid)
    previous_uid = _libc.setfsuid(uid)
    raise_capabilities()
    return previous_uid, previous_gid


def set_effective_uid_of_thread(uid: int) -> None:
    """Change the effective user of the calling thread, and keep all capabilities. `os.seteuid` changes all threads."""
    _call("setresuid", -1, uid, -1)
    raise_capabilities()


def permitted_capabilities() -> int:
    """Return the permitted set of this thread, as a bit mask."""
    sets = ctypes.create_string_buffer(24)
    _call("capget", CAPABILITY_HEADER, ctypes.addressof(sets))
    _, low, _, _, high, _ = struct.unpack("6I", sets.raw)
    return int(low | high << 32)


def raise_capabilities() -> None:
    """Restore the effective capabilities after a change of user, as far as they are permitted."""
    permitted = permitted_capabilities()
    capset(permitted, permitted, 0)


def open_tree(path: bytes, *, recursive: bool, dir_fd: int = AT_FDCWD) -> int:
    """Return a detached copy of the mount at `path`, or of `dir_fd` itself if the path is empty."""
    flags = OPEN_TREE_CLONE | OPEN_TREE_CLOEXEC | (AT_RECURSIVE if recursive else 0) | (0 if path else AT_EMPTY_PATH)
    return _call("open_tree", dir_fd, path, flags)


def open_read_only(program: bytes) -> int:
    """Return a descriptor of a program on a read-only mount of its own.

    A container can obtain the /proc/<pid>/exe of a process that was executed through it, but cannot write to it
    (CVE-2019-5736).
    """
    tree = open_tree(program, recursive=False)
    try:
        set_mount_attributes(tree, b"", MOUNT_ATTR_RDONLY, recursive=False)
    except OSError:
        os.close(tree)
        raise
    return tree


def open_null() -> int:
    """Return a descriptor of a read-only /dev/null of its own.

    A container could change the mode of the host's through its stdin, unless this engine has no root, and so can make
    no device either.
    """
    try:
        tree = make_filesystem(b"tmpfs", [])
        try:
            os.mkdir("dev", dir_fd=tree)
            os.mknod("dev/null", stat.S_IFCHR, os.makedev(1, 3), dir_fd=tree)
            os.chmod("dev/null", 0o666, dir_fd=tree)
            set_mount_attributes(tree, b"", MOUNT_ATTR_RDONLY, recursive=False)
            return os.open("dev/null", os.O_RDWR, dir_fd=tree)
        finally:
            os.close(tree)
    except PermissionError:
        return os.open("/dev/null", os.O_RDWR)


def move_mount(tree_fd: int, target_fd: int) -> None:
    _call("move_mount", tree_fd, b"", target_fd, b"", MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH)


def make_filesystem(fstype: bytes, options: list[tuple[bytes, bytes]], attributes: int = 0) -> int:
    """Return a detached mount of a new file system, with attributes such as MOUNT_ATTR_RDONLY.

    The options are set one by one, so their total size is not limited to a page.
    """
    context = _call("fsopen", fstype, 1)
    try:
        for key, value in options:
            if value:
                _call("fsconfig", context, 1, key, value, 0)
            else:
                _call("fsconfig", context, 0, key, None, 0)
        _call("fsconfig", context, 6, None, None, 0)
        return _call("fsmount", context, 1, attributes)
    finally:
        os.close(context)


def overlay_path(path: str | bytes) -> bytes:
    """Escape a path for an option of an overlay, also for fsconfig. Only `lowerdir+` takes a path as it is."""
    return os.fsencode(path).replace(b"\\", b"\\\\").replace(b":", b"\\:").replace(b",", b"\\,")


def mount_overlay_by_descriptors(lowers: list[bytes], target: bytes, options: bytes) -> None:
    """Mount an overlay of many layers on a kernel without `lowerdir+`.

    mount(2) cuts its options off after one page. Each layer is therefore opened, and named by its number in
    /proc/self/fd, which is the working directory meanwhile.

    Args:
        lowers: The lower directories, topmost first.
        target: The mount point.
        options: All other options. Like `target`, their paths must be absolute.
    """
    descriptors = [os.open(".", os.O_PATH | os.O_CLOEXEC)]
    try:
        for lower in lowers:
            descriptors.append(os.open(lower, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC))
        names = b":".join(b"%d" % descriptor for descriptor in descriptors[1:])
        os.chdir("/proc/self/fd")
        mount(b"overlay", target, b"overlay", 0, b"lowerdir=%b,%b" % (names, options))
    finally:
        os.fchdir(descriptors[0])
        for descriptor in descriptors:
            os.close(descriptor)


def capset(effective: int, permitted: int, inheritable: int) -> None:
    _call("capset", CAPABILITY_HEADER, _capability_sets(effective, permitted, inheritable))


def _capability_sets(effective: int, permitted: int, inheritable: int) -> bytes:
    """Return the second argument of capset(2)."""
    low = 0xFFFFFFFF
    high = 32
    sets = (effective, permitted, inheritable)
    return struct.pack("6I", *(s & low for s in sets), *(s >> high for s in sets))


class _SockFprog(ctypes.Structure):
    _fields_ = [("length", ctypes.c_ushort), ("filter", ctypes.c_void_p)]


def load_seccomp(program: bytes, flags: int) -> None:
    buffer = ctypes.create_string_buffer(program, len(program))
    fprog = _SockFprog(len(program) // 8, ctypes.addressof(buffer))
    _call("seccomp", SECCOMP_SET_MODE_FILTER, flags, ctypes.addressof(fprog))


def title_memory() -> tuple[int, int]:
    """Return address and length of this process's arguments and environment, which /proc shows."""
    with open("/proc/self/stat") as stat:
        fields = stat.read().rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[48])  # arg_start and env_end of proc_pid_stat(5), which are adjacent
    return start, end - start


def erase(memory: tuple[int, int]) -> None:
    ctypes.memset(memory[0], 0, memory[1])


def keep_memory(size: int) -> None:
    """Let malloc keep freed blocks up to `size`.

    By default, blocks above 128 KiB are mapped and unmapped each time, which halves the speed of a loop that allocates
    them.
    """
    _libc.mallopt(-3, size)
    _libc.mallopt(-1, 2 * size)


def return_memory() -> None:
    """Give the free pages of malloc back to the kernel. musl does that by itself."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(0)


def bpf(command: int, attributes: bytes) -> int:
    """Call bpf(2) with signals blocked, because the verifier gives up with EAGAIN if one is pending."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, range(1, 32))
    try:
        return _call("bpf", command, attributes, len(attributes))
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
