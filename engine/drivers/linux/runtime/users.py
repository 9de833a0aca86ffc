"""LinuxIdentities: resolves Docker's `user[:group]` with a container's own passwd and group files.

Owns the rules, which are those of runc's user package with its messages, and reading files of a root file system that
is not mounted: layers are merged by name, and whiteouts and symbolic links are followed inside the container's root.
Never uses the host's users.
"""

from __future__ import annotations

import io
import os
import stat
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
import trio

from engine.aggregates.values import regexp
from engine.drivers.linux.runtime.supervisor import kernel
from engine.drivers.linux.storage.xattrs import OPAQUE_XATTR
from engine.drivers.ports.runtime import RootFilesystem
from engine.errors import Fault, PortError
from engine.oci.spec import Identity

ID_MAX = 2**31 - 1
_NUMBER = regexp.compile(r"[+-]?[0-9]{1,18}")
DIGITS_MAX = 19
LINKS_MAX = 40
FILE_SIZE_MAX = 8 << 20
HOME_LENGTH_MAX = 4096
GROUPS_MAX = 65536
"""The kernel's limit of supplementary groups."""

REMEMBERED = 256
"""The maximum number of cached results."""
REST_NS = 1_000_000_000
FILES = (b"/etc/passwd", b"/etc/group")
AT_HAND = kernel.RESOLVE_NO_XDEV | kernel.RESOLVE_CACHED

ReadFile = Callable[[str], bytes]
Stamps = tuple[tuple[int, int, int, int, int], ...]
"""For each file: device, inode, size, and the times of its last change and of its last attribute change (ns)."""


