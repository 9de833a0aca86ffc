"""What a Compose project mounts, and how each volume, folder and single file is saved (docs/reference/project-data.md).

An inventory has one entry for each source, by its real path. Entries can lie inside each other. A file belongs to the
innermost entry that contains it, so every file that a container can reach has exactly one entry.
"""

import enum
import posixpath
from collections.abc import Iterator, Mapping

import msgspec

OTHER_VOLUMES = "volumes:other"
"""The project in which `docker backup` saves the named volumes that no other project has."""
_ID_LENGTH = 64
_SHORT_ID_LENGTH = 12


class Purpose(enum.Enum):
    """The command for which an inventory is made. EXPORT is `docker snapshot` with `--project`."""

    UPGRADE = "upgrade"
    BACKUP = "backup"
    EXPORT = "export"


class Kind(enum.Enum):
    """What a source is. A missing path counts as a folder, because a start creates one there."""

    VOLUME = "volume"
    FOLDER = "folder"
    FILE = "file"


class Category(enum.Enum):
    """What a source is to the project. The reference has the rules."""

    NO_DATA = "no data"
    EXCLUDED = "excluded"
    BEHIND_LINK = "behind a link"
    LEFT_OUT = "left out"
    SYSTEM = "system"
    PARTIAL_FILE = "partial file"
    WRITABLE = "writable"
    PROJECT_FOLDER = "project folder"
    PROJECT_FILE = "project file"
    OTHER_PROJECT = "other project"
    READ_ONLY = "read-only"
    UNUSED = "unused"


class Method(enum.Enum):
    """How the files of an entry are saved: in the engine's snapshot, by a copy while they are in use, or not at all."""

    SNAPSHOT = "snapshot"
    COPY = "copy"
    NONE = "none"


class Label(enum.Enum):
    """What the label `ishmael.snapshot` says about a mount."""

    NONE = "none"
    INCLUDE = "include"
    LEAVE_OUT = "leave out"


class LeftOut(enum.Enum):
    """Why a volume or a writable bind is in no project of `docker backup`."""

    UNUSED = "anonymous volumes that no container uses"
    ELSEWHERE = "unused volumes that have no files in the data root"
    SHORT_LIVED = "the data of short-lived containers"
    ORCHESTRATED = "the data of pods and of Nomad's tasks"


HELPER = " (hook or job)"
"""Follows the name of a service in the mounts of its hooks and of the project's `jobs`."""


class Mount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"):
    """One use of a source by a service.

    Attributes:
        path: The path in the container.
        source: The volume's name, or the host's path as it was given. It may contain symbolic links.
        container_id: The present container that has the mount; "" for a mount in the Compose file.
    """

    service: str
    path: str
    source: str
    is_writable: bool
    label: Label = Label.NONE
    container_id: str = ""

    @property
    def owner(self) -> str:
        """The service whose labels apply to it."""
        return self.service.removesuffix(HELPER)


class Obstacle(msgspec.Struct, frozen=True, omit_defaults=True, rename="pascal"):
    """Why a source cannot be saved in the way that its category asks for.

    Attributes:
        problem: The reason, as a sentence without its full stop.
        remedy: How to fix the problem without leaving the data out, such as "stop that container"; or "".
        may_include: The user can overrule it by naming the path in the label `ishmael.snapshot`.
        is_fault: Something is wrong with the source, so a backup without it has failed.
    """

    problem: str
    remedy: str = ""
    may_include: bool = False
    is_fault: bool = False


class Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"):
    """A volume, a folder or a single file.

    Attributes:
        source: The volume's name, or the real path.
        mounts: Empty for what is not mounted, such as the project's folder or a part that a copy leaves out.
        is_writable: The project can write to it, through a mount of its own or of a folder above it.
        links: The target of each symbolic link through which the mounts reach it, by the link's path.
        owner: The name of the project that has it, for the category OTHER_PROJECT.
    """

    source: str
    kind: Kind
    category: Category
    method: Method
    mounts: tuple[Mount, ...] = ()
    is_writable: bool = False
    exists: bool = True
    links: Mapping[str, str] = {}
    obstacle: Obstacle | None = None
    owner: str = ""

    @property
    def name(self) -> str:
        """The name for messages. An anonymous volume also gets its path and its service."""
        if self.mounts and is_anonymous(self.source):
            return f"{self.source[:_SHORT_ID_LENGTH]} ({self.mounts[0].path} of {self.mounts[0].service})"
        return self.source

    @property
    def is_undecided(self) -> bool:
        """Whether a backup lacks it although it may be data, until the user has it saved or excludes it."""
        if self.category is Category.SYSTEM:
            return self.is_writable
        return self.obstacle is not None and self.category is not Category.EXCLUDED

    def is_saved_like(self, other: Entry) -> bool:
        return (self.category, self.method) == (other.category, other.method)

    def has_label(self, label: Label) -> bool:
        return any(mount.label is label for mount in self.mounts)


class Inventory(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """All sources of a project at one moment.

    Attributes:
        services: The services in the Compose file; none if that file is not known.
        entries: By their sources, in sorted order.
    """

    project: str
    purpose: Purpose
    services: tuple[str, ...]
    entries: Mapping[str, Entry]

    def __iter__(self) -> Iterator[Entry]:
        return iter(self.entries.values())

    def entry_at(self, path: str) -> Entry | None:
        """Return the entry to which a volume or a real path belongs."""
        return self.entries.get(path) or self.parent_of(path)

    def parent_of(self, source: str) -> Entry | None:
        """Return the innermost entry above a path."""
        return next((self.entries[path] for path in folders_above(source) if path in self.entries), None)

    def trees(self, method: Method) -> list[Entry]:
        """Return the entries that are saved by a method, except those that are saved as a part of the one above."""
        return [entry for entry in self if entry.method is method and self.tree_of(entry) is entry]

    def tree_of(self, entry: Entry) -> Entry:
        """Return the outermost entry together with which one is saved. That may be the entry itself."""
        parent = self.parent_of(entry.source)
        return self.tree_of(parent) if parent is not None and parent.is_saved_like(entry) else entry

    def holes(self, tree: Entry) -> list[Entry]:
        """Return the outermost entries inside one of `trees` that are saved separately, or not at all."""
        inner = ((entry, self.parent_of(entry.source)) for entry in self if not entry.is_saved_like(tree))
        return [entry for entry, parent in inner if parent is not None and self.tree_of(parent) is tree]

    def relative_holes(self, tree: Entry) -> tuple[str, ...]:
        """Like `holes`, but `/srv/app/media` in `/srv/app` gives `/media`."""
        return tuple(hole.source.removeprefix(tree.source.rstrip("/")) for hole in self.holes(tree))

    def unsaved(self) -> list[Entry]:
        """Return the data that is not saved. Only a backup also lists what the project cannot write."""
        entries = (entry for entry in self if entry.method is Method.NONE)
        entries = (entry for entry in entries if entry.category is not Category.NO_DATA or entry.obstacle)
        return [entry for entry in entries if entry.is_writable or entry.obstacle or self._lists(entry)]

    def _lists(self, entry: Entry) -> bool:
        return self.purpose is Purpose.BACKUP or entry.category is Category.UNUSED

    def mount_to_label(self, entry: Entry) -> Mount | None:
        """Return a mount whose label can include an entry or leave it out. An orphan's label cannot be changed."""
        return next((mount for mount in entry.mounts if mount.owner in self.services or not self.services), None)


def is_anonymous(volume: str) -> bool:
    return len(volume) == _ID_LENGTH and not volume.strip("0123456789abcdef")


def folders_above(source: str) -> Iterator[str]:
    """Yield the folders above a normalized path, innermost first. A volume has none."""
    while source.startswith("/") and source != "/":
        source = posixpath.dirname(source)
        yield source
