"""Worker tasks that copy whole trees: a container's root from its image (vfs), and the files of `import-docker`."""

import os
import stat

from engine.drivers.linux import libc
from engine.drivers.linux.storage.tasks.fields import CompleteLayerFields, CopyRootFields, ImportTreeFields
from engine.drivers.linux.storage.tree.copying import (
    Copy,
    copy_attributes,
    copy_entries,
    copy_extents,
    copy_over,
    copy_tree,
)
from engine.drivers.linux.storage.tree.overlay_view import (
    is_metacopy,
    is_opaque,
    is_redirected,
    is_whiteout,
    path_below,
)
from engine.drivers.linux.storage.tree.xattrs import METACOPY_XATTR, OPAQUE_XATTR, REDIRECT_XATTR, list_xattrs
from engine.lib.files import closing_fd, is_directory, is_link

_ACLS = frozenset({"system.posix_acl_access", "system.posix_acl_default"})


def copy_root(fields: CopyRootFields[str]) -> None:
    """Copy an image's trees into a container's root, and sync it.

    Unlike an overlay's upper layer, the copy has the image's files too, which a power failure must not damage.
    """
    first, *others = fields["lowers"]
    copy_tree(first, fields["target"])
    for other in others:
        copy_tree(other, fields["target"], missing=True)
    libc.syncfs(fields["target"])


def import_tree(fields: ImportTreeFields[str]) -> None:
    """Copy a volume, or a read-write layer with its whiteouts, and sync it."""
    source, target = (os.open(fields[name], os.O_RDONLY | os.O_DIRECTORY) for name in ("source", "target"))
    for name in _ACLS.intersection(list_xattrs(target)):  # Every file would inherit the default one.
        os.removexattr(fields["target"], name)
    copy_over(source, target, Copy(is_layer=True))
    libc.syncfs(fields["target"])


def complete_layer(fields: CompleteLayerFields[str]) -> None:
    """Give the copy of a read-write layer the files to which it only refers, and sync it.

    dockerd mounts overlays with the kernel's defaults. With metacopy or redirect_dir, a chown or a rename leaves the
    content in the image. The engine's overlays have neither, and refuse to look such an entry up.
    """
    _Completion(fields).directory(b"", was_moved=False)
    libc.syncfs(fields["target"])


class _Completion:
    """Walks the copy of a layer. Paths are those in the container."""

    def __init__(self, fields: CompleteLayerFields[str]) -> None:
        self._source = os.fsencode(fields["source"])
        self._target = os.fsencode(fields["target"])
        self._image = os.fsencode(fields["image"])
        self._copy = Copy()

    def directory(self, path: bytes, *, was_moved: bool) -> None:
        """Complete a tree. With `was_moved`, its parent is merged with a directory that has another path."""
        target = self._target + path
        was_moved = (was_moved or is_redirected(target)) and self._is_merged(path)
        whiteouts = []
        for child in (path + b"/" + name for name in os.listdir(target)):
            status = os.lstat(self._target + child)
            if stat.S_ISDIR(status.st_mode):
                self.directory(child, was_moved=was_moved)
            elif is_whiteout(status):
                whiteouts.append(self._target + child)
            elif stat.S_ISREG(status.st_mode) and is_metacopy(self._target + child):
                self._add_content(child)
        if was_moved:
            self._add_entries(path, whiteouts)
        if is_redirected(target):
            os.removexattr(target, REDIRECT_XATTR)
            os.setxattr(target, OPAQUE_XATTR, b"y")

    def _in_image(self, path: bytes) -> str:
        return os.fsdecode(self._image + path_below(self._source, path))

    def _is_merged(self, path: bytes) -> bool:
        lower = self._in_image(path)
        return not is_opaque(self._source + path) and not is_link(lower) and is_directory(lower)

    def _add_content(self, path: bytes) -> None:
        with open(self._in_image(path), "rb") as reader, open(self._target + path, "wb") as writer:
            copy_extents(reader.fileno(), writer.fileno())
        os.removexattr(self._target + path, METACOPY_XATTR)
        self._restore_attributes(path)

    def _add_entries(self, path: bytes, whiteouts: list[bytes]) -> None:
        with (
            closing_fd(os.open(self._in_image(path), os.O_RDONLY | os.O_DIRECTORY)) as lower,
            closing_fd(os.open(self._target + path, os.O_RDONLY | os.O_DIRECTORY)) as target,
        ):
            copy_entries(lower, target, self._copy, without=os.listdir(target))
        for whiteout in whiteouts:  # A directory that is not merged would list them.
            os.unlink(whiteout)
        self._restore_attributes(path)

    def _restore_attributes(self, path: bytes) -> None:
        """Undo what a write has done to the times, and to the capabilities of a file."""
        source = os.fsdecode(self._source + path)
        copy_attributes(source, os.fsdecode(self._target + path), os.lstat(source), self._copy, follow=False)
