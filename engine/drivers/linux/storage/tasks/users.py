"""Worker task: resolves Docker's `user[:group]` with a container's own passwd and group files.

The rules and their messages are those of runc's user package. The host's users are never used.
"""

from __future__ import annotations

import errno
import io
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tasks.fields import UserFields
from engine.drivers.linux.storage.tree.rooted import NotRegularError, Root

ID_MAX = 2**31 - 1
DIGITS_MAX = 19
FILE_SIZE_MAX = 8 << 20
HOME_LENGTH_MAX = 4096
GROUPS_MAX = 65536
"""The kernel's limit of supplementary groups."""

ReadFile = Callable[[str], bytes]


class User(NamedTuple):
    """The identity of a process."""

    uid: int
    gid: int
    additional_gids: tuple[int, ...]
    home: str


class PasswdEntry(NamedTuple):
    """A line of /etc/passwd."""

    name: str
    uid: int
    gid: int
    home: str


class GroupEntry(NamedTuple):
    """A line of /etc/group."""

    name: str
    gid: int
    members: str
    """Separated by commas."""


def look_up_user(fields: UserFields) -> User:
    """Resolve a user with the files in a container's tree."""
    return resolve_user(fields["user"], fields["groups"], partial(read_file, Root(fields["root"])))


def read_file(root: Root, path: str) -> bytes:
    """Return the start of a regular file; b"" for anything else. A file with a lease is not waited for."""
    try:
        fd = root.open(root.resolve(os.fsencode(path)), os.O_RDONLY | os.O_NONBLOCK)
    except OSError as error:
        if isinstance(error, NotRegularError) or error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return b""
        raise
    with open(fd, "rb") as file:
        status = os.fstat(fd)
        return file.read(min(status.st_size, FILE_SIZE_MAX)) if stat.S_ISREG(status.st_mode) else b""


def resolve_user(user: str, groups: Sequence[str], read: ReadFile) -> User:
    """Resolve `user[:group]` and additional groups. `read` returns a file's content, or b"" if it is missing.

    Raises:
        TaskError: A name is unknown, or an id is out of range.
    """
    group_file = read("/etc/group")
    user_part, _, group_part = user.partition(":")
    uid, gid, home, name = _find_user(user_part or "0", parse_passwd(read("/etc/passwd")), match_names=bool(user_part))
    if len(home) > HOME_LENGTH_MAX:
        raise _invalid(f"the home directory of user {user_part or uid} is longer than {HOME_LENGTH_MAX} characters")
    supplementary: list[int] = []
    if group_part:
        gid = _find_group(group_part, parse_group(group_file), "unable")
    elif name:
        supplementary = _groups_of(name, parse_group(group_file))
    supplementary += [_find_group(group, parse_group(group_file), "Unable") for group in groups]
    # The primary group is also a supplementary group. Otherwise a setgid program could drop it (CVE-2022-36109).
    return User(uid=uid, gid=gid, additional_gids=tuple(dict.fromkeys([gid, *supplementary])), home=home or "/")


def _groups_of(name: str, entries: Iterable[GroupEntry]) -> list[int]:
    gids: dict[int, None] = {}
    for entry in entries:
        if f",{name}," in f",{entry.members},":
            gids[entry.gid] = None
            if len(gids) >= GROUPS_MAX:
                raise _invalid(f"user {name} is a member of too many groups")
    return list(gids)


def _find_user(user: str, entries: Iterable[PasswdEntry], *, match_names: bool) -> tuple[int, int, str, str]:
    for entry in entries:
        if (match_names and entry.name == user) or str(entry.uid) == user:
            return _in_range(entry.uid), _in_range(entry.gid), entry.home, entry.name
    if not _is_number(user):
        raise _invalid(f"unable to find user {user}: no matching entries in passwd file")
    return _in_range(int(user)), 0, "/", ""


def _find_group(group: str, entries: Iterable[GroupEntry], word: str) -> int:
    for entry in entries:
        if entry.name == group or str(entry.gid) == group:
            return _in_range(entry.gid)
    if not _is_number(group):
        raise _invalid(f"{word} to find group {group}: no matching entries in group file")
    return _in_range(int(group))


def _in_range(number: int) -> int:
    if not 0 <= number <= ID_MAX:
        raise _invalid("uids and gids must be in range 0-2147483647")
    return number


def _is_number(text: str) -> bool:
    digits = text[1:] if text.startswith(("+", "-")) else text
    return digits.isascii() and digits.isdecimal() and len(digits) < DIGITS_MAX


def _invalid(message: str) -> TaskError:
    return TaskError("invalid", message)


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
