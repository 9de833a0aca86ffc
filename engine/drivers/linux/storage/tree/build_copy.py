"""COPY and ADD: copies files from one tree to another, as BuildKit does.

Owns the rules: what replaces what, which attributes apply, which directories are created. All operations use directory
descriptors below the two roots, and the last part of a path is never followed. Files are never shared with the source
by hard links: programs would see that, and could change the source.

Source: tonistiigi/fsutil copy/copy.go, buildkit solver/llbsolver/file.
"""

import os
import stat
from collections.abc import Callable
from functools import partial

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tree.copying import copy_content, copy_xattrs
from engine.drivers.linux.storage.tree.forking import Job, run_all
from engine.drivers.linux.storage.tree.rooted import Root, joined, split, visible_entries
from engine.drivers.linux.storage.tree.spilling import Table, inode_of
from engine.lib.files import closing_fd
from engine.lib.removal import remove_tree

DIRECTORY_MODE = 0o755
UNCHANGED = -1
_PENDING_FILES_MAX, _PENDING_DIRECTORIES_MAX = 4096, 200
_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC

Selection = Callable[[str], bool]
"""Whether to copy a path below the source, given without a leading slash."""
NewMode = Callable[[int, bool], int]
"""(permissions of the source, whether it is a directory) -> permissions of the copy"""


class Attributes:
    """Owner (uid, gid), permissions and time (ns) of the copy, if they differ from the source's."""

    __slots__ = ("mode", "owner", "time")

    def __init__(
        self, owner: tuple[int, int] | None = None, mode: NewMode | None = None, time: int = UNCHANGED
    ) -> None:
        self.owner = owner
        self.mode = mode
        self.time = time

    def apply(self, source: str | int, target: str | int, status: os.stat_result) -> None:
        """Set the attributes of a copy. Both are fds, or paths whose last part is not followed."""
        is_open = isinstance(target, int)
        owner = self.owner or (status.st_uid, status.st_gid)
        mode = stat.S_IMODE(status.st_mode)
        mode = self.mode(mode, stat.S_ISDIR(status.st_mode)) if self.mode else mode
        current = os.stat(target, follow_symlinks=is_open)  # takes a fraction of the time of a change
        if (current.st_uid, current.st_gid, stat.S_IMODE(current.st_mode)) != (*owner, mode):
            os.chown(target, *owner, follow_symlinks=is_open)
            if not stat.S_ISLNK(status.st_mode):
                os.chmod(target, mode)
        copy_xattrs(source, target, follow=is_open)
        self.set_times(target, status)

    def set_times(self, target: str | int, status: os.stat_result) -> None:
        times = (status.st_atime_ns, status.st_mtime_ns) if self.time == UNCHANGED else (self.time, self.time)
        os.utime(target, ns=times, follow_symlinks=isinstance(target, int))

    def apply_to_new(self, target: str, mode: int) -> None:
        """Set the attributes of a directory that has no source. It inherits from a set-group-id parent."""
        inherited = os.stat(target).st_mode & stat.S_ISGID
        os.chown(target, *(self.owner or (0, UNCHANGED if inherited else 0)))
        os.chmod(target, mode | inherited)
        if self.time != UNCHANGED:
            os.utime(target, ns=(self.time, self.time))


