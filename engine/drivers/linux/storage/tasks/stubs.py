"""Worker task: removes mount points that were created for a step's process from what the step wrote.

Source: moby/buildkit executor/stubs.go.
"""

import os
import stat

from engine.drivers.linux.storage.tasks.fields import StubFields
from engine.drivers.linux.storage.tree.overlay_view import is_opaque
from engine.drivers.linux.storage.tree.rooted import LayerRoot, Root, split


def remove_stubs(fields: StubFields[str]) -> None:
    """Remove those of the paths that are empty and did not exist before the step.

    A directory that existed stays even if it is empty in the upper layer: the step may have changed its attributes.
    """
    root = Root(fields["upper"])
    below = LayerRoot(fields["below"])
    for stub in fields["paths"]:
        path = root.resolve(below.resolve(os.fsencode(stub)))
        while path and below.stat(below.resolve(path)) is None and _remove(root, path) and fields["with_parents"]:
            path = split(path)[0]


def _remove(root: Root, path: bytes) -> bool:
    """Remove an empty directory or file and return whether that was possible. The parent directory keeps its time."""
    status = root.stat(path)
    if status is None or not (stat.S_ISDIR(status.st_mode) or (stat.S_ISREG(status.st_mode) and not status.st_size)):
        return False
    parent, name = split(path)
    fd = root.directory(parent)
    try:
        before = os.fstat(fd)
        if stat.S_ISDIR(status.st_mode):
            if is_opaque(b"/proc/self/fd/%d/%s" % (fd, name)):
                return False  # it hides the directory below, so it is a change
            os.rmdir(name, dir_fd=fd)
        else:
            os.unlink(name, dir_fd=fd)
        os.utime(fd, ns=(before.st_atime_ns, before.st_mtime_ns))
    except OSError:
        return False  # not empty
    finally:
        os.close(fd)
    return True
