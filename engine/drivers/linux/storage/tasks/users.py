"""Worker task: resolves Docker's `user[:group]` with a container's own passwd and group files.

The rules and their messages are those of moby/sys/user. A number is always an id and never a name, so the files
cannot turn `1000` into root (CVE-2016-3697, CVE-2026-46680). The host's users are never used.
"""

import errno
import io
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tasks.fields import FileOwner, ResolveFields, User, UserFields
from engine.drivers.linux.storage.tree.rooted import NotRegularError, Root

ID_MAX = 2**31 - 1
FILE_SIZE_MAX = 8 << 20
HOME_LENGTH_MAX = 4096
QUOTED_LENGTH_MAX = 256
"""The longest quotation of a name in an error. The log has the error of each start that fails."""
GROUPS_MAX = 65536
"""The kernel's limit of supplementary groups."""

ReadFile = Callable[[str], bytes]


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
    """The members' names, separated by commas."""


def look_up_user(fields: UserFields[str]) -> User:
    """Resolve a user with the files in a container's tree."""
    return resolve_user(fields["user"], fields["groups"], partial(read_file, Root(fields["root"])))


def look_up_owner(fields: ResolveFields[str]) -> FileOwner:
    """Return the owner of a path in a tree, or root if the path does not exist."""
    root = Root(fields["tree"])
    status = root.stat(root.resolve(os.fsencode(fields["path"])))
    return FileOwner(status.st_uid, status.st_gid) if status else FileOwner(0, 0)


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
    user_part, group_part, *_ = *user.split(":"), ""
    name, uid, gid, home = _find_user(user_part or "0", parse_passwd(read("/etc/passwd")))
    if len(home) > HOME_LENGTH_MAX:
        quoted = user_part[:QUOTED_LENGTH_MAX] or uid
        raise _invalid(f"the home directory of user {quoted} is longer than {HOME_LENGTH_MAX} characters")
    supplementary: list[int] = []
    if group_part:
        gid = _find_group(group_part, parse_group(group_file))
    elif name:
        supplementary = _groups_of(name, parse_group(group_file))
    supplementary += [_find_group(group, parse_group(group_file)) for group in groups]
    # The primary group is also a supplementary group. Otherwise a setgid program could drop it (CVE-2022-36109).
    return User(uid=uid, gid=gid, additional_gids=tuple(dict.fromkeys([gid, *supplementary])), home=home or "/")


def _groups_of(name: str, entries: Iterable[GroupEntry]) -> list[int]:
    gids: dict[int, None] = {}
    for entry in entries:
        if f",{name}," in f",{entry.members},":
            gids[checked_id(entry.gid)] = None
            if len(gids) >= GROUPS_MAX:
                raise _invalid(f"user {name[:QUOTED_LENGTH_MAX]} is a member of too many groups")
    return list(gids)


def _find_user(user: str, entries: Iterable[PasswdEntry]) -> PasswdEntry:
    uid = parse_id(user)
    for entry in entries:
        if entry.name == user if uid is None else entry.uid == uid:
            return entry._replace(uid=checked_id(entry.uid), gid=checked_id(entry.gid))
    if uid is None:
        raise _invalid(f"unable to find user {user[:QUOTED_LENGTH_MAX]}: no matching entries in passwd file")
    return PasswdEntry(name="", uid=uid, gid=0, home="")


def _find_group(group: str, entries: Iterable[GroupEntry]) -> int:
    if (gid := parse_id(group)) is not None:
        return gid
    for entry in entries:
        if entry.name == group:
            return checked_id(entry.gid)
    raise _invalid(f"unable to find group {group[:QUOTED_LENGTH_MAX]}: no matching entries in group file")


def parse_id(text: str) -> int | None:
    """Return the uid or gid that a number stands for, or None for a name.

    Raises:
        TaskError: The number is not between 0 and ID_MAX.
    """
    return checked_id(_number(text)) if _is_number(text) else None


def checked_id(number: int) -> int:
    """Return a uid or gid. Raises TaskError if it is not between 0 and ID_MAX."""
    if not 0 <= number <= ID_MAX:
        raise _invalid("uids and gids must be in range 0-2147483647")
    return number


def _invalid(message: str) -> TaskError:
    return TaskError("invalid", message)


def parse_passwd(content: bytes) -> Iterator[PasswdEntry]:
    """Parse passwd, one line at a time. A line without valid ids is skipped; Docker reads them as 0, which is root."""
    for fields in _fields(content):
        if len(fields) >= 4 and _is_number(fields[2]) and _is_number(fields[3]):
            home = fields[5] if len(fields) > 5 else ""
            yield PasswdEntry(name=fields[0], uid=_number(fields[2]), gid=_number(fields[3]), home=home)


def parse_group(content: bytes) -> Iterator[GroupEntry]:
    """Parse a group file, one line at a time. A line without a valid id is skipped."""
    for fields in _fields(content):
        if len(fields) >= 3 and _is_number(fields[2]):
            yield GroupEntry(name=fields[0], gid=_number(fields[2]), members=fields[3] if len(fields) > 3 else "")


def _is_number(text: str) -> bool:
    digits = text[1:] if text.startswith(("+", "-")) else text
    return digits.isascii() and digits.isdecimal()


def _number(text: str) -> int:
    """Parse a text that is a number. A long number is cut to a shorter one that is out of range too."""
    digits = text.lstrip("+-").lstrip("0")[: len(str(ID_MAX)) + 1] or "0"
    return -int(digits) if text.startswith("-") else int(digits)


def _fields(content: bytes) -> Iterator[list[str]]:
    for raw_line in io.BytesIO(content):
        line = raw_line.decode(errors="replace").strip()
        if line and not line.startswith("#"):
            yield line.split(":", 6)
