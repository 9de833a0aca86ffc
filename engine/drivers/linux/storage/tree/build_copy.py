"""COPY and ADD: copies files from one tree to another, as BuildKit does.

Owns the rules: what replaces what, which attributes apply, which directories are created. All operations use directory
descriptors below the two roots, and the last part of a path is never followed. Files are never shared with the source
by hard links: programs would see that, and could change the source.

Source: tonistiigi/fsutil copy/copy.go, buildkit solver/llbsolver/file.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from functools import partial

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tar.unpack import remove_tree
from engine.drivers.linux.storage.tree.copying import copy_content, copy_xattrs
from engine.drivers.linux.storage.tree.forking import Job, run_all
from engine.drivers.linux.storage.tree.rooted import Root, joined, split
from engine.drivers.linux.storage.tree.spilling import Table, inode_of, sorted_names

DIRECTORY_MODE = 0o755
AS_IT_IS = -1
_WAITING_FILES_MAX, _WAITING_DIRECTORIES_MAX = 4096, 200
_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC

Selection = Callable[[str], bool]
"""Whether to copy a path below the source, given without a leading slash."""
NewMode = Callable[[int, bool], int]
"""(permissions of the source, whether it is a directory) -> permissions of the copy"""


class Attributes:
    """Owner (uid, gid), permissions and time (ns) of the copy, if they differ from the source's."""

    __slots__ = ("mode", "owner", "time")

    def __init__(self, owner: tuple[int, int] | None = None, mode: NewMode | None = None, time: int = AS_IT_IS) -> None:
        self.owner = owner
        self.mode = mode
        self.time = time

    def apply(self, source: str | int, target: str | int, found: os.stat_result) -> None:
        """Set the attributes of a copy. Both are fds, or paths whose last part is not followed."""
        is_open = isinstance(target, int)
        owner, mode = self.owner or (found.st_uid, found.st_gid), stat.S_IMODE(found.st_mode)
        mode = self.mode(mode, stat.S_ISDIR(found.st_mode)) if self.mode else mode
        now = os.stat(target, follow_symlinks=is_open)  # takes a fraction of the time of a change
        if (now.st_uid, now.st_gid, stat.S_IMODE(now.st_mode)) != (*owner, mode):
            os.chown(target, *owner, follow_symlinks=is_open)
            if not stat.S_ISLNK(found.st_mode):
                os.chmod(target, mode)
        copy_xattrs(source, target, follow=is_open)
        self.stamp(target, found)

    def stamp(self, target: str | int, found: os.stat_result) -> None:
        times = (found.st_atime_ns, found.st_mtime_ns) if self.time == AS_IT_IS else (self.time, self.time)
        os.utime(target, ns=times, follow_symlinks=isinstance(target, int))

    def begin(self, target: str, mode: int) -> None:
        """Set the attributes of a directory that has no source."""
        os.chown(target, *(self.owner or (0, 0)))
        os.chmod(target, self.mode(mode, True) if self.mode else mode)
        if self.time != AS_IT_IS:
            os.utime(target, ns=(self.time, self.time))


