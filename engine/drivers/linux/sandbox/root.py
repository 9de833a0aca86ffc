"""Replaces the root of a process by an empty one with only the trees of its task.

Every tree is a mount of its own, so `..` cannot leave it, and the host's mounts are detached afterwards. This runs with
all of the engine's privileges, before any foreign byte is read. All functions raise OSError.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator, Sequence

from engine.drivers.linux.libc import RESOLVE_NO_SYMLINKS, mount_overlay, openat2
from engine.drivers.linux.sandbox.protocol import IdMaps, Mount
from engine.drivers.linux.supervisor import id_maps, kernel

NO_SETUID, NO_DEVICES, NO_PROGRAMS, NO_LINKS = 0x2, 0x4, 0x8, 0x200000
"""MOUNT_ATTR_NOSUID, _NODEV, _NOEXEC and _NOSYMFOLLOW."""
_NEW_ROOT = "/proc/fs"
"""Where the root is assembled: every host has this directory, and no tree comes from it."""
_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


def enter_empty_root(mounts: Sequence[Mount], *, with_descriptors: bool = True) -> None:
    """Move this process into a mount namespace of its own with a read-only root that contains only `mounts`.

    `with_descriptors` also mounts /proc/self/fd, and nothing else of /proc.
    """
    unshare_mounts()
    kernel.mount(b"tmpfs", _NEW_ROOT.encode(), b"tmpfs", kernel.MS_NOSUID | kernel.MS_NODEV, b"mode=755,size=64k")
    kernel.mount(None, _NEW_ROOT.encode(), None, kernel.MS_UNBINDABLE)  # A bind of / or /proc must not contain it.
    if with_descriptors:
        _add_bind({"source": "/proc/self/fd", "target": "/proc/self/fd"})
    siblings: dict[str, list[Mount]] = {}
    for mount in mounts:
        if "lowers" in mount:
            _add_overlay(mount)
        elif mount.get("shared_parent"):
            siblings.setdefault(mount["shared_parent"], []).append(mount)
        else:
            _add_bind(mount)
    for number, (parent, children) in enumerate(siblings.items()):
        _add_siblings(parent, children, f"{_NEW_ROOT}/parents/{number}")
    os.chdir(_NEW_ROOT)
    kernel.pivot_root(b".", b".")
    kernel.umount(b".")
    os.chdir("/")
    kernel.set_mount_attributes(-1, b"/", kernel.MOUNT_ATTR_RDONLY, recursive=False)


def unshare_mounts() -> None:
    """Continue in a copy of the mount namespace that exchanges no mounts with the original."""
    kernel.unshare(kernel.CLONE_NEWNS)
    kernel.mount(None, b"/", None, kernel.MS_REC | kernel.MS_PRIVATE)


def cover(path: bytes) -> None:
    """Hide a directory below an empty, read-only file system."""
    kernel.mount(b"tmpfs", path, b"tmpfs", kernel.MS_RDONLY, b"mode=555")


def reopen_read_only(fd: int) -> None:
    """If `fd` is a file of the host, replace it by a descriptor on a read-only mount, at the start of the file.

    Otherwise the worker could change its mode, or open it again for writing.
    """
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        return
    with _closing(kernel.open_tree(b"", recursive=False, dir_fd=fd)) as tree:
        kernel.set_mount_attributes(tree, b"", kernel.MOUNT_ATTR_RDONLY, recursive=False)
        with _closing(os.open(f"/proc/self/fd/{tree}", os.O_RDONLY)) as file:
            os.dup2(file, fd)


def _add_bind(mount: Mount) -> None:
    try:
        with _closing(_open_source(mount)) as source:
            clone = _clone(source, mount.get("subpath", ""))
    except (FileNotFoundError, NotADirectoryError):
        if mount.get("optional"):
            return
        raise
    with _closing(clone) as tree:
        kernel.set_mount_attributes(tree, b"", _attributes(mount), recursive=True)
        id_map = mount.get("id_map")
        if id_map and not _try_shift_owners(tree, id_map) and mount.get("needs_id_map"):
            _make_mount_point(tree, _NEW_ROOT + mount["target"])
        else:
            _attach(tree, _NEW_ROOT + mount["target"])


def _open_source(mount: Mount) -> int:
    if not mount.get("exact_source"):
        return os.open(mount["source"], os.O_PATH | os.O_CLOEXEC)
    return openat2(kernel.AT_FDCWD, os.fsencode(mount["source"]), os.O_PATH, resolve=RESOLVE_NO_SYMLINKS)


def _try_shift_owners(tree: int, id_map: IdMaps) -> bool:
    try:
        with _closing(_user_namespace(id_map)) as namespace:
            kernel.shift_owners(tree, namespace, recursive=True)
    except OSError:
        return False
    return True


def _add_overlay(mount: Mount) -> None:
    lowers = mount["lowers"]
    upper = mount["upper"]
    directories = [upper, *lowers] if upper else lowers
    if len(directories) == 1:
        _add_bind({**mount, "source": directories[0]})
        return
    target = _NEW_ROOT + mount["target"]
    os.makedirs(target)
    if not directories:
        return
    mount_overlay(target, tuple(lowers), upper, mount["work"], volatile=mount["volatile"])
    kernel.set_mount_attributes(-1, os.fsencode(target), _attributes(mount), recursive=False)
    if mount["subpath"]:
        with _closing(os.open(target, _DIRECTORY)) as merged, _closing(_clone(merged, mount["subpath"])) as tree:
            kernel.umount(os.fsencode(target))
            os.rmdir(target)
            _attach(tree, target)


def _add_siblings(parent: str, children: Sequence[Mount], mount_point: str) -> None:
    """Mount directories so that hard links between them work, which requires mounting their common parent.

    The children stay open, and every directory above them is covered, so `..` leads nowhere.
    """
    with _closing(kernel.open_tree(os.fsencode(parent), recursive=True)) as tree:
        kernel.set_mount_attributes(tree, b"", _attributes({"writable": True}), recursive=True)
        _attach(tree, mount_point)
    ancestors = set()
    for child in children:
        path = os.path.normpath(f"{mount_point}/{os.path.relpath(child['source'], parent)}")
        target = _NEW_ROOT + child["target"]
        os.makedirs(os.path.dirname(target), exist_ok=True)
        os.symlink(f"/proc/self/fd/{os.open(path, _DIRECTORY | os.O_NOFOLLOW)}", target)
        assert path.startswith(f"{mount_point}/"), "a child is below its parent"
        while path != mount_point:
            path = os.path.dirname(path)
            ancestors.add(path)
    for ancestor in sorted(ancestors, key=len, reverse=True):
        cover(os.fsencode(ancestor))


def _clone(source: int, subpath: str) -> int:
    if not subpath:
        return kernel.open_tree(b"", recursive=True, dir_fd=source)
    with _closing(kernel.open_beneath(source, os.fsencode(subpath))) as subtree:
        return kernel.open_tree(b"", recursive=True, dir_fd=subtree)


def _attributes(mount: Mount) -> int:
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


def _attach(tree: int, target: str) -> None:
    _make_mount_point(tree, target)
    with _closing(os.open(target, os.O_PATH | os.O_CLOEXEC)) as mount_point:
        kernel.move_mount(tree, mount_point)


def _user_namespace(id_map: IdMaps) -> int:
    """Return a user namespace that maps a container's ids on the host to its own."""
    uids, gids = (
        [(outside, inside, size) for inside, outside, size in ids] for ids in (id_map["uids"], id_map["gids"])
    )
    return id_maps.new_user_namespace(uids, gids)


@contextlib.contextmanager
def _closing(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)
