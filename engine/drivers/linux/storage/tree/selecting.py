"""Selects the files of a copy: wildcards, include and exclude patterns. Also computes symbolic modes.

Workers import it. The pattern library is imported only if there are patterns.
"""

import os
import re  # noqa: TID251 - a worker has only the standard library; no expression here has two ways to match
import stat
from collections.abc import Iterator

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tree.build_copy import UNCHANGED, NewMode, Selection
from engine.drivers.linux.storage.tree.rooted import Root, joined
from engine.drivers.linux.storage.tree.spilling import sorted_names
from engine.lib.files import closing_fd
from engine.lib.gocompat.path_match import PatternError, name_matches

_WILD = re.compile(rb"[*?\[\\]")
_CLAUSE = re.compile(r"([ugoa]*)((?:[-+=][rwxXstugo]*)+)")
_CHANGE = re.compile(r"([-+=])([rwxXstugo]*)")
_SHIFTS = {"u": 6, "g": 3, "o": 0}
_SPECIAL = {"u": stat.S_ISUID, "g": stat.S_ISGID, "o": 0}


def selection(include: list[str], exclude: list[str]) -> tuple[Selection | None, bool]:
    """Return the predicate for the files to copy, and whether any can be below a directory that is not selected."""
    if not include and not exclude:
        return None, False
    from engine.formats.llb.ignore import Matcher  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)
    from engine.lib.errors import Rejected  # noqa: PLC0415 - loaded with the pattern library

    try:
        included = Matcher(include) if include else None
        excluded = Matcher(exclude)
    except Rejected as error:
        raise TaskError("invalid", error.message) from error

    def selected(path: str) -> bool:
        return (included is None or included.covers(path)) and not excluded.covers(path)

    return selected, included is not None or excluded.has_exceptions


def has_wildcards(path: bytes) -> bool:
    """Return whether `matches` takes a path for a pattern."""
    return _WILD.search(path) is not None


def matches(root: Root, path: bytes, *, follow: bool) -> Iterator[bytes]:
    """Return the paths that match a pattern, sorted. A path without wildcards is returned even if it is missing."""
    parts = [part for part in path.split(b"/") if part not in (b"", b".")]
    first = next((number for number, part in enumerate(parts) if _WILD.search(part)), None)
    if first is None:
        return iter((path,))
    return _below(root, root.resolve(b"/".join(parts[:first]), last=follow), parts[first:])


def _below(root: Root, directory: bytes, patterns: list[bytes]) -> Iterator[bytes]:
    """Yield the paths with one more name for each pattern. A link to a directory is not followed, as in Go's walk."""
    if not patterns:
        yield directory
    elif root.is_directory(directory):
        with closing_fd(root.directory(directory)) as fd:
            names = sorted_names(fd)
        try:
            for name in names:
                path = joined(directory, name)
                if name_matches(os.fsdecode(patterns[0]), os.fsdecode(name)) and root.stat(path) is not None:
                    yield from _below(root, path, patterns[1:])
        except PatternError as error:
            raise TaskError("invalid", str(error)) from error


def new_mode(text: str, mode: int) -> NewMode | None:
    """Return the function that `--chmod` applies to a file's permissions: a number, or chmod's symbolic form."""
    if text and not re.fullmatch(r"[0-7]+", text):
        clauses = text.split(",")
        if not all(_CLAUSE.fullmatch(clause) for clause in clauses):
            raise TaskError("invalid", f"invalid chmod parameter: '{text}'")
        return lambda old, directory: _symbolic(clauses, old, directory=directory)
    if text:
        mode = int(text, 8)
    return None if mode == UNCHANGED else lambda _old, _directory: mode & 0o7777


def _symbolic(clauses: list[str], original: int, *, directory: bool) -> int:
    """Apply clauses as BSD's chmod does: `X` depends on the original mode, and `g=u` on the current one."""
    is_executable = directory or bool(original & 0o111)
    mode = original
    for clause in clauses:
        matched = _CLAUSE.fullmatch(clause)
        assert matched is not None, "checked before"
        who = matched[1].replace("a", "ugo") or "ugo"
        for sign, letters in _CHANGE.findall(matched[2]):
            bits = _bits(who, letters, mode, is_executable=is_executable)
            if sign == "=":
                is_copy = not _SHIFTS.keys().isdisjoint(letters)  # `g=u` keeps the set-group-id bit
                for category in who:
                    mode &= ~(0o7 << _SHIFTS[category] | (0 if is_copy else _SPECIAL[category]))
            mode = mode & ~bits if sign == "-" else mode | bits
    return mode


def _bits(who: str, letters: str, mode: int, *, is_executable: bool) -> int:
    values = {"r": 4, "w": 2, "x": 1, "X": 1 if is_executable else 0}
    values |= {category: mode >> shift & 0o7 for category, shift in _SHIFTS.items()}
    permissions = 0
    for letter in letters:
        permissions |= values.get(letter, 0)
    bits = 0
    for category in set(who):
        bits |= permissions << _SHIFTS[category]
        bits |= _SPECIAL[category] if "s" in letters else 0
    return bits | (stat.S_ISVTX if "t" in letters else 0)
