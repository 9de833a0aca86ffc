"""Reads SO_PEERGROUPS. Python's `getsockopt` returns at most 1,024 bytes, which are only 256 groups."""

import ctypes
import errno
import os
import socket

_SO_PEERGROUPS = 59
_libc = ctypes.CDLL(None, use_errno=True)


def supplementary_groups(fd: int) -> tuple[int, ...]:
    """Return the supplementary groups that the peer of a unix socket had when it connected. Raises OSError."""
    size = ctypes.c_uint32(0)
    while True:
        buffer = ctypes.create_string_buffer(size.value)
        if _libc.getsockopt(fd, socket.SOL_SOCKET, _SO_PEERGROUPS, buffer, ctypes.byref(size)) == 0:
            return tuple(memoryview(buffer.raw).cast("I"))
        if (number := ctypes.get_errno()) != errno.ERANGE:  # With ERANGE, the kernel has set the size that it needs.
            raise OSError(number, os.strerror(number))
