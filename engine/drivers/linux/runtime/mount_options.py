"""Parses mount options of an OCI spec: flags, attributes, propagation, and options for the file system. Pure."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from engine.lib.concurrency.caches import cached

if TYPE_CHECKING:
    from engine.drivers.linux.supervisor.protocol.plans import MountPlan

MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC = 1, 2, 4, 8
MS_REC = 16384

FLAGS: Mapping[str, tuple[bool, int]] = {
    "ro": (True, 1), "rw": (False, 1), "nosuid": (True, 2), "suid": (False, 2), "nodev": (True, 4), "dev": (False, 4),
    "noexec": (True, 8), "exec": (False, 8), "sync": (True, 16), "async": (False, 16), "dirsync": (True, 128),
    "mand": (True, 64), "nomand": (False, 64), "noatime": (True, 1 << 10), "atime": (False, 1 << 10),
    "nodiratime": (True, 1 << 11), "diratime": (False, 1 << 11), "relatime": (True, 1 << 21),
    "norelatime": (False, 1 << 21), "strictatime": (True, 1 << 24), "nostrictatime": (False, 1 << 24),
    "iversion": (True, 1 << 23), "noiversion": (False, 1 << 23), "silent": (True, 1 << 15), "loud": (False, 1 << 15),
    "defaults": (True, 0),
}  # fmt: skip
PROPAGATION: Mapping[str, int] = {
    "private": 1 << 18, "shared": 1 << 20, "slave": 1 << 19, "unbindable": 1 << 17,
    "rprivate": 1 << 18 | MS_REC, "rshared": 1 << 20 | MS_REC, "rslave": 1 << 19 | MS_REC,
    "runbindable": 1 << 17 | MS_REC,
}  # fmt: skip
RECURSIVE_ATTRIBUTES: Mapping[str, int] = {"rro": 1, "rnosuid": 2, "rnodev": 4, "rnoexec": 8}
ATTRIBUTES = MS_RDONLY | MS_NOSUID | MS_NODEV | MS_NOEXEC
"""These four have the same values as flags of mount(2) and as attributes of mount_setattr(2)."""


class MountOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a mount, by kind. `flags` are those of mount(2), and `data` is for the file system."""

    flags: int
    data: str
    propagation: tuple[int, ...]
    recursive_attributes: int
    bind: bool
    recursive_bind: bool


@cached(bytes_max=32 << 10)
def parse_options(options: tuple[str, ...]) -> MountOptions:
    """Each option is a flag, a propagation, or for the file system. A later flag overrides an earlier one."""
    flags = recursive = 0
    data = []
    propagation = []
    bind = recursive_bind = False
    for option in options:
        if option in FLAGS:
            on, flag = FLAGS[option]
            flags = flags | flag if on else flags & ~flag
        elif option in PROPAGATION:
            propagation.append(PROPAGATION[option])
        elif option in RECURSIVE_ATTRIBUTES:
            recursive |= RECURSIVE_ATTRIBUTES[option]
        elif option in ("bind", "rbind"):
            bind = True
            recursive_bind = recursive_bind or option == "rbind"
        else:
            data.append(option)
    return MountOptions(
        flags=flags,
        data=",".join(data),
        propagation=tuple(propagation),
        recursive_attributes=recursive,
        bind=bind,
        recursive_bind=recursive_bind,
    )


def mount_entry(mount: Mapping[str, Any]) -> MountPlan:
    """Convert an entry of `spec.mounts` for the supervisor (init/rootfs.py)."""
    options = parse_options(tuple(mount.get("options") or ()))
    kind = mount.get("type") or ("bind" if options.bind else "")
    attributes = 0
    recursive = False
    if options.bind or kind == "bind":
        kind = "bind"
        attributes = options.flags & ATTRIBUTES
    elif kind in ("cgroup", "cgroup2"):
        kind = "cgroup"
        attributes = options.flags & MS_RDONLY
    if options.recursive_attributes:
        attributes = attributes | options.recursive_attributes
        recursive = True
    entry: MountPlan = {
        "type": kind,
        "source": mount.get("source") or kind,
        "destination": mount["destination"],
        "flags": options.flags,
        "data": options.data,
        "propagation": list(options.propagation),
        "attributes": attributes,
        "attributes_recursive": recursive,
        "recursive": options.recursive_bind,
        "subpath": mount.get("subpath", ""),
        "lowers": list(mount.get("lowers", ())),
        "upper": mount.get("upper", ""),
        "work": mount.get("work", ""),
        "from_sources": mount.get("from_sources", False),
        "optional": mount.get("optional", False),
        "shifted": mount.get("shifted", False),
    }
    if "follow_links" in mount:
        entry["follow_links"] = mount["follow_links"]
    if "uidMappings" in mount:
        entry["id_map"] = {"uids": id_ranges(mount["uidMappings"]), "gids": id_ranges(mount["gidMappings"])}
    return entry


def id_ranges(mappings: Iterable[Mapping[str, int]]) -> list[tuple[int, int, int]]:
    """Convert `uidMappings` or `gidMappings` to the lines of a uid_map."""
    return [(mapping["containerID"], mapping["hostID"], mapping["size"]) for mapping in mappings]
