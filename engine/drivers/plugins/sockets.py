"""The socket of a managed plugin. The plugin owns its folder, and may put a link to any socket of the host there."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator

from engine.lib.files import closing_fd


@contextlib.contextmanager
def pinned(path: str) -> Iterator[str]:
    """Yield a path that leads to the socket which is there now, whatever replaces it. Raises OSError."""
    with closing_fd(os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)) as fd:
        if not stat.S_ISSOCK(os.fstat(fd).st_mode):
            raise OSError(errno.ENOTSOCK, "not a socket")
        yield f"/proc/self/fd/{fd}"