class Copier:
    """Copies into one target.

    selected: chooses paths below the source. deep: whether selected paths can be below a directory that is not
    selected. replace: remove what is in the way.
    """

    def __init__(
        self,
        target: Root,
        attributes: Attributes,
        *,
        selected: Selection | None = None,
        deep: bool = False,
        replace: bool = False,
    ) -> None:
        self._target = target
        self._attributes = attributes
        self._selected = selected
        self._deep = deep
        self._replace = replace
        self._copied = Table()
        """The copies of files with several names, by inode."""
        self._waiting: list[Job] = []
        """Copies of regular files, which `_catch_up` makes side by side."""
        self._walked: list[_Directory] = []
        """They stay open, and get their attributes after their files. After an error the worker ends."""

    def copy(self, source: Root, path: bytes, destination: bytes, *, follow: bool, contents: bool) -> None:
        """path: in the source, without wildcards. destination: a directory if it ends with a slash. contents: copy the
        contents of a directory instead of the directory itself."""
        found_at = source.resolve(path, last=follow)
        found = source.stat(found_at)
        if found is None:
            raise TaskError("not found", f"lstat /{os.fsdecode(path).strip('/')}: no such file or directory")
        if destination.endswith((b"/", b"/.")):
            self.make_directories(self._target.resolve(destination))
        place = self._target.resolve(destination)
        there, whole = self._target.stat(place), stat.S_ISDIR(found.st_mode)
        into = there is not None and stat.S_ISDIR(there.st_mode)
        if (whole and not contents and there is not None) or (not whole and into):
            place = self._target.resolve(joined(place, _name_of_copy(path, found_at, whole=whole)), last=False)
        parent, base = split(place)
        # What the contents of a directory are copied into has no source: it is made as root's, or for --chown.
        self.make_directories(place if whole and contents and there is None else parent)
        if whole:
            self._whole(source, found_at, place, found)
            return
        above, name = split(found_at)
        fd, into_fd = source.directory(above), self._target.directory(parent)
        try:
            self._make_room(into_fd, base, place)
            self._file(fd, name, into_fd, base, place, found)
            self._catch_up()
        finally:
            os.close(fd)
            os.close(into_fd)

    def make_directories(self, resolved: bytes, mode: int = DIRECTORY_MODE) -> None:
        """Create a directory with its parents. Existing ones are unchanged."""
        there = self._target.stat(resolved)
        if there is not None:
            if stat.S_ISDIR(there.st_mode):
                return
            raise TaskError("system", f"mkdir /{os.fsdecode(resolved)}: not a directory")
        parent, base = split(resolved)
        self.make_directories(parent, mode)
        fd = self._target.directory(parent)
        try:
            os.mkdir(base, 0o700, dir_fd=fd)
            self._attributes.begin(_at(fd, base), mode)
        finally:
            os.close(fd)

    def _whole(self, source: Root, found_at: bytes, place: bytes, found: os.stat_result) -> None:
        self._directory(_Directory(None, place, source.directory(found_at), found), b"", selected=True)
        self._catch_up()

    def _directory(self, directory: _Directory, below: bytes, *, selected: bool) -> None:
        if selected:
            self._make(directory)
        for name in sorted_names(directory.source):
            self._child(directory, name, joined(below, name))
            if len(self._waiting) >= _WAITING_FILES_MAX or len(self._walked) >= _WAITING_DIRECTORIES_MAX:
                self._catch_up()
        self._walked.append(directory)

    def _catch_up(self) -> None:
        run_all(self._waiting)
        for directory in self._walked:
            if directory.target >= 0 and (directory.is_new or directory.above is not None):
                self._attributes.apply(directory.source, directory.target, directory.found)
            elif directory.target >= 0:
                self._attributes.stamp(directory.target, directory.found)
            directory.close()
        self._waiting, self._walked = [], []

    def _child(self, directory: _Directory, name: bytes, below: bytes) -> None:
        selected = self._selected is None or self._selected(os.fsdecode(below))
        if not selected and not self._deep:
            return
        found = os.stat(name, dir_fd=directory.source, follow_symlinks=False)
        place = joined(directory.place, name)
        if stat.S_ISDIR(found.st_mode):
            child = _Directory(directory, place, os.open(name, _FLAGS, dir_fd=directory.source), found)
            self._directory(child, below, selected=selected)
        elif selected:
            target = self._make(directory)
            if not directory.is_new:
                self._make_room(target, name, place)
            elif stat.S_ISREG(found.st_mode) and not self._first_copy(found):  # A link cannot cross mounts.
                target = self._in_upper(directory)
            self._file(directory.source, name, target, name, place, found)

    def _in_upper(self, directory: _Directory) -> int:
        """Return a new directory without the overlay, which doubles the cost of making a file. The overlay has neither
        lower files there nor a cache of it, so it finds these files like its own."""
        if self._target.upper is None:
            return directory.target
        if directory.upper < 0:
            directory.upper = self._target.upper.directory(directory.place)
        return directory.upper

    def _make(self, directory: _Directory) -> int:
        """Create a directory after its parents. A directory that is not selected itself is created only when something
        in it is copied."""
        if directory.target >= 0:
            return directory.target
        if directory.above is not None:
            parent, base = self._make(directory.above), os.path.basename(directory.place)
        else:
            parent, base = self._target.directory(split(directory.place)[0]), split(directory.place)[1] or b"."
        try:
            directory.is_new = self._make_one(parent, base, directory.place)
            directory.target = os.open(base, _FLAGS, dir_fd=parent)
        finally:
            if directory.above is None:
                os.close(parent)
        return directory.target

    def _make_one(self, parent: int, base: bytes, place: bytes) -> bool:
        """Create a directory. Returns whether it is new."""
        try:
            there = os.stat(base, dir_fd=parent, follow_symlinks=False)
        except FileNotFoundError:
            os.mkdir(base, 0o700, dir_fd=parent)
            return True
        if stat.S_ISDIR(there.st_mode):
            return False
        if not self._replace:
            raise TaskError("system", f"cannot copy to non-directory: /{os.fsdecode(place)}")
        os.unlink(base, dir_fd=parent)
        os.mkdir(base, 0o700, dir_fd=parent)
        return True

    def _file(self, source: int, name: bytes, target: int, base: bytes, place: bytes, found: os.stat_result) -> None:
        """Copy anything except a directory. place: the path in the target."""
        if first := self._first_copy(found):
            self._catch_up()
            self._target.link(first, target, base)
            return
        if found.st_nlink > 1:
            self._copied[inode_of(found)] = place
        if stat.S_ISREG(found.st_mode):
            finish = partial(self._attributes.apply, found=found)
            self._waiting.append(partial(copy_content, source, target, name, base, finish, found.st_mode & 0o777))
            return
        if stat.S_ISLNK(found.st_mode):
            os.symlink(os.readlink(name, dir_fd=source), base, dir_fd=target)
        else:
            os.mknod(base, found.st_mode, found.st_rdev, dir_fd=target)
        self._attributes.apply(_at(source, name), _at(target, base), found)

    def _first_copy(self, status: os.stat_result) -> bytes | None:
        """Return where a file was already copied to under another of its names.

        Its link count alone does not tell: the files of a build context also have a name in the previous transfer.
        """
        return self._copied.get(inode_of(status)) if status.st_nlink > 1 else None

    def _make_room(self, target: int, base: bytes, place: bytes) -> None:
        """Make room for anything except a directory."""
        try:
            there = os.stat(base, dir_fd=target, follow_symlinks=False)
        except FileNotFoundError:
            return
        if not stat.S_ISDIR(there.st_mode):
            os.unlink(base, dir_fd=target)
        elif self._replace:
            remove_tree(target, base)
        else:
            raise TaskError("system", f"cannot replace to directory /{os.fsdecode(place)} with file")


class _Directory:
    """A directory that is being copied. source, target, upper: fds, or -1 until they are needed. above: None for the
    first one."""

    __slots__ = ("above", "found", "is_new", "place", "source", "target", "upper")

    def __init__(self, above: _Directory | None, place: bytes, source: int, found: os.stat_result) -> None:
        self.above = above
        self.place = place
        self.source = source
        self.found = found
        self.target = self.upper = -1
        self.is_new = False

    def close(self) -> None:
        for fd in (self.source, self.target, self.upper):
            if fd >= 0:
                os.close(fd)


def _name_of_copy(path: bytes, resolved: bytes, *, whole: bool) -> bytes:
    """Return the name of a source in the directory that it is copied into. The root and `directory/.` have none."""
    name = os.path.basename(path.rstrip(b"/"))
    if whole and name == b".":
        return b""
    return split(resolved)[1] if name in (b"", b".", b"..") else name


def _at(directory: int, name: bytes) -> str:
    return f"/proc/self/fd/{directory}/{os.fsdecode(name)}"
