"""Where a path of the host leads, and through which symbolic links."""

import enum

import msgspec


class Symlink(msgspec.Struct, frozen=True):
    """A symbolic link on the way of a path.

    Attributes:
        path: Where the link lies. The folders above it are no links.
        target: Where it leads, as an absolute path. The folders above it are no links, but it may be one itself.
    """

    path: str
    target: str


class Content(enum.Enum):
    """What is at a path of the host.

    Attributes:
        MISSING_FROM_MEMORY: Nothing, on a file system that is only in memory, such as a tmpfs.
        EMPTY: A folder without entries, apart from `lost+found`.
        DATA: Any other folder, or a file of any kind.
    """

    MISSING = enum.auto()
    MISSING_FROM_MEMORY = enum.auto()
    EMPTY = enum.auto()
    DATA = enum.auto()


class ResolvedPath(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of following a path.

    Attributes:
        real_path: The path without links. Its end need not exist. Links in /proc are not followed, because their
            meaning depends on the process that reads them.
        links: The links that were followed.
        mount_point: Where the file system that has the path is mounted; "" if that is not known.
    """

    real_path: str
    links: tuple[Symlink, ...] = ()
    mount_point: str = ""

    @property
    def is_in_proc(self) -> bool:
        return self.real_path.startswith("/proc/")
