"""Decides which folders and single files of the host can have snapshots.

A restore overwrites them as root, so this errs on refusal. The functions block, and raise DriverError and OSError.
"""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import PurePath

from engine.aggregates.values.volume.folders import Folder, SingleFile, is_within, overlap
from engine.aggregates.values.volume.path_info import PathInfo, Zone
from engine.drivers.linux import libc, mountinfo
from engine.drivers.linux.host.user_paths import file_system_type, mount_points, trigger_automount
from engine.drivers.linux.supervisor.kernel import open_without_links
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd, exists, is_file

_SYSTEM_TREES = """
    /bin /boot /dev /efi /lib /lib32 /lib64 /libx32 /nix /proc /root/.ssh /run /sbin /snap /sys
    /usr/bin /usr/etc /usr/games /usr/include /usr/lib /usr/lib32 /usr/lib64 /usr/libexec /usr/libx32 /usr/sbin
    /usr/share /usr/src /usr/local/bin /usr/local/games /usr/local/include /usr/local/lib
    /usr/local/lib64 /usr/local/libexec /usr/local/man /usr/local/sbin /usr/local/share
    /etc/cron.d /etc/cron.daily /etc/cron.hourly /etc/cron.monthly /etc/cron.weekly /etc/cron.yearly
    /etc/ishmael /etc/pam.d /etc/restic /etc/ssh /etc/ssl /etc/sudoers.d /etc/systemd
    /var/lib/apt /var/lib/containerd /var/lib/docker /var/lib/dpkg /var/lib/rpm /var/lib/systemd /var/log/journal
    /var/spool/cron
""".split()
"""Refused with all that is below and above them."""
_WITH_LASTING_INODES = ("bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "jfs", "xfs", "zfs")
_REMOVABLE_DISKS = "/run/media"
_SYSTEM_DIRECTORIES = [
    _REMOVABLE_DISKS,
    *"/home /media /mnt /opt /srv /tmp /usr/local/etc /var/cache /var/home /var/log /var/tmp".split(),
]
"""Refused themselves. What lies in them is ordinary data."""
TREES_WITHOUT_DATA = ("/dev", "/proc", "/run", "/sys")
_TIME_ZONE_AND_MODULES = "/etc/localtime /etc/timezone /usr/share/zoneinfo /lib/modules /usr/lib/modules".split()


def find_folder(path: str, roots: Sequence[str]) -> Folder:
    """Return the folder or the single file at a normalized path, if it can have snapshots.

    `roots` are the engine's directories.
    """
    _check_place(Folder(path), roots)
    trigger_automount(path)
    status = os.lstat(path)
    if stat.S_ISREG(status.st_mode):
        _check_place(SingleFile(path), roots)
        return SingleFile(path, identity_of(os.path.dirname(path)))
    if not stat.S_ISDIR(status.st_mode):
        raise _refusal(Folder(path), "it is neither a directory nor a regular file")
    for protected in map(PurePath, (*roots, *_SYSTEM_TREES, *_SYSTEM_DIRECTORIES)):
        for other in (protected, *protected.parents):
            with suppress(OSError):
                if os.path.samestat(status, os.stat(other)):
                    raise _refusal(Folder(path), f"it is the same directory as {other}")
    if below := next((at for at in mount_points() if at != path and is_within(Folder(at), Folder(path))), None):
        raise _refusal(Folder(path), f"another file system is mounted at {below}")
    return Folder(path, identity_of(path))


def examine(path: str, real_path: str, roots: Sequence[str], volumes: str) -> PathInfo:
    """Return what is at `real_path`, to which the normalized path `path` leads.

    `roots` are the engine's directories, and `volumes` is the one among them that has the volumes.
    """
    try:
        trigger_automount(real_path)
        mode = os.lstat(real_path).st_mode
    except FileNotFoundError, NotADirectoryError:
        return PathInfo(_zone_of(path, Folder(real_path), roots, volumes), exists=False)
    if stat.S_ISDIR(mode):
        return PathInfo(_zone_of(path, Folder(real_path), roots, volumes))
    zone = _zone_of(path, SingleFile(real_path), roots, volumes) if stat.S_ISREG(mode) else Zone.NO_DATA
    return PathInfo(zone, is_file=True)


def _zone_of(path: str, place: Folder, roots: Sequence[str], volumes: str) -> Zone:
    if is_within(place, Folder(os.path.realpath(volumes))):
        return Zone.SYSTEM  # A volume is data, but only its name can give it a snapshot.
    trees = (*TREES_WITHOUT_DATA, *_TIME_ZONE_AND_MODULES, *map(os.path.realpath, roots))
    if any(is_within(place, Folder(tree)) for tree in trees) and not is_within(place, Folder(_REMOVABLE_DISKS)):
        return Zone.NO_DATA
    if is_system_path(place):
        return Zone.SYSTEM
    # A system path may itself be a link, as /var/lib/docker is if it was moved to another disk.
    linked = (
        os.path.realpath(tree) for tree in _SYSTEM_TREES if path != place.name and is_within(Folder(path), Folder(tree))
    )
    is_linked = any(is_within(place, Folder(tree)) for tree in linked) and not is_within(
        place, Folder(_REMOVABLE_DISKS)
    )
    return Zone.SYSTEM if is_linked or (path != place.name and path in _SYSTEM_DIRECTORIES) else Zone.ORDINARY


def make_folder(target: Folder, roots: Sequence[str]) -> Folder:
    """Like `find_folder`, but create it in its parent if it is missing, and refuse it unless it is empty."""
    _check_place(target, roots)
    parent_path, name = os.path.split(target.name)
    with closing_fd(open_without_links(os.fsencode(parent_path))) as parent, suppress(FileExistsError):
        if isinstance(target, SingleFile):
            os.close(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=parent))
        else:
            os.mkdir(name, 0o755, dir_fd=parent)
    found = find_folder(target.name, roots)
    if found.kind != target.kind:
        raise DriverError("snapshot", f"{found.name} is a {found.kind}, not a {target.kind}", kind=ErrorKind.INVALID)
    if not is_empty(found.name):
        raise DriverError("snapshot", f"{found.kind} {found.name} is not empty", kind=ErrorKind.INVALID)
    return found


