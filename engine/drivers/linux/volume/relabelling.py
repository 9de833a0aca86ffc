"""Gives the source of a mount with the option `z` or `Z` a container's SELinux label."""

import contextlib
import errno
import os

from engine.drivers.linux.storage.tree.walking import DIRECTORY, Walk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd

XATTR = "security.selinux"
SYSTEM_PATHS = frozenset(
    "/ /bin /boot /dev /etc /etc/passwd /etc/pki /etc/shadow /home /lib /lib64 /media /opt /proc /root /run /sbin /srv "
    "/sys /tmp /usr /usr/bin /usr/lib /usr/lib64 /usr/sbin /var /var/lib /var/log".split()
)
"""The host would stop working with a container's label on these, and so would a login with one on a home."""


def relabel(path: str, label: str) -> None:
    """See `HostPaths.relabel`. The top is labelled last, so a tree whose top has the label is complete."""
    real_path = os.path.realpath(path)
    value = label.encode() + b"\0"
    if real_path in map(os.path.realpath, SYSTEM_PATHS) or os.path.dirname(real_path) == os.path.realpath("/home"):
        raise DriverError("relabel", f"SELinux relabeling of {path} is not allowed", kind=ErrorKind.INVALID)
    with contextlib.suppress(OSError):
        if os.getxattr(real_path, XATTR) == value:
            return
    try:
        _label_below(real_path, value)
        _label(real_path, value)
    except OSError as error:
        reason = (error.strerror or "").lower()
        raise DriverError("relabel", f"error setting label on mount source '{path}': {reason}") from error


def _label_below(path: str, value: bytes) -> None:
    """Label by descriptors, because a container may replace a folder of the tree by a link meanwhile."""
    try:
        root = os.open(path, DIRECTORY)
    except FileNotFoundError, NotADirectoryError:
        return
    with closing_fd(root):
        with Walk(root) as walk:
            for name in filter(None, walk):
                _label(f"/proc/self/fd/{walk.directories[0]}/{os.fsdecode(name)}", value)
                with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                    walk.enter()


def _label(path: str, value: bytes) -> None:
    try:
        os.setxattr(path, XATTR, value, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTSUP, errno.EROFS):
            raise
