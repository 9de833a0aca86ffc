"""The fields of worker tasks, as types. Imported only under TYPE_CHECKING: a worker imports as little as possible, and
gets its fields as JSON.

Tasks whose fields are few have them in their docstrings instead.
"""

from __future__ import annotations

from typing import NotRequired, TypedDict

IdRanges = list[tuple[int, int, int]]
"""(inside, outside, count)."""


class IdMaps(TypedDict):
    uids: IdRanges
    gids: IdRanges


class FilesFields(TypedDict):
    """A container's tree, for `stat`, `archive`, `export` and `extract`.

    pid: of a running container, whose mounts are used; 0 for one to be mounted from lowers, upper, work and mounts
    (source, destination, writable, subpath, lowers). place: an empty directory for that. working_directory: created if
    it is missing, or "". running: a pid whose root can be used without its mounts, or 0. path: in the container."""

    container: str
    pid: int
    lowers: list[str]
    upper: str
    work: str
    mounts: list[tuple[str, str, bool, str, list[str]]]
    readonly: bool
    working_directory: str
    running: int
    withheld: list[str]
    place: str
    id_map: IdMaps | None
    path: str


class ExtractFields(FilesFields):
    """keep_directories: refuse to replace a directory by a file, and the reverse. user: owns the files with
    copy_uid_gid."""

    keep_directories: bool
    copy_uid_gid: bool
    user: str


class DiffFields(TypedDict):
    """upper: what a container wrote. lowers: the image's layers, topmost first. whole: upper is a complete tree."""

    upper: str
    lowers: list[str]
    whole: NotRequired[bool]
    destination: NotRequired[str]
    latest_s: NotRequired[int | None]


class WrittenFile(TypedDict):
    """magic: the first bytes, in hexadecimal digits. tar: whether it is one."""

    digest: str
    size: int
    magic: str
    tar: bool


class ArchiveMember(WrittenFile):
    """A regular file of an archive, and where it was written."""

    name: str
    file: str


class ArchiveLink(TypedDict):
    name: str
    link: str
    hard: bool


class NameOrId(TypedDict):
    by_name: NamedOwner | None
    by_id: int | None


class NamedOwner(TypedDict):
    """input: the tree in which the name is looked up: an index into sources, -1 for the target."""

    name: str
    input: int


class Owner(TypedDict):
    user: NameOrId | None
    group: NameOrId | None


class Action(TypedDict, total=False):
    """A file operation of a build step: the fields of its kind (engine/build/operations.py), its kind, and its source:
    an index into sources, or -1."""

    kind: str
    source: int
    path: str
    src: str
    dest: str
    old_path: str
    new_path: str
    data: str
    mode: int
    mode_text: str
    timestamp: int
    owner: Owner | None
    include: list[str]
    exclude: list[str]
    follow_symlink: bool
    dir_contents: bool
    unpack: bool
    create_dest: bool
    wildcard: bool
    empty_wildcard: bool
    always_replace: bool
    parents: bool
    allow_missing: bool


class EditFields(TypedDict):
    """lowers: topmost first. sources: further trees, each a list of directories."""

    place: str
    lowers: list[str]
    upper: str
    work: str
    sources: list[list[str]]
    actions: list[Action]
