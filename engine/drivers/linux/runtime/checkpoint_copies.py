"""Checkpoints in a `--checkpoint-dir`, in which other users may rename and link while root works there.

No symbolic link is followed, and a folder is used only through its descriptor, after a check that it is the engine's
and closed to others. A file with the container's id marks it as a copy: nothing else is deleted, whatever has its name.
Everything here blocks and raises OSError.
"""

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.lib.files import closing_fd


class CheckpointCopy:
    """A container's checkpoint in a user's directory."""

    def __init__(self, container_id: str, checkpoint: Checkpoint) -> None:
        self._directory = checkpoint.directory
        self._name = checkpoint.name
        self._draft = self._mark = f".{container_id}"

    def prepare(self) -> bool:
        """Return whether the copy is complete already. If not, try the directory before any process is ended."""
        with _open_path(self._directory, create=True) as parent:
            with suppress(FileNotFoundError), self._open_private(parent, self._name) as folder:
                if os.listdir(folder):
                    return True
            with self._open_draft(parent):
                return False

    def write(self, source: Path, check_cancelled: Callable[[], None]) -> None:
        """Copy the files of a folder. The copy appears complete and on disk, or not at all.

        `check_cancelled` raises if the caller has given up.
        """
        with _open_path(self._directory, create=True) as parent, self._open_draft(parent) as draft:
            for file in source.iterdir():
                with open(file, "rb") as original, open(_create_file(draft, file.name), "wb") as copy:
                    shutil.copyfileobj(original, copy)
                    copy.flush()
                    os.fsync(copy)
            os.fsync(draft)
            check_cancelled()
            os.rename(self._draft, self._name, src_dir_fd=parent, dst_dir_fd=parent)
            if not os.path.samestat(os.lstat(self._name, dir_fd=parent), os.fstat(draft)):
                raise OSError(errno.EBUSY, "another process has replaced the folder", self._name)
            os.fsync(parent)

    def remove(self) -> None:
        """Delete the copy. Idempotent."""
        with suppress(FileNotFoundError), _open_path(self._directory, create=False) as parent:
            self._delete(parent, self._name)

    @contextmanager
    def _open_draft(self, parent: int) -> Iterator[int]:
        self._delete(parent, self._draft)
        os.mkdir(self._draft, 0o700, dir_fd=parent)
        try:
            with self._open_private(parent, self._draft) as draft:
                os.close(_create_file(draft, self._mark))
                yield draft
        finally:
            with suppress(OSError):  # the outcome counts; the next draft reports it
                self._delete(parent, self._draft)

    def _delete(self, parent: int, name: str) -> None:
        with suppress(FileNotFoundError), self._open_private(parent, name) as folder:
            for file in sorted(os.listdir(folder), key=lambda file: file == self._mark):
                os.unlink(file, dir_fd=folder)
            os.rmdir(name, dir_fd=parent)

    @contextmanager
    def _open_private(self, parent: int, name: str) -> Iterator[int]:
        """Open a private folder of the engine that is marked or empty."""
        with _opened(parent, name) as folder:
            status = os.fstat(folder)
            is_private = status.st_uid == os.geteuid() and not status.st_mode & 0o022
            if not is_private or ((files := os.listdir(folder)) and self._mark not in files):
                raise OSError(errno.EPERM, "the folder is not the engine's own, or others can change it", name)
            yield folder


@contextmanager
def _open_path(path: str, *, create: bool) -> Iterator[int]:
    """Open an absolute path, one folder after the other."""
    with ExitStack() as stack:
        folder = stack.enter_context(_opened(None, "/"))
        for name in Path(path).parts[1:]:
            if create:
                with suppress(FileExistsError):
                    os.mkdir(name, 0o700, dir_fd=folder)
                    os.fsync(folder)
            folder = stack.enter_context(_opened(folder, name))
        yield folder


@contextmanager
def _opened(parent: int | None, name: str) -> Iterator[int]:
    try:
        folder = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    except NotADirectoryError as error:
        raise OSError(errno.ENOTDIR, "not a directory (symbolic links are not followed)", name) from error
    with closing_fd(folder):
        yield folder


def _create_file(folder: int, name: str) -> int:
    return os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
