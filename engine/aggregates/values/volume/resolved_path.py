"""Where a path of the host leads, and through which symbolic links."""

import msgspec


class Symlink(msgspec.Struct, frozen=True):
    """A symbolic link on the way of a path.

    Attributes:
        path: Where the link lies. The folders above it are no links.
        target: Where it leads, as an absolute path. The folders above it are no links, but it may be one itself.
    """

    path: str
    target: str


class ResolvedPath(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of following a path.

    Attributes:
        real_path: The path without links. Its end need not exist. Links in /proc are not followed, because their
            meaning depends on the process that reads them.
        links: The links that were followed.
        is_folder: A container's start has mounted a folder from there. False if that is not known.
    """

    real_path: str
    links: tuple[Symlink, ...] = ()
    is_folder: bool = False

    @property
    def is_in_proc(self) -> bool:
        return self.real_path.startswith("/proc/")
