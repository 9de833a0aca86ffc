"""An empty FUSE file system that can stop answering, like a network share whose server has gone."""

import contextlib
import errno
import os
import select
import stat
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

from engine.drivers.linux import libc

_LOOKUP, _FORGET, _GETATTR, _INIT, _BATCH_FORGET = 1, 2, 3, 26, 42
_VERSION = struct.pack("4I2HI", 7, 22, 0, 0, 0, 0, 4096)
_ROOT = struct.pack("Q2I6Q10I", 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, stat.S_IFDIR | 0o755, 2, 0, 0, 0, 4096, 0)
"""The attributes of the top directory. The kernel may not cache them."""


class Share:
    """The server. While `answering` is clear, every call on the file system blocks."""

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self.answering = threading.Event()
        self.answering.set()
        self.is_closed = False
        self.drops_requests = False
        """Take requests and never answer them. Their callers cannot even be killed."""
        self.dropped = 0
        self._fd = fd
        self.server = threading.Thread(target=self.serve, daemon=True)

    def serve(self) -> None:
        while not self.is_closed:
            if select.select([self._fd], [], [], 0.05)[0] and self.answering.wait(0.05):
                with contextlib.suppress(OSError):  # the caller was killed
                    self._answer(os.read(self._fd, 1 << 17))

    def disconnect(self) -> None:
        """End the connection, as when the server's process dies. The mount stays."""
        self.is_closed = True
        self.server.join()
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), self._fd, inheritable=False)

    def _answer(self, request: bytes) -> None:
        _, opcode, unique = struct.unpack_from("2IQ", request)
        if self.drops_requests:
            self.dropped += 1
        elif opcode not in (_FORGET, _BATCH_FORGET):
            body = {_INIT: _VERSION, _GETATTR: _ROOT}.get(opcode, b"")
            error = 0 if body else errno.ENOENT if opcode == _LOOKUP else errno.ENOSYS
            os.write(self._fd, struct.pack("IiQ", 16 + len(body), -error, unique) + body)


@contextlib.contextmanager
def mounted_share(path: Path) -> Iterator[Share]:
    """Mount it on a new directory. At the end, all calls that still wait fail."""
    path.mkdir()
    fd = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    libc.mount("share", str(path), "fuse", 0, f"fd={fd},rootmode=40000,user_id=0,group_id=0,allow_other")
    share = Share(path, fd)
    share.server.start()
    try:
        yield share
    finally:
        share.is_closed = True
        share.server.join()
        os.close(fd)
        libc.umount(str(path), libc.MNT_DETACH)
