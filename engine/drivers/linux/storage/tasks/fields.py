"""The fields of worker tasks, as types. Imported only under TYPE_CHECKING: a worker imports as little as possible, and
gets its fields as JSON.

Tasks whose fields are few have them in their docstrings instead.
"""

from __future__ import annotations

from typing import NotRequired, TypedDict


class RootFields(TypedDict):
    """A container's tree, for `container_root.enter`.

    Attributes:
        process: A descriptor of /proc/PID if the container runs, otherwise None.
        with_mounts: Whether the mounts of a running container belong to the tree.
        root: The root of a stopped container.
        mounts: Its mounts, each as (tree, destination, writable).
        working_directory: Created if it is missing, or "".
        readonly: Whether the container's root is read-only.
        writable: Whether the task changes the tree.
    """

    process: int | None
    with_mounts: bool
    root: str
    mounts: list[tuple[str, str, bool]]
    working_directory: str
    readonly: bool
    writable: bool


class FilesFields(RootFields):
    """The fields of `stat`, `archive` and `export`. container: its name, for errors."""

    container: str
    path: str
    withheld: list[str]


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
    """A regular file of an archive, and the number that its file is named by."""

    name: str
    number: int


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
    """A file operation of a build step: the fields of its kind (engine/llb/operations.py), its kind, and its source:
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
    required: list[str]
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
    """upper: the upper directory of the target, if that is an overlay."""

    target: str
    upper: str | None
    sources: list[str]
    actions: list[Action]
