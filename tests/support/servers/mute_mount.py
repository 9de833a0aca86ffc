"""A program for a sandbox: it mounts a FUSE file system that reads requests and never answers them.

A process whose request was read cannot be killed. The argument says what the program does with the mount:

- `root`: make an overlay of it the container's root. The kernel keeps the host's root out of a FUSE mount of another
  user namespace, but an overlay asks with the rights of whoever mounted it.
- `folder`: leave it at /mute.
- `wait`: in an inner user namespace, detach it, and let a second thread of the server wait for it.

It prints `ready` afterwards. It runs with the host's Python, and imports only the standard library.
"""

import ctypes
import errno
import os
import platform
import stat
import struct
import sys
import threading
import time
from pathlib import Path

GETATTR, STATFS, GETXATTR, INIT, ACCESS = 3, 17, 22, 26, 34
ANSWERS = {
    INIT: struct.pack("4I2HI", 7, 22, 0, 0, 0, 0, 4096),
    GETATTR: struct.pack("Q2I6Q10I", 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, stat.S_IFDIR | 0o755, 2, 0, 0, 0, 4096, 0),
    STATFS: struct.pack("5Q10I", 0, 0, 0, 0, 0, 4096, 255, 4096, *[0] * 7),
    GETXATTR: b"",
    ACCESS: b"",
}
"""The requests that a mount of an overlay needs. An empty answer stands for ENOSYS."""
CLONE_NEWNS, CLONE_NEWUSER, MNT_DETACH = 0x20000, 0x10000000, 2
PIVOT_ROOT = {"x86_64": 155, "aarch64": 41}

libc = ctypes.CDLL(None, use_errno=True)
has_ignored_request = threading.Event()


def check(result: int) -> None:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def serve(fd: int) -> None:
    while True:
        _, opcode, unique = struct.unpack_from("2IQ", os.read(fd, 1 << 17))
        if (body := ANSWERS.get(opcode)) is None:
            has_ignored_request.set()
        else:
            os.write(fd, struct.pack("IiQ", 16 + len(body), 0 if body else -errno.ENOSYS, unique) + body)


def enter_inner_namespaces() -> None:
    check(libc.unshare(CLONE_NEWUSER | CLONE_NEWNS))
    for name, text in (("setgroups", "deny"), ("uid_map", "0 0 1"), ("gid_map", "0 0 1")):
        Path("/proc/self", name).write_text(text)


def make_root() -> None:
    for folder in ("/dev/empty", "/dev/root"):
        os.mkdir(folder)
    check(libc.mount(b"overlay", b"/dev/root", b"overlay", 0, b"lowerdir=/mute:/dev/empty,userxattr"))
    os.chdir("/dev/root")
    check(libc.syscall(PIVOT_ROOT[platform.machine()], b".", b"."))
    check(libc.umount2(b".", MNT_DETACH))


def wait_for_detached_mount() -> None:
    folder = os.open("/mute", os.O_PATH)
    check(libc.umount2(b"/mute", MNT_DETACH))
    threading.Thread(target=lambda: os.stat("name", dir_fd=folder)).start()
    has_ignored_request.wait()


def main(use: str) -> None:
    if use == "wait":
        enter_inner_namespaces()
    os.makedirs("/mute", exist_ok=True)
    fd = os.open("/dev/fuse", os.O_RDWR)
    check(libc.mount(b"mute", b"/mute", b"fuse", 0, b"fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other" % fd))
    threading.Thread(target=serve, args=(fd,)).start()
    if use == "root":
        make_root()
    elif use == "wait":
        wait_for_detached_mount()
    print("ready", flush=True)
    time.sleep(1000)


if __name__ == "__main__":
    main(sys.argv[1])
