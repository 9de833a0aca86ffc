"""What is at a path of the host that a container binds."""

import enum
from typing import NamedTuple


class Zone(enum.Enum):
    """Whose files a path has.

    NO_DATA is what nobody saves: sockets, devices, the time zone, kernel modules, the kernel's file systems and the
    engine's own folders. SYSTEM is what belongs to the host's system, and not to one application.
    """

    ORDINARY = enum.auto()
    SYSTEM = enum.auto()
    NO_DATA = enum.auto()


class PathInfo(NamedTuple):
    """The result of examining a path. `is_file` is true for everything that exists and is not a directory."""

    zone: Zone = Zone.ORDINARY
    exists: bool = True
    is_file: bool = False
