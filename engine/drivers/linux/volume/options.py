"""The options of the local volume driver (`type`, `o`, `device`, `size`), and their conversion for mount(2). Pure.

Owns the valid combinations of options, and the table of mount flags. Sources: moby daemon/volume/local/local_unix.go;
moby/sys/mount flags_linux.go.
"""

from collections.abc import Mapping
from typing import override

import msgspec

from engine.aggregates.values.volume.drivers import PLUGIN
from engine.drivers.linux import libc
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat.units import binary_bytes

_VALID = ("type", "o", "device", "size")
NO_QUOTAS = "quota size requested but no quota support"
_TOGETHER = {"device": ("type",), "type": ("device",), "o": ("device", "type")}

_FLAGS: dict[str, tuple[bool, int]] = {
    "defaults": (True, 0),
    "ro": (True, libc.MS_RDONLY),
    "rw": (False, libc.MS_RDONLY),
    "suid": (False, libc.MS_NOSUID),
    "nosuid": (True, libc.MS_NOSUID),
    "dev": (False, libc.MS_NODEV),
    "nodev": (True, libc.MS_NODEV),
    "exec": (False, libc.MS_NOEXEC),
    "noexec": (True, libc.MS_NOEXEC),
    "sync": (True, libc.MS_SYNCHRONOUS),
    "async": (False, libc.MS_SYNCHRONOUS),
    "dirsync": (True, libc.MS_DIRSYNC),
    "mand": (True, libc.MS_MANDLOCK),
    "nomand": (False, libc.MS_MANDLOCK),
    "atime": (False, libc.MS_NOATIME),
    "noatime": (True, libc.MS_NOATIME),
    "diratime": (False, libc.MS_NODIRATIME),
    "nodiratime": (True, libc.MS_NODIRATIME),
    "bind": (True, libc.MS_BIND),
    "rbind": (True, libc.MS_BIND | libc.MS_REC),
    "relatime": (True, libc.MS_RELATIME),
    "norelatime": (False, libc.MS_RELATIME),
    "strictatime": (True, libc.MS_STRICTATIME),
    "nostrictatime": (False, libc.MS_STRICTATIME),
    "private": (True, libc.MS_PRIVATE),
    "rprivate": (True, libc.MS_PRIVATE | libc.MS_REC),
}
PROPAGATION = libc.MS_PRIVATE
BIND_CHANGES = libc.MS_RDONLY | libc.MS_NOSUID | libc.MS_NODEV | libc.MS_NOEXEC | libc.MS_NOATIME


class MountRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of mount(2). `data` may contain a password, and is never displayed."""

    device: str
    kind: str
    flags: int
    data: str

    @override
    def __repr__(self) -> str:
        return f"MountRequest({self.device!r}, {self.kind!r}, {self.flags:#x})"


def validate(options: Mapping[str, str]) -> None:
    """Raise DriverError(INVALID) for an unknown option, a missing companion option, or an invalid size."""
    for name, value in options.items():
        if name not in _VALID:
            raise _invalid(f'invalid option: "{name}"')
        for needed in _TOGETHER.get(name, ()) if value else ():
            if not options.get(needed):
                raise _invalid(f'missing required option: "{needed}"')
    size_of(options)


def size_of(options: Mapping[str, str]) -> int:
    """Return the size limit of a volume in bytes; 0 for none. Raises DriverError(INVALID)."""
    text = options.get("size", "")
    try:
        return binary_bytes(text) if text else 0
    except ValueError as error:
        raise _invalid(str(error)) from error


def is_mounted_at_use(options: Mapping[str, str]) -> bool:
    """Whether a volume is more than a plain directory."""
    return PLUGIN in options or mount_request(options) is not None


def mount_request(options: Mapping[str, str]) -> MountRequest | None:
    """Return what to mount, or None for a plain directory."""
    device = options.get("device", "")
    kind = options.get("type", "")
    if not device or not kind:
        return None
    flags, data = split_options(options.get("o", ""))
    return MountRequest(device=device, kind=kind, flags=flags, data=data)


def split_options(text: str) -> tuple[int, str]:
    """Split a mount(8) option string into flags and the options for the file system."""
    flags = 0
    rest: list[str] = []
    for option in text.split(",") if text else ():
        if option in _FLAGS:
            is_set, bits = _FLAGS[option]
            flags = flags | bits if is_set else flags & ~bits
        else:
            rest.append(option)
    return flags, ",".join(rest)


def _invalid(message: str) -> DriverError:
    return DriverError("create volume", message, kind=ErrorKind.INVALID)
