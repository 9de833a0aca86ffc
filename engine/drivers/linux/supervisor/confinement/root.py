"""Replaces the root of a process by an empty one: `begin_root`, `add_bind` for each tree, then `enter_root`.

Every tree is a mount of its own, so `..` cannot leave it, and the host's mounts are detached afterwards. This runs with
all of the engine's privileges, before any foreign byte is read. All functions raise OSError.
"""

import os
import stat

from .. import id_maps, kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .plans import IdMaps, Mount

NO_SETUID, NO_DEVICES, NO_PROGRAMS, NO_LINKS = 0x2, 0x4, 0x8, 0x200000
"""MOUNT_ATTR_NOSUID, _NODEV, _NOEXEC and _NOSYMFOLLOW."""
NEW_ROOT = "/proc/fs"
"""Where the root is assembled: every host has this directory, and no tree comes from it."""


def begin_root(*, with_descriptors: bool) -> None:
    """Create the root at NEW_ROOT, in a new mount namespace. `with_descriptors` mounts /proc/self/fd in it."""
    unshare_mounts()
    kernel.mount(b"tmpfs", NEW_ROOT.encode(), b"tmpfs", kernel.MS_NOSUID | kernel.MS_NODEV, b"mode=755,size=64k")
    kernel.mount(None, NEW_ROOT.encode(), None, kernel.MS_UNBINDABLE)  # A bind of / or /proc must not contain it.
    if with_descriptors:
        add_bind({"source": "/proc/self/fd", "target": "/proc/self/fd"})


def enter_root() -> None:
    """Make the assembled root this process's own, and read-only."""
    os.chdir(NEW_ROOT)
    kernel.pivot_root(b".", b".")
    kernel.umount(b".")
    os.chdir("/")
    kernel.set_mount_attributes(-1, b"/", kernel.MOUNT_ATTR_RDONLY, recursive=False)


def unshare_mounts() -> None:
    """Continue in a copy of the mount namespace that exchanges no mounts with the original."""
    kernel.unshare(kernel.CLONE_NEWNS)
    kernel.mount(None, b"/", None, kernel.MS_REC | kernel.MS_PRIVATE)


def add_bind(mount: Mount) -> None:
    """Mount a directory or file of the host in the new root."""
    try:
        with closing(_open_source(mount)) as source:
            clone = clone_tree(source, mount.get("subpath", ""), recursive=mount.get("recursive", True))
    except FileNotFoundError, NotADirectoryError:
        if mount.get("optional"):
            return
        raise
    with closing(clone) as tree:
        kernel.set_mount_attributes(tree, b"", attributes_of(mount), recursive=True)
        id_map = mount.get("id_map")
        if id_map and not _try_shift_owners(tree, id_map) and mount.get("needs_id_map"):
            _make_mount_point(tree, NEW_ROOT + mount["target"])
        else:
            attach(tree, NEW_ROOT + mount["target"])


def _open_source(mount: Mount) -> int:
    if not mount.get("exact_source"):
        return os.open(mount["source"], os.O_PATH | os.O_CLOEXEC)
    return kernel.open_without_links(os.fsencode(mount["source"]))


def _try_shift_owners(tree: int, id_map: IdMaps) -> bool:
    try:
        with closing(_user_namespace(id_map)) as namespace:
            kernel.shift_owners(tree, namespace, recursive=True)
    except OSError:
        return False
    return True


def clone_tree(source: int, subpath: str, *, recursive: bool = True) -> int:
    """Return a detached copy of the mounts at `source`, or at a path below it."""
    if not subpath:
        return kernel.open_tree(b"", recursive=recursive, dir_fd=source)
    with closing(kernel.open_beneath(source, os.fsencode(subpath))) as subtree:
        return kernel.open_tree(b"", recursive=recursive, dir_fd=subtree)


def attributes_of(mount: Mount) -> int:
    """Return the MOUNT_ATTR_* flags of a tree."""
    attributes = NO_SETUID
    if not mount.get("writable") or mount.get("is_device"):  # A device can be written on a read-only mount too.
        attributes |= kernel.MOUNT_ATTR_RDONLY
    if not mount.get("is_device"):
        attributes |= NO_DEVICES
    if not mount.get("executable"):
        attributes |= NO_PROGRAMS
    if not mount.get("follow_links", True):
        attributes |= NO_LINKS
    return attributes


def _make_mount_point(tree: int, target: str) -> None:
    os.makedirs(os.path.dirname(target), exist_ok=True)
    if stat.S_ISDIR(os.fstat(tree).st_mode):
        os.mkdir(target)
    else:
        os.mknod(target)


def attach(tree: int, target: str) -> None:
    """Create a mount point, and mount a detached tree there."""
    _make_mount_point(tree, target)
    with closing(os.open(target, os.O_PATH | os.O_CLOEXEC)) as mount_point:
        kernel.move_mount(tree, mount_point)


def _user_namespace(id_map: IdMaps) -> int:
    """Return a user namespace that maps a container's ids on the host to its own."""
    uids, gids = (
        [(outside, inside, size) for inside, outside, size in ids] for ids in (id_map["uids"], id_map["gids"])
    )
    return id_maps.new_user_namespace(uids, gids)


class closing:  # noqa: N801 - like the one of contextlib, which the supervisor does without
    """Closes a descriptor at the end of a `with` block."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def __enter__(self) -> int:
        return self._fd

    def __exit__(self, *error: object) -> None:
        os.close(self._fd)
