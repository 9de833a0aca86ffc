"""The root of a worker, with only the trees of its task: binds and overlays. All functions raise OSError."""

import os
import stat
from collections.abc import Sequence

from engine.drivers.linux.libc import mount_overlay
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.confinement.plans import Mount
from engine.drivers.linux.supervisor.confinement.root import (
    NEW_ROOT,
    add_bind,
    attach,
    attributes_of,
    begin_root,
    clone_tree,
    closing,
    enter_root,
)

_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


def enter_empty_root(mounts: Sequence[Mount], *, with_descriptors: bool = True) -> None:
    """Move this process into a mount namespace of its own with a read-only root that contains only `mounts`.

    `with_descriptors` also mounts /proc/self/fd, and nothing else of /proc.
    """
    begin_root(with_descriptors=with_descriptors)
    siblings: dict[str, list[Mount]] = {}
    for mount in mounts:
        if "lowers" in mount:
            _add_overlay(mount)
        elif mount.get("shared_parent"):
            siblings.setdefault(mount["shared_parent"], []).append(mount)
        else:
            add_bind(mount)
    for number, (parent, children) in enumerate(siblings.items()):
        _add_siblings(parent, children, f"{NEW_ROOT}/parents/{number}")
    enter_root()


def cover(path: bytes) -> None:
    """Hide a directory below an empty, read-only file system."""
    kernel.mount(b"tmpfs", path, b"tmpfs", kernel.MS_RDONLY, b"mode=555")


def reopen_read_only(fd: int) -> None:
    """If `fd` is a file of the host, replace it by a descriptor on a read-only mount, at the start of the file.

    Otherwise the worker could change its mode, or open it again for writing.
    """
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        return
    with closing(kernel.open_tree(b"", recursive=False, dir_fd=fd)) as tree:
        kernel.set_mount_attributes(tree, b"", kernel.MOUNT_ATTR_RDONLY, recursive=False)
        with closing(os.open(f"/proc/self/fd/{tree}", os.O_RDONLY)) as file:
            os.dup2(file, fd)


def _add_overlay(mount: Mount) -> None:
    lowers = mount["lowers"]
    upper = mount["upper"]
    directories = [upper, *lowers] if upper else lowers
    if len(directories) == 1:
        add_bind({**mount, "source": directories[0]})
        return
    target = NEW_ROOT + mount["target"]
    os.makedirs(target)
    if not directories:
        return
    mount_overlay(target, tuple(lowers), upper, mount["work"], volatile=mount["volatile"])
    kernel.set_mount_attributes(-1, os.fsencode(target), attributes_of(mount), recursive=False)
    if mount["subpath"]:
        with closing(os.open(target, _DIRECTORY)) as merged, closing(clone_tree(merged, mount["subpath"])) as tree:
            kernel.umount(os.fsencode(target))
            os.rmdir(target)
            attach(tree, target)


def _add_siblings(parent: str, children: Sequence[Mount], mount_point: str) -> None:
    """Mount directories so that hard links between them work, which requires mounting their common parent.

    The children stay open, and every directory above them is covered, so `..` leads nowhere.
    """
    with closing(kernel.open_tree(os.fsencode(parent), recursive=True)) as tree:
        kernel.set_mount_attributes(tree, b"", attributes_of({"writable": True}), recursive=True)
        attach(tree, mount_point)
    ancestors = set()
    for child in children:
        path = os.path.normpath(f"{mount_point}/{os.path.relpath(child['source'], parent)}")
        target = NEW_ROOT + child["target"]
        os.makedirs(os.path.dirname(target), exist_ok=True)
        os.symlink(f"/proc/self/fd/{os.open(path, _DIRECTORY | os.O_NOFOLLOW)}", target)
        assert path.startswith(f"{mount_point}/"), "a child is below its parent"
        while path != mount_point:
            path = os.path.dirname(path)
            ancestors.add(path)
    for ancestor in sorted(ancestors, key=len, reverse=True):
        cover(os.fsencode(ancestor))