def is_empty(path: str) -> bool:
    """Return whether a directory has no entries, a regular file has no bytes, or there is nothing at a path."""
    try:
        with os.scandir(path) as entries:
            return next(entries, None) is None
    except FileNotFoundError:
        return True
    except NotADirectoryError:
        return not exists(path) or (is_file(path) and os.stat(path).st_size == 0)


def is_system_path(place: Folder) -> bool:
    """Return whether a folder or a single file belongs to the host's system, and not to one application.

    Applications keep their data in folders below /etc too, but the files that lie directly in /etc are the system's.
    """
    if place.name in _SYSTEM_DIRECTORIES or (isinstance(place, SingleFile) and os.path.dirname(place.name) == "/etc"):
        return True
    if is_within(place, Folder(_REMOVABLE_DISKS)):
        return False
    return any(overlap(place, Folder(tree)) for tree in _SYSTEM_TREES)


def _check_place(place: Folder, roots: Sequence[str]) -> None:
    """Refuse a path for where it leads. It need not exist."""
    if is_system_path(place):
        raise _refusal(place, "it is a system file" if isinstance(place, SingleFile) else "it is a system directory")
    if (real_path := os.path.realpath(place.name)) != place.name:
        raise _refusal(place, f"its path has a symbolic link; if you mean {real_path}, use that path")
    if root := next((root for root in map(os.path.realpath, roots) if overlap(place, Folder(root))), None):
        raise _refusal(place, f"it overlaps the engine's directory {root}")


def identity_of(directory: str) -> str:
    """Return a value that tells a directory from a later one at the same path, also after a reboot."""
    identity = libc.identity_of(directory)
    return f"{identity} on {_file_system(directory, os.lstat(directory).st_dev)}" if identity.isdigit() else identity


def lasting_identity_of(path: str) -> str:
    """Like `identity_of`, but return the path if inode numbers may change, as with FUSE, FAT or a tmpfs.

    That also holds for a single file, because editors replace it.
    """
    return (
        identity_of(path)
        if stat.S_ISDIR(os.lstat(path).st_mode) and file_system_type(path) in _WITH_LASTING_INODES
        else path
    )


def _file_system(path: str, device: int) -> str:
    """Return a disk's id or a share's source. The names of disks can change with a boot, and so can ids of shares."""
    number = f"{os.major(device)}:{os.minor(device)}"
    source = next((mount.source for mount in mountinfo.read() if mount.device == number), "")
    return str((source.startswith("/dev/") and os.statvfs(path).f_fsid) or source)


def _refusal(place: Folder, reason: str) -> DriverError:
    return DriverError("snapshot", f"{place.kind} {place.name} cannot have snapshots: {reason}", kind=ErrorKind.INVALID)
