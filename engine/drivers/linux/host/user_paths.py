"""Calls on paths that users name. Any of them may lead to a network share that no longer answers.

Such a call never returns, and its thread cannot be ended. It therefore runs neither on the event loop nor in a thread
that others need: each mount has one thread of its own, and callers give up after a deadline. However many requests ask
for a dead share, they cost one thread, and paths on other mounts are not delayed.

A path is followed one mount at a time, because a symbolic link on a healthy file system may lead to a dead one.
"""

import contextlib
import errno
import os
from collections.abc import AsyncIterator, Callable, Collection, Hashable, Iterator
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec
import trio

from engine.aggregates.values.volume.folders import Folder, is_within, overlap
from engine.aggregates.values.volume.resolved_path import ResolvedPath, Symlink
from engine.drivers.linux import libc, mountinfo
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.errors import DriverError, ErrorKind

TIMEOUT_S = 30.0
"""Long enough for a disk to spin up, or for an automount."""
_PROBE_S = 2.0
_LINKS_MAX = 40
_PATH_MAX = 4096
_REMOTE_TYPES = ("9p", "afs", "ceph", "cifs", "fuse", "fuseblk", "lustre", "nfs", "nfs4", "smb3", "virtiofs")
_THREADS = trio.lowlevel.RunVar[WeakValueDictionary[Hashable, trio.CapacityLimiter]]("threads for paths")


async def access[T](path: str, work: Callable[[], T]) -> T:
    """Run a short blocking function that uses a path, in the thread of the mount that the path leads to.

    Raises:
        DriverError: A file system on the way has not answered in time. The function may still run later.
    """
    return await _at_end_of(_Walk(path), work)


async def resolve(path: str) -> ResolvedPath:
    """See `HostPaths.resolve`."""
    walk = _Walk(path, stop_at="/proc")
    resolved = await _at_end_of(walk, walk.result)
    # The kernel goes on through links where the real path is too long for us, so nobody would know where it ends.
    if resolved.links and len(os.fsencode(resolved.real_path)) >= _PATH_MAX:
        raise DriverError("resolve", f"the links in {path} lead to a path that is too long", kind=ErrorKind.INVALID)
    try:
        msgspec.json.encode(resolved)
    except UnicodeEncodeError as error:
        raise DriverError("resolve", f"{path} leads to a name that is not UTF-8", kind=ErrorKind.INVALID) from error
    return resolved


async def _at_end_of[T](walk: _Walk, work: Callable[[], T]) -> T:
    with trio.move_on_after(TIMEOUT_S):
        while True:
            if result := await _in_thread(walk.mount, lambda: (work(),) if walk.advance() else None):
                return result[0]
    raise _no_answer(walk.path)


async def run_apart[T](subject: str, work: Callable[[], T], timeout_s: float) -> T:
    """Run a blocking function that may take long. Only calls with the same subject wait for each other.

    Args:
        subject: What the function works on, such as the target of a mount. It appears in the error.
        work: The function.
        timeout_s: How long the caller waits, including the wait for earlier calls.
    Raises:
        DriverError: It has not returned in time, and may still be running.
    """
    with trio.move_on_after(timeout_s):
        return await _in_thread(_Subject(subject), work)
    raise _no_answer(subject)


@contextlib.contextmanager
def container_deadline(operation: str) -> Iterator[None]:
    """Limit the wait for another process that uses the files of a running container.

    A container can mount a file system that never answers, so no thread of the engine may use those files: the engine
    could not even be killed then.

    Raises:
        DriverError: The block has not ended within TIMEOUT_S.
    """
    with trio.move_on_after(TIMEOUT_S) as deadline:
        yield
    if deadline.cancelled_caught:
        raise container_does_not_answer(operation)


def container_does_not_answer(operation: str) -> DriverError:
    """Return the error for a container with a file system that does not answer."""
    return DriverError(operation, "a file system of the container does not answer", errno=errno.ETIMEDOUT)


@contextlib.asynccontextmanager
async def while_answering(paths: Collection[str]) -> AsyncIterator[None]:
    """Cancel a block that may take any time, such as a worker's copy, if the share of one of its paths falls silent.

    Raises:
        DriverError: A share has not answered within TIMEOUT_S.
    """
    silent: list[str] = []

    async def watch(mount: str) -> None:
        while True:
            await trio.sleep(_PROBE_S)
            if not await _answers(mount, TIMEOUT_S):
                silent.append(mount)
                block.cancel()
                return

    real_paths = [await access(path, partial(os.path.realpath, path)) for path in paths]
    with trio.CancelScope() as block:
        async with cancelled_at_exit() as nursery:
            for mount in _remote_mounts(real_paths):
                nursery.start_soon(watch, mount)
            yield
    if silent:
        raise _no_answer(silent[0])


async def unresponsive_mounts(paths: Collection[str], timeout_s: float) -> list[str]:
    """Return the mount points that do not answer within the timeout.

    Only some are asked: those whose thread is busy, and remote ones that contain one of `paths` or lie below one.
    """
    threads = _THREADS.get(WeakValueDictionary())
    suspects = {key for key, limiter in threads.items() if isinstance(key, str) and limiter.borrowed_tokens}
    silent = []

    async def ask(mount: str) -> None:
        if not await _answers(mount, timeout_s):
            silent.append(mount)

    async with trio.open_nursery() as nursery:
        for mount in suspects | _remote_mounts(paths):
            nursery.start_soon(ask, mount)
    return sorted(silent)


async def _answers(mount: str, timeout_s: float) -> bool:
    with trio.move_on_after(timeout_s) as deadline, contextlib.suppress(OSError):  # An error is an answer.
        await _in_thread(mount, partial(os.statvfs, mount))
    return not deadline.cancelled_caught


