"""A fork server that imports this module has an unpacker and a COPY without any check of paths."""

import os
from posixpath import normpath

from engine.drivers.linux.storage.tar import unpack
from engine.drivers.linux.storage.tree import rooted


def open_anywhere(dir_fd: int, path: bytes, flags: int, *, mode: int = 0, resolve: int = 0) -> int:
    return os.open(path, flags, mode, dir_fd=dir_fd)


unpack.openat2 = rooted.openat2 = open_anywhere
unpack._clean = lambda name: b"" if normpath(name) == b"." else normpath(name)
unpack._CREATE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
rooted.Root.resolve = lambda self, path, last=True: path.strip(b"/")
