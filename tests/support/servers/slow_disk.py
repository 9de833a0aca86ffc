"""An ext4 file system on a disk that is as slow as a test wants, like an SD card or a busy cloud volume.

cgroup v1 does not throttle writeback, so the device itself is slow: it is a loop device on a file that a FUSE server
serves. The server is a process of its own, because the test's process may wait for the disk while it holds Python's
interpreter lock. Source: Linux include/uapi/linux/fuse.h.
"""

import contextlib
import errno
import math
import os
import stat
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

_FORGET, _GETATTR, _OPEN, _READ, _WRITE, _RELEASE, _FSYNC, _INIT, _INTERRUPT = 2, 3, 14, 15, 16, 18, 20, 26, 36
_FOPEN_DIRECT_IO, _FUSE_BIG_WRITES = 1, 1 << 5
_HEADER_BYTES, _WRITE_HEADER_BYTES, _WRITE_BYTES_MAX = 40, 40, 1 << 17
_SPEED = struct.Struct("2d")
"""The content of the control file: bytes a second, and the seconds of a flush."""


class SlowDisk:
    """A mounted disk. It is fast until `set_speed` is called."""

    def __init__(self, path: Path, control: Path) -> None:
        self.path = path
        self._control = control

    def set_speed(self, bytes_per_s: float = math.inf, flush_s: float = 0.0) -> None:
        """Set the rate of writing, and the time that each flush takes."""
        with self._control.open("r+b", buffering=0) as control:
            control.write(_SPEED.pack(bytes_per_s, flush_s))

    def add_backlog(self, size_bytes: int) -> None:
        """Leave data in the page cache, as another program would. The next sync of the file system waits for it."""
        with tempfile.NamedTemporaryFile(dir=self.path, prefix="backlog", delete=False) as file:
            file.write(bytes(size_bytes))


@contextlib.contextmanager
def mounted_slow_disk(path: Path, size_bytes: int = 2 << 30) -> Iterator[SlowDisk]:
    """Mount a new, empty disk on a new directory. It takes only the space that is written."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ishmael-disk-")))
        image, served, control = folder / "image", folder / "served", folder / "control"
        control.write_bytes(_SPEED.pack(math.inf, 0))
        served.touch()
        image.touch()
        os.truncate(image, size_bytes)
        # Without lazy initialization, an idle disk is really idle.
        _run("mkfs.ext4", "-q", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            fd = fuse.fileno()
            options = f"fd={fd},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
            subprocess.run(["mount", "-i", "-t", "fuse", "-o", options, "disk", served], check=True, pass_fds=[fd])
            server = subprocess.Popen([sys.executable, "-IS", __file__, image, control], stdin=fuse)
        stack.callback(server.wait)
        stack.callback(server.kill)
        stack.callback(_run, "umount", "--lazy", served)
        device = _run("losetup", "--find", "--show", served)
        stack.callback(_run, "losetup", "--detach", device)
        path.mkdir()
        _run("mount", device, path)
        stack.callback(_run, "umount", "--lazy", path)
        (path / "lost+found").rmdir()
        disk = SlowDisk(path, control)
        stack.callback(disk.set_speed)
        yield disk


def _run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def _answer(opcode: int, arguments: bytes, image: int, control: int) -> bytes | None:
    """Return the answer to a request for the image, after the time that it takes; None if it is not supported."""
    bytes_per_s, flush_s = _SPEED.unpack(os.pread(control, _SPEED.size, 0))
    if opcode in (_READ, _WRITE):
        _, offset, size = struct.unpack_from("2QI", arguments)
        if opcode == _READ:
            return os.pread(image, size, offset)
        time.sleep(size / bytes_per_s)
        return struct.pack("2I", os.pwrite(image, arguments[_WRITE_HEADER_BYTES:], offset), 0)
    if opcode == _FSYNC:
        time.sleep(flush_s)
    attributes = (1, os.fstat(image).st_size, *[0] * 7, stat.S_IFREG | 0o600, 1, 0, 0, 0, 4096, 0)
    return {
        _INIT: struct.pack("4I2HI", 7, 22, 0, _FUSE_BIG_WRITES, 0, 0, _WRITE_BYTES_MAX),
        _GETATTR: struct.pack("Q2I6Q10I", 3600, 0, 0, *attributes),
        _OPEN: struct.pack("Q2I", 0, _FOPEN_DIRECT_IO, 0),
        _FSYNC: b"",
        _RELEASE: b"",
    }.get(opcode)


def _serve(image: int, control: int) -> None:
    """Answer the requests on stdin, one at a time as a simple disk does, until the file is unmounted."""
    with contextlib.suppress(OSError):
        while request := os.read(0, 2 * _WRITE_BYTES_MAX):
            _, opcode, unique = struct.unpack_from("2IQ", request)
            if opcode not in (_FORGET, _INTERRUPT):
                answer = _answer(opcode, request[_HEADER_BYTES:], image, control)
                error, body = (-errno.ENOSYS, b"") if answer is None else (0, answer)
                os.write(0, struct.pack("IiQ", 16 + len(body), error, unique) + body)


if __name__ == "__main__":
    _serve(os.open(sys.argv[1], os.O_RDWR), os.open(sys.argv[2], os.O_RDONLY))