class PasswdEntry(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    uid: int
    gid: int
    home: str


class GroupEntry(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    gid: int
    members: str
    """Separated by commas."""


class LinuxIdentities:
    """The Identities port. Reads through `limiter`, because layers may be on a slow disk. Results for a running
    container are cached as long as its files are unchanged, which can be checked without waiting for a disk. Results
    for a container that has written nothing yet are cached by its layers, which never change."""

    def __init__(self, limiter: trio.CapacityLimiter) -> None:
        self._limiter = limiter
        self._found: OrderedDict[tuple[object, ...], tuple[Stamps, Identity]] = OrderedDict()

    async def resolve(self, user: str, groups: Sequence[str], rootfs: RootFilesystem, *, pid: int = 0) -> Identity:
        key = (pid or rootfs.lowers, user, tuple(groups))
        known = self._found.get(key)
        if known is not None and known[0] == _stamps_of(rootfs, pid):
            self._found.move_to_end(key)
            return known[1]

        def look_up() -> tuple[Stamps | None, Identity]:
            before = _stamps_of(rootfs, pid)
            if pid:
                return before, resolve_identity(user, groups, lambda path: read_in_root(f"/proc/{pid}/root", path))
            layers = tuple(layer for layer in (rootfs.upper, *rootfs.lowers) if layer)
            return before, resolve_identity(user, groups, lambda path: read_merged(layers, path))

        try:
            seen, identity = await trio.to_thread.run_sync(look_up, limiter=self._limiter)
        except OSError as error:
            raise PortError("resolve user", str(error), errno=error.errno or 0) from error
        if seen is not None and rested(seen, time.time_ns()):
            self._found[key] = seen, identity
            while len(self._found) > REMEMBERED:
                self._found.popitem(last=False)
        return identity


def _stamps_of(rootfs: RootFilesystem, pid: int) -> Stamps | None:
    """Return what shows whether the files have changed; None if that cannot be told."""
    if pid:
        return stamps(pid)
    try:
        with os.scandir(rootfs.upper) as entries:
            return () if rootfs.lowers and next(entries, None) is None else None
    except OSError:
        return None


def resolve_identity(user: str, groups: Sequence[str], read: ReadFile) -> Identity:
    """read: returns a file's content, b"" if it is missing. Raises PortError(INVALID)."""
    group_file = read("/etc/group")
    user_part, _, group_part = user.partition(":")
    uid, gid, home, name = _find_user(
        user_part or "0", parse_passwd(read("/etc/passwd")), known_by_name=bool(user_part)
    )
    if len(home) > HOME_LENGTH_MAX:
        raise _invalid(f"the home directory of user {user_part or uid} is longer than {HOME_LENGTH_MAX} characters")
    supplementary: list[int] = []
    if group_part:
        gid = _find_group(group_part, parse_group(group_file), "unable")
    elif name:
        supplementary = _groups_of(name, parse_group(group_file))
    supplementary += [_find_group(group, parse_group(group_file), "Unable") for group in groups]
    # The primary group is also a supplementary group. Otherwise a setgid program could drop it (CVE-2022-36109).
    return Identity(uid=uid, gid=gid, additional_gids=tuple(dict.fromkeys([gid, *supplementary])), home=home or "/")


def _groups_of(name: str, entries: Iterable[GroupEntry]) -> list[int]:
    gids: dict[int, None] = {}
    for entry in entries:
        if f",{name}," in f",{entry.members},":
            gids[entry.gid] = None
            if len(gids) >= GROUPS_MAX:
                raise _invalid(f"user {name} is a member of too many groups")
    return list(gids)


def _find_user(wanted: str, entries: Iterable[PasswdEntry], *, known_by_name: bool) -> tuple[int, int, str, str]:
    for entry in entries:
        if (known_by_name and entry.name == wanted) or str(entry.uid) == wanted:
            return _in_range(entry.uid), _in_range(entry.gid), entry.home, entry.name
    if not _NUMBER.fullmatch(wanted):
        raise _invalid(f"unable to find user {wanted}: no matching entries in passwd file")
    return _in_range(int(wanted)), 0, "/", ""


def _find_group(wanted: str, entries: Iterable[GroupEntry], word: str) -> int:
    for entry in entries:
        if entry.name == wanted or str(entry.gid) == wanted:
            return _in_range(entry.gid)
    if not _NUMBER.fullmatch(wanted):
        raise _invalid(f"{word} to find group {wanted}: no matching entries in group file")
    return _in_range(int(wanted))


def _in_range(number: int) -> int:
    if not 0 <= number <= ID_MAX:
        raise _invalid("uids and gids must be in range 0-2147483647")
    return number


def _invalid(message: str) -> PortError:
    return PortError("resolve user", message, fault=Fault.INVALID)


def parse_passwd(content: bytes) -> Iterator[PasswdEntry]:
    """Parse passwd, one line at a time. Invalid lines are skipped, as usual."""
    for fields in _fields(content):
        if len(fields) >= 4 and fields[2].isdecimal() and fields[3].isdecimal():
            home = fields[5] if len(fields) > 5 else ""
            yield PasswdEntry(name=fields[0], uid=_id(fields[2]), gid=_id(fields[3]), home=home)


def parse_group(content: bytes) -> Iterator[GroupEntry]:
    for fields in _fields(content):
        if len(fields) >= 3 and fields[2].isdecimal():
            yield GroupEntry(name=fields[0], gid=_id(fields[2]), members=fields[3] if len(fields) > 3 else "")


def _id(digits: str) -> int:
    """Parse an id. Longer numbers return one that is out of range, because Python limits the length of numbers."""
    return int(digits) if len(digits) < DIGITS_MAX else ID_MAX + 1


def _fields(content: bytes) -> Iterator[list[str]]:
    for raw_line in io.BytesIO(content):
        line = raw_line.decode(errors="replace").strip()
        if line and not line.startswith("#"):
            yield line.split(":", 6)


def stamps(pid: int) -> Stamps | None:
    """Return values that change when the passwd or group file in a running process's root changes. Returns None if the
    kernel cannot tell without waiting for a disk or server, or if the files are not on the root's own file system."""
    found = []
    try:
        root_fd = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        for path in FILES:
            try:
                fd = kernel.open_in_root(root_fd, path, os.O_PATH, resolve=AT_HAND)
            except FileNotFoundError:
                found.append((0, 0, 0, 0, 0))
                continue
            try:
                status = os.fstat(fd)
            finally:
                os.close(fd)
            found.append((status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    except OSError:
        return None
    finally:
        os.close(root_fd)
    return tuple(found)


def rested(seen: Stamps, now_ns: int) -> bool:
    """Whether the last change is old enough that another change would have a different time."""
    return all(changed_ns < now_ns - REST_NS for *_, changed_ns in seen)


def read_in_root(root: str, path: str) -> bytes:
    """Read a file below a running process's root. Symbolic links cannot leave it. b"" if it is missing."""
    root_fd = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fd = kernel.open_in_root(root_fd, os.fsencode(path), os.O_PATH)
    except FileNotFoundError:
        return b""
    finally:
        os.close(root_fd)
    return _read_regular(fd)


def _read_regular(place: int) -> bytes:
    """Read the file of an O_PATH descriptor and close the descriptor. Returns b"" if it is not a regular file. Other
    files are not opened, because opening a fifo blocks, and opening a device can have effects. So can reading
    /proc/kmsg, whose size is 0. A file with a lease is not waited for."""
    try:
        found = os.fstat(place)
        if not (stat.S_ISREG(found.st_mode) and found.st_size):
            return b""
        with open(os.open(f"/proc/self/fd/{place}", os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return file.read(FILE_SIZE_MAX)
    finally:
        os.close(place)


def read_merged(layers: Sequence[str], path: str) -> bytes:
    """Read a file as an overlay of `layers` (topmost first) would show it, without mounting it. b"" if it is
    missing."""
    todo = [part for part in path.split("/") if part]
    done: list[str] = []
    links = 0
    while todo:
        part = todo.pop(0)
        if part == ".":
            continue
        if part == "..":
            del done[-1:]
            continue
        found = _find([*done, part], layers)
        if found is None:
            return b""
        if not stat.S_ISLNK(os.lstat(found).st_mode):
            done.append(part)
            if not todo:
                return _read_regular(os.open(found, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
            continue
        links += 1
        if links > LINKS_MAX:
            return b""
        target = os.readlink(found)
        if target.startswith("/"):
            done = []
        todo = [piece for piece in target.split("/") if piece] + todo
    return b""


def _find(parts: Sequence[str], layers: Sequence[str]) -> str | None:
    """Return the topmost file or directory at a path without symbolic links; None if it is missing or deleted by a
    whiteout."""
    stack = list(layers)
    for index, part in enumerate(parts):
        following: list[str] = []
        for directory in stack:
            candidate = f"{directory}/{part}"
            try:
                status = os.lstat(candidate)
            except (FileNotFoundError, NotADirectoryError):
                continue
            if stat.S_ISCHR(status.st_mode) and status.st_rdev == 0:
                break
            if not stat.S_ISDIR(status.st_mode):
                if not following:
                    return candidate if index == len(parts) - 1 else None
                break
            following.append(candidate)
            if _is_opaque(candidate):
                break
        if not following:
            return None
        stack = following
    return stack[0]


def _is_opaque(directory: str) -> bool:
    try:
        return os.getxattr(directory, OPAQUE_XATTR, follow_symlinks=False) == b"y"
    except OSError:
        return False
