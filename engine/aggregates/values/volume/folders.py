"""The two kinds of data that can have snapshots: volumes, and folders of the host.

Requests and events name both with one string. `parse_data` reads it, and all other code tells them apart by type.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from engine.aggregates.values.ids import VolumeName


class Volume(msgspec.Struct, frozen=True):
    """A volume by its name. It may not exist."""

    kind: ClassVar[str] = "volume"
    name: VolumeName


class Folder(msgspec.Struct, frozen=True):
    """A directory of the host that containers bind.

    Attributes:
        name: Its normalized path, which stands wherever a snapshot has the name of a volume.
        identity: Distinguishes it from another directory at the same path; "" until the driver has read it.
    """

    kind: ClassVar[str] = "folder"
    name: str
    identity: str = ""


Data = Volume | Folder


def parse_data(name: str, identity: str = "") -> Data:
    """Return a folder for a name that begins with a slash, and otherwise a volume."""
    return Folder(name, identity) if name.startswith("/") else Volume(VolumeName(name))


def is_within(data: Data, outer: Data) -> bool:
    """Return whether a volume or folder is the outer one, or lies in it. Identities are not compared."""
    return data.name == outer.name or (isinstance(outer, Folder) and data.name.startswith(f"{outer.name.rstrip('/')}/"))


def overlap(first: Data, second: Data) -> bool:
    return is_within(first, second) or is_within(second, first)
