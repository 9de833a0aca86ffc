"""Decides which folders of the host can have snapshots. A restore overwrites them as root, so this errs on refusal.

The functions block, and raise DriverError and OSError.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import PurePath

from engine.aggregates.values.volume.folders import Folder, is_within, overlap
from engine.drivers.interfaces.snapshots import PathKind
from engine.drivers.linux import libc, mountinfo
from engine.drivers.linux.host.user_paths import mount_points, trigger_automount
from engine.drivers.linux.supervisor.kernel import open_without_links
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import is_directory

_SYSTEM_TREES = """
    /bin /boot /dev /efi /etc /lib /lib32 /lib64 /libx32 /nix /proc /root/.ssh /run /sbin /snap /sys /usr
    /var/lib/apt /var/lib/containerd /var/lib/docker /var/lib/dpkg /var/lib/rpm /var/lib/systemd /var/spool/cron
""".split()
"""Refused with all that is below and above them."""
_SYSTEM_DIRECTORIES = "/home /media /mnt /opt /srv /tmp /var/cache /var/home /var/log /var/tmp".split()


def find_folder(path: str, roots: Sequence[str]) -> Folder:
    """Return the folder at a normalized path, if it can have snapshots. `roots` are the engine's directories."""
    _check_place(path, roots)
    trigger_automount(path)
    status = os.lstat(path)
    if not is_directory(path):
        raise _refusal(path, "it is not a directory")
    for protected in map(PurePath, (*roots, *_SYSTEM_TREES, *_SYSTEM_DIRECTORIES)):
        for other in (protected, *protected.parents):
            with suppress(OSError):
                if os.path.samestat(status, os.stat(other)):
                    raise _refusal(path, f"it is the same directory as {other}")
    if below := next((at for at in mount_points() if at != path and is_within(Folder(at), Folder(path))), None):
        raise _refusal(path, f"another file system is mounted at {below}")
    identity = libc.identity_of(path)
    return Folder(path, f"{identity} on {_file_system(path, status.st_dev)}" if identity.isdigit() else identity)


def kind_of(path: str, roots: Sequence[str]) -> PathKind:
    """Return what a normalized path leads to. `roots` are the engine's directories."""
    real_path = os.path.realpath(path)
    is_of_engine = any(is_within(Folder(real_path), Folder(root)) for root in map(os.path.realpath, roots))
    if is_system_directory(path) or is_system_directory(real_path) or is_of_engine:
        return PathKind.SYSTEM
    try:
        trigger_automount(path)
        return PathKind.FOLDER if stat.S_ISDIR(os.stat(path).st_mode) else PathKind.FILE
    except (FileNotFoundError, NotADirectoryError):
        return PathKind.MISSING


def make_folder(path: str, roots: Sequence[str]) -> Folder:
    """Like `find_folder`, but create it in its parent if it is missing, and refuse it unless it is empty."""
    _check_place(path, roots)
    parent = open_without_links(os.fsencode(os.path.dirname(path)))
    try:
        with suppress(FileExistsError):
            os.mkdir(os.path.basename(path), 0o755, dir_fd=parent)
    finally:
        os.close(parent)
    folder = find_folder(path, roots)
    with os.scandir(path) as entries:
        if any(entries):
            raise DriverError("snapshot", f"folder {path} is not empty", kind=ErrorKind.INVALID)
    return folder


def is_system_directory(path: str) -> bool:
    """Return whether a normalized path belongs to the host's system, and not to one application."""
    return path in _SYSTEM_DIRECTORIES or any(overlap(Folder(path), Folder(tree)) for tree in _SYSTEM_TREES)


def _check_place(path: str, roots: Sequence[str]) -> None:
    """Refuse a path for where it leads. It need not exist."""
    if is_system_directory(path):
        raise _refusal(path, "it is a system directory")
    if (real_path := os.path.realpath(path)) != path:
        raise _refusal(path, f"its path has a symbolic link; if you mean {real_path}, use that path")
    if root := next((root for root in map(os.path.realpath, roots) if overlap(Folder(path), Folder(root))), None):
        raise _refusal(path, f"it overlaps the engine's directory {root}")


def _file_system(path: str, device: int) -> str:
    """Return a disk's id or a share's source. The names of disks can change with a boot, and so can ids of shares."""
    number = f"{os.major(device)}:{os.minor(device)}"
    source = next((mount.source for mount in mountinfo.read() if mount.device == number), "")
    return str((source.startswith("/dev/") and os.statvfs(path).f_fsid) or source)


def _refusal(path: str, reason: str) -> DriverError:
    return DriverError("snapshot", f"folder {path} cannot have snapshots: {reason}", kind=ErrorKind.INVALID)