class Copier:
    """Copies into one target tree.

    Args:
        target: The tree to write.
        attributes: What the copies get instead of their sources' attributes.
        selected: Chooses among the paths below the source.
        deep: Whether selected paths can be below a directory that is not selected.
        replace: Remove whatever is in the way.
        directory_mode: The permissions of the directories that are created for a destination.
    """

    def __init__(
        self,
        target: Root,
        attributes: Attributes,
        *,
        selected: Selection | None = None,
        deep: bool = False,
        replace: bool = False,
        directory_mode: int = DIRECTORY_MODE,
    ) -> None:
        self._target = target
        self._attributes = attributes
        self._selected = selected
        self._deep = deep
        self._replace = replace
        self._directory_mode = directory_mode
        self._copied = Table()
        """The copies of files with several names, by inode."""
        self._pending_files: list[Job] = []
        """Copies of regular files, which `_flush` makes side by side."""
        self._walked: list[_Directory] = []
        """These directories stay open, and get their attributes after their files. After an error the worker ends."""

    def copy(self, source: Root, path: bytes, destination: bytes, *, follow: bool, contents: bool) -> None:
        """Copy one file or directory.

        Args:
            source: The tree to read.
            path: The path in it, without wildcards.
            destination: The path in the target. It is a directory if it ends with a slash.
            follow: Follow a symlink at the end of `path`.
            contents: Copy the contents of a directory instead of the directory itself.
        """
        self._copied = Table()  # This copy may replace the files of an earlier one, so it must not link to them.
        source_path = source.resolve(path, last=follow)
        status = source.stat(source_path)
        if status is None:
            raise TaskError("not found", f"lstat /{os.fsdecode(path).strip('/')}: no such file or directory")
        if destination.endswith((b"/", b"/.")):
            self.make_directories(self._target.resolve(destination), self._directory_mode)
        target_path = self._target.resolve(destination)
        existing = self._target.stat(target_path)
        is_directory = stat.S_ISDIR(status.st_mode)
        is_into_directory = existing is not None and stat.S_ISDIR(existing.st_mode)
        if (is_directory and not contents and existing is not None) or (not is_directory and is_into_directory):
            target_path = self._target.resolve(
                joined(target_path, _name_of_copy(path, source_path, is_directory=is_directory)), last=False
            )
        parent, base = split(target_path)
        # What the contents of a directory are copied into has no source: it is made as root's, or for --chown.
        is_new_destination = is_directory and contents and existing is None
        self.make_directories(target_path if is_new_destination else parent, self._directory_mode)
        if is_directory:
            self._copy_directory(source, source_path, target_path, status)
            return
        source_parent, name = split(source_path)
        with (
            closing_fd(source.directory(source_parent)) as source_fd,
            closing_fd(self._target.directory(parent)) as target_fd,
        ):
            self._make_room(target_fd, base, target_path)
            self._file(source_fd, name, target_fd, base, target_path, status)
            self._flush()

    def make_directories(self, resolved: bytes, mode: int = DIRECTORY_MODE) -> None:
        """Create a directory with its parents. Existing ones are unchanged."""
        existing = self._target.stat(resolved)
        if existing is not None:
            if stat.S_ISDIR(existing.st_mode):
                return
            raise TaskError("system", f"mkdir /{os.fsdecode(resolved)}: not a directory")
        parent, base = split(resolved)
        self.make_directories(parent, mode)
        with closing_fd(self._target.directory(parent)) as fd:
            os.mkdir(base, 0o700, dir_fd=fd)
            self._attributes.apply_to_new(_at(fd, base), mode)

    def _copy_directory(self, source: Root, source_path: bytes, target_path: bytes, status: os.stat_result) -> None:
        self._directory(_Directory(None, target_path, source.directory(source_path), status), b"", selected=True)
        self._flush()

    def _directory(self, directory: _Directory, relative_path: bytes, *, selected: bool) -> None:
        directory.is_selected = selected
        if selected:
            self._make(directory)
        for name, status in visible_entries(directory.source):
            self._child(directory, name, status, joined(relative_path, name))
            if len(self._pending_files) >= _PENDING_FILES_MAX or len(self._walked) >= _PENDING_DIRECTORIES_MAX:
                self._flush()
        self._walked.append(directory)

    def _flush(self) -> None:
        run_all(self._pending_files)
        for directory in self._walked:
            if directory.target >= 0:
                self._set_attributes(directory)
            directory.close()
        self._pending_files = []
        self._walked = []

    def _set_attributes(self, directory: _Directory) -> None:
        """Finish a directory. An existing one keeps its owner if it is the destination, or only leads to a match."""
        is_destination = directory.parent is None
        if directory.is_new or (directory.is_selected and not is_destination):
            self._attributes.apply(directory.source, directory.target, directory.status)
            return
        if not is_destination:  # as in fsutil's createParentDirs
            os.chmod(directory.target, stat.S_IMODE(directory.status.st_mode))
        self._attributes.set_times(directory.target, directory.status)

    def _child(self, directory: _Directory, name: bytes, status: os.stat_result, relative_path: bytes) -> None:
        selected = self._selected is None or self._selected(os.fsdecode(relative_path))
        if not selected and not self._deep:
            return
        target_path = joined(directory.target_path, name)
        if stat.S_ISDIR(status.st_mode):
            child = _Directory(directory, target_path, os.open(name, _FLAGS, dir_fd=directory.source), status)
            self._directory(child, relative_path, selected=selected)
        elif selected:
            target = self._make(directory)
            if not directory.is_new:
                self._make_room(target, name, target_path)
            elif stat.S_ISREG(status.st_mode) and not self._first_copy(status):  # A link cannot cross mounts.
                target = self._in_upper(directory)
            self._file(directory.source, name, target, name, target_path, status)

    def _in_upper(self, directory: _Directory) -> int:
        """Return a descriptor of a new directory that bypasses the overlay, which doubles the cost of creating a file.

        The overlay has neither lower files there nor a cache of it, so it finds these files like its own.
        """
        if self._target.upper is None:
            return directory.target
        if directory.upper < 0:
            directory.upper = self._target.upper.directory(directory.target_path)
        return directory.upper

    def _make(self, directory: _Directory) -> int:
        """Create a directory after its parents. One that is not selected is created only when something in it is."""
        if directory.target >= 0:
            return directory.target
        if directory.parent is not None:
            parent = self._make(directory.parent)
            base = os.path.basename(directory.target_path)
        else:
            parent = self._target.directory(split(directory.target_path)[0])
            base = split(directory.target_path)[1] or b"."
        try:
            directory.is_new = self._make_one(parent, base, directory.target_path)
            directory.target = os.open(base, _FLAGS, dir_fd=parent)
        finally:
            if directory.parent is None:
                os.close(parent)
        return directory.target

    def _make_one(self, parent: int, base: bytes, target_path: bytes) -> bool:
        """Create a directory. Returns whether it is new."""
        try:
            existing = os.stat(base, dir_fd=parent, follow_symlinks=False)
        except FileNotFoundError:
            os.mkdir(base, 0o700, dir_fd=parent)
            return True
        if stat.S_ISDIR(existing.st_mode):
            return False
        if not self._replace:
            raise TaskError("system", f"cannot copy to non-directory: /{os.fsdecode(target_path)}")
        os.unlink(base, dir_fd=parent)
        os.mkdir(base, 0o700, dir_fd=parent)
        return True

    def _file(
        self, source: int, name: bytes, target: int, base: bytes, target_path: bytes, status: os.stat_result
    ) -> None:
        """Copy anything except a directory."""
        if first := self._first_copy(status):
            self._flush()
            self._target.link(first, target, base)
            return
        if status.st_nlink > 1:
            self._copied[inode_of(status)] = target_path
        if stat.S_ISREG(status.st_mode):
            finish = partial(self._attributes.apply, status=status)
            self._pending_files.append(
                partial(copy_content, source, target, name, base, finish, status.st_mode & 0o777)
            )
            return
        if stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(name, dir_fd=source), base, dir_fd=target)
        else:
            os.mknod(base, status.st_mode, status.st_rdev, dir_fd=target)
        self._attributes.apply(_at(source, name), _at(target, base), status)

    def _first_copy(self, status: os.stat_result) -> bytes | None:
        """Return where a file was already copied to under another of its names.

        Its link count alone does not tell: the files of a build context also have a name in the previous transfer.
        """
        return self._copied.get(inode_of(status)) if status.st_nlink > 1 else None

    def _make_room(self, target: int, base: bytes, target_path: bytes) -> None:
        """Make room for anything except a directory."""
        try:
            existing = os.stat(base, dir_fd=target, follow_symlinks=False)
        except FileNotFoundError:
            return
        if not stat.S_ISDIR(existing.st_mode):
            os.unlink(base, dir_fd=target)
        elif self._replace:
            remove_tree(target, base)
        else:
            raise TaskError("system", f"cannot replace to directory /{os.fsdecode(target_path)} with file")


class _Directory:
    """A directory that is being copied. `source`, `target` and `upper` are descriptors, or -1 until they are needed."""

    __slots__ = ("is_new", "is_selected", "parent", "source", "status", "target", "target_path", "upper")

    def __init__(self, parent: _Directory | None, target_path: bytes, source: int, status: os.stat_result) -> None:
        self.parent = parent
        self.target_path = target_path
        self.source = source
        self.status = status
        self.target = self.upper = -1
        self.is_new = False
        self.is_selected = False

    def close(self) -> None:
        for fd in (self.source, self.target, self.upper):
            if fd >= 0:
                os.close(fd)


def _name_of_copy(path: bytes, resolved: bytes, *, is_directory: bool) -> bytes:
    """Return the name of a source in the directory that it is copied into. The root and `directory/.` have none."""
    name = os.path.basename(path.rstrip(b"/"))
    if is_directory and name == b".":
        return b""
    return split(resolved)[1] if name in (b"", b".", b"..") else name


def _at(directory: int, name: bytes) -> str:
    return f"/proc/self/fd/{directory}/{os.fsdecode(name)}"
