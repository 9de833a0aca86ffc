"""The two kinds of data that can have snapshots: volumes, and folders or single files of the host.

Requests and events name either kind with a single string: a volume's name or an absolute path. `parse_data` turns that
string into a `Volume` or a `Folder`.
"""

from typing import ClassVar

import msgspec

from engine.aggregates.values.ids import VolumeName


class Volume(msgspec.Struct, frozen=True):
    """Refers to a volume by its name. The volume need not exist."""

    kind: ClassVar[str] = "volume"
    name: VolumeName


class Folder(msgspec.Struct, frozen=True):
    """A directory of the host that containers use as a bind mount.

    Attributes:
        name: The directory's normalized path. A snapshot has this path in place of a volume's name.
        identity: A value that tells this directory from another one that later has the same path. It is "" until the
            storage driver has read it from the file system.
    """

    kind: ClassVar[str] = "folder"
    name: str
    identity: str = ""


class SingleFile(Folder, frozen=True):
    """A regular file of the host that containers use as a bind mount.

    Its snapshot is that of a folder with only this file. Editors replace a file when they save it, so its `identity` is
    that of the directory in which it lies.
    """

    kind: ClassVar[str] = "file"


Data = Volume | Folder
TEMPORARY_FOLDER = Folder("/tmp")  # noqa: S108 - not opened
"""Most systems empty it at each boot, so a folder that is missing there is no sign of lost data."""


def parse_data(name: str, identity: str = "", *, is_file: bool = False) -> Data:
    """Return a folder or a single file for a name that begins with a slash, and otherwise a volume."""
    if not name.startswith("/"):
        return Volume(VolumeName(name))
    return SingleFile(name, identity) if is_file else Folder(name, identity)


def is_within(data: Data, outer: Data) -> bool:
    """Return whether the volume or host folder `data` is the same as `outer`, or is a subfolder of it.

    Only names and paths are compared, and not the `identity` of folders.
    """
    return data.name == outer.name or (isinstance(outer, Folder) and data.name.startswith(f"{outer.name.rstrip('/')}/"))


def overlap(first: Data, second: Data) -> bool:
    return is_within(first, second) or is_within(second, first)