async def is_disconnected(path: str) -> bool:
    """Whether a path is on a FUSE mount whose server has ended. Unlike a silent one, it never works again.

    Raises:
        DriverError: The file system is silent.
    """
    with contextlib.suppress(OSError):  # Not `statvfs`, which can take minutes on a healthy share of a cloud.
        await access(path, partial(os.stat, path))
    with trio.move_on_after(_PROBE_S):  # The kernel reports this at once.
        try:
            await access(path, partial(os.statvfs, path))
        except OSError as error:
            return error.errno == errno.ENOTCONN
    return False


def trigger_automount(path: str) -> None:
    """Have the share of an idle automount point mounted, which a plain `stat` does not. Blocking. Raises OSError."""
    with contextlib.suppress(NotADirectoryError):
        os.stat(f"{path}/")


def mount_points() -> list[str]:
    """Return the mount points of this process's mount namespace, in the order of mounting, without touching them.

    A path with two mounts appears twice.
    """
    return [mount.mount_point for mount in mountinfo.read()]


def remote_type(path: str) -> str:
    """Return the type of the network or FUSE file system on which a path without links lies, such as `nfs4`; else "".

    It reads only the table of mounts, so it does not wait for a share, and does not see an idle automount's type.
    """
    kind = file_system_type(path)
    return kind if kind.partition(".")[0] in _REMOTE_TYPES else ""


def file_system_type(path: str) -> str:
    """Return the type of the file system on which a path without links lies or would lie, from the table of mounts."""
    above = [mount for mount in mountinfo.read() if is_within(Folder(path), Folder(mount.mount_point))]
    return max(reversed(above), key=lambda mount: len(mount.mount_point)).file_system if above else ""


def detach_tree(path: str) -> None:
    """Unmount a mount with those below it, but not the originals of which they are binds. Raises OSError."""
    below = f"{os.path.realpath(os.path.dirname(path))}/{os.path.basename(path)}/"
    if any(point.startswith(below) for point in mount_points()):  # Only then: this call would wait for a dead server.
        libc.mount("", path, "", libc.MS_SLAVE | libc.MS_REC)
    libc.umount(path, libc.MNT_DETACH)


class _Subject(NamedTuple):
    """The key of a thread that is not that of a mount."""

    name: str


class _Walk:
    """Resolves a path as the kernel does, and pauses wherever it enters another mount."""

    def __init__(self, path: str, *, stop_at: str = "") -> None:
        self.path = path
        self.mount = "/"
        self._stop_at = stop_at
        self._mounts: frozenset[str] = frozenset()
        self._resolved = "/"
        self._names = path.split("/")[::-1] if len(path) < _PATH_MAX else []
        self._links: list[str] = []
        self._targets: dict[int, str] = {}
        """Where each link has led, by its index in `_links`."""
        self._unfinished: list[tuple[int, int]] = []
        """For each link whose target is still being walked: its index, and how many names remain after its target."""

    def advance(self) -> bool:
        """Walk on within `mount`. Return True at the end of the path or at an error, False if `mount` has changed."""
        self._mounts = self._mounts or frozenset(mount_points())
        while self._names and len(self._links) <= _LINKS_MAX and self._resolved != self._stop_at:
            candidate = os.path.normpath(os.path.join(self._resolved, self._names.pop()))
            while self._unfinished and self._unfinished[-1][1] == len(self._names):
                self._targets[self._unfinished.pop()[0]] = candidate
            try:
                self._resolved = candidate if candidate in self._mounts else self._follow(candidate)
            except OSError, ValueError:
                self._resolved = candidate
                return True  # the caller's own call fails in the same way
            mount = self._resolved
            while mount != "/" and mount not in self._mounts:
                mount = os.path.dirname(mount)
            if mount != self.mount:
                self.mount = mount
                return False
        return True

    def result(self) -> ResolvedPath:
        """Return where the walk has ended. Names that it has not reached are appended, except `..`."""
        if len(self.path) >= _PATH_MAX:
            return ResolvedPath(self.path)
        remaining = (name for name in reversed(self._names) if name not in ("", ".", ".."))
        real_path = os.path.join(self._resolved, *remaining)
        links = (Symlink(link, self._targets.get(index, real_path)) for index, link in enumerate(self._links))
        return ResolvedPath(real_path, tuple(links), mount_point=self.mount)

    def _follow(self, candidate: str) -> str:
        """Return where the walk stands after a name. The target of a link is added to the names that remain."""
        try:
            target = os.readlink(candidate)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return candidate
        self._unfinished.append((len(self._links), len(self._names)))
        self._links.append(candidate)
        self._names += target.split("/")[::-1]
        return "/" if target.startswith("/") else self._resolved


async def _in_thread[T](key: Hashable, work: Callable[[], T]) -> T:
    """Trio holds the limiter until the thread has ended, also after its caller has given up."""
    _THREADS.set(threads := _THREADS.get(WeakValueDictionary()))
    limiter = threads.setdefault(key, trio.CapacityLimiter(1))
    return await trio.to_thread.run_sync(work, limiter=limiter, abandon_on_cancel=True)


def _remote_mounts(paths: Collection[str]) -> set[str]:
    """Return the mount points of the shares that contain one of the paths, or lie below one."""
    if not paths:
        return set()
    # A type may have a subtype, as in `fuse.sshfs`.
    shares = [mount.mount_point for mount in mountinfo.read() if mount.file_system.partition(".")[0] in _REMOTE_TYPES]
    return {share for share in shares if any(overlap(Folder(path), Folder(share)) for path in paths)}


def _no_answer(path: str) -> DriverError:
    return DriverError(
        "access", f"{path}: its file system does not answer", kind=ErrorKind.SYSTEM, errno=errno.ETIMEDOUT
    )
