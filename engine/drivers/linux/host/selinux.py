"""SELinux on the host: the labels that its policy has for containers, and the labels of files."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

from engine.aggregates.values.container.selinux import SecurityLabels
from engine.config.daemon import ConfigError
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp

XATTR = "security.selinux"
SYSTEM_PATHS = frozenset(
    "/ /bin /boot /dev /etc /etc/passwd /etc/pki /etc/shadow /home /lib /lib64 /media /opt /proc /root /run /sbin /srv "
    "/sys /tmp /usr /usr/bin /usr/lib /usr/lib64 /usr/sbin /var /var/lib /var/log".split()
)
"""The host would stop working with a container's label on these, and so would a login with one on a home."""
_SETTING = regexp.compile(r'(?m)^\s*(\w+)\s*=\s*"?([^"\s]+)')


def usual_labels(root: Path = Path("/")) -> SecurityLabels | None:
    """Return the labels of lxc_contexts(5); None if SELinux is off. Raises ConfigError if the policy has none."""
    if not (root / "sys/fs/selinux/class/process").exists():
        return None
    policy = _settings(root / "etc/selinux/config").get("SELINUXTYPE", "targeted")
    path = root / f"etc/selinux/{policy}/contexts/lxc_contexts"
    process, mount = (_settings(path).get(key, "") for key in ("process", "file"))
    if min(process.count(":"), mount.count(":")) < 3:
        raise ConfigError(f"selinux-enabled: {path} has no labels with levels for `process` and `file`")
    return SecurityLabels(process=process, mount=mount)


def _settings(path: Path) -> dict[str, str]:
    try:
        return {setting[1]: setting[2] for setting in _SETTING.finditer(path.read_text(errors="replace"))}
    except OSError:
        return {}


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
        # By descriptors, because a container may replace a folder of the tree by a link meanwhile.
        for _, folders, files, fd in os.fwalk(real_path) if os.path.isdir(real_path) else ():
            for name in (*folders, *files):
                _label(f"/proc/self/fd/{fd}/{name}", value)
        _label(real_path, value)
    except (OSError, RecursionError) as error:
        reason = os.strerror(getattr(error, "errno", errno.ENAMETOOLONG)).lower()
        raise DriverError("relabel", f"error setting label on mount source '{path}': {reason}") from error


def _label(path: str, value: bytes) -> None:
    try:
        os.setxattr(path, XATTR, value, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTSUP, errno.EROFS):
            raise
