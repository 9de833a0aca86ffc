"""Reads what the host supports for containers: cgroup hierarchies, limits, and capabilities.

Reads /proc and /sys once, and returns a frozen value for pure functions.
"""

import os
import platform
from collections.abc import Sequence

import msgspec

from engine.config import rootless
from engine.drivers.linux import mountinfo
from engine.drivers.linux.host import listing
from engine.drivers.linux.supervisor.kernel import UNPRIVILEGED, own_capabilities

_CONTROLLERS = {"cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "hugetlb", "net_cls",
                "net_prio", "perf_event", "rdma", "misc"}  # fmt: skip


class Hierarchy(msgspec.Struct, frozen=True, kw_only=True):
    """One mount of cgroup v1.

    Attributes:
        name: The name of the mount's directory, such as `cpu,cpuacct`.
        options: The options that mount it again, such as `cpu,cpuacct` or `none,name=systemd`.
    """

    name: str
    mountpoint: str
    options: str
    controllers: tuple[str, ...]


class HostFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What the host's kernel offers to containers.

    Attributes:
        version: The cgroup version, 1 or 2.
        unified: The v2 mount, also on a hybrid host of version 1; "" if the engine cannot write to one.
        hierarchies: The mounts of v1 to which the engine can write; empty with v2.
        controllers: The controllers that can limit containers.
        memory_swap: Swap can be limited.
        block_weight: The file for block I/O weights; "" if there is none.
        capabilities: A bit mask of the capabilities that the engine has, and so can give to containers.
    """

    version: int
    unified: str = ""
    hierarchies: tuple[Hierarchy, ...] = ()
    controllers: frozenset[str] = frozenset()
    memory_swap: bool = False
    block_weight: str = ""
    capabilities: int = -1
    kernel: tuple[int, int] = (5, 12)
    machine: str = "x86_64"
    rootless: bool = False
    """Then `unified` is the cgroup that is delegated to the user, if there is one."""
    controls_devices: bool = True
    """The engine may create device nodes and give cgroups rules for them, which no user namespace may."""
    mapped_ids: tuple[int, int] = (1 << 32, 1 << 32)
    """The numbers of users and of groups in the engine's user namespace."""

    @property
    def has_cgroups(self) -> bool:
        return bool(self.unified or self.hierarchies)

    def mountpoint(self, controller: str) -> str:
        """Return the mount point of a v1 controller; "" if the host has none."""
        for hierarchy in self.hierarchies:
            if controller in hierarchy.controllers:
                return hierarchy.mountpoint
        return ""


def discover() -> HostFacts:
    """Read the host. Raises OSError if /proc is not mounted."""
    unified = ""
    hierarchies = list[Hierarchy]()
    for mount in mountinfo.read():
        point = mount.mount_point
        if mount.file_system not in ("cgroup", "cgroup2") or not os.access(point, os.W_OK):
            continue
        if mount.file_system == "cgroup2" and not unified:
            unified = point
        elif mount.file_system == "cgroup" and all(point != h.mountpoint for h in hierarchies):
            hierarchies.append(_hierarchy(point, mount.options))
    if is_rootless := rootless.owner() is not None:
        unified = delegated_cgroup()
        hierarchies = []
    version = 1 if any(h.controllers for h in hierarchies) else 2
    controllers = {c for h in hierarchies for c in h.controllers}
    if version == 2 and unified:
        with open(unified + "/cgroup.controllers") as names:
            controllers = set(names.read().split())
    major, minor = platform.release().split(".")[:2]
    return HostFacts(
        version=version,
        unified=unified,
        hierarchies=tuple(hierarchies) if version == 1 else (),
        controllers=frozenset(controllers),
        memory_swap=_swap(version, hierarchies, unified),
        block_weight=_block_weight(version, hierarchies, unified),
        capabilities=own_capabilities(),
        kernel=(int(major), int("".join(c for c in minor if c.isdigit()) or 0)),
        machine=os.uname().machine,
        rootless=is_rootless,
        controls_devices=not UNPRIVILEGED,
        mapped_ids=mapped_ids(),
    )


def with_current_block_weight(facts: HostFacts) -> HostFacts:
    """Look again for the file of block I/O weights. BFQ's appears when its module is loaded, as for a new disk."""
    return msgspec.structs.replace(facts, block_weight=_block_weight(facts.version, facts.hierarchies, facts.unified))


def user_manager() -> str:
    """Return the cgroup of this user's own systemd; "" if there is none with cgroup v2 and a bus."""
    uid = rootless.user_id()
    path = f"/sys/fs/cgroup/user.slice/user-{uid}.slice/user@{uid}.service"
    return path if os.access(path, os.W_OK) and os.path.exists(f"{rootless.runtime_folder()}/bus") else ""


def delegated_cgroup() -> str:
    """Return `user_manager` if this process is below it, and so may put children there; otherwise ""."""
    path = user_manager()
    with open("/proc/self/cgroup") as file:
        return path if f"0::{path.removeprefix('/sys/fs/cgroup')}/" in file.read() else ""


def mapped_ids() -> tuple[int, int]:
    """Return how many users and groups this process's user namespace has. Their ids are counted from 0."""
    return (_mapped("uid"), _mapped("gid")) if UNPRIVILEGED else (1 << 32, 1 << 32)


def _mapped(kind: str) -> int:
    with open(f"/proc/self/{kind}_map") as table:
        return max(int(first) + int(count) for first, _, count in map(str.split, table))


def _hierarchy(point: str, options: str) -> Hierarchy:
    selected = [option for option in options.split(",") if option in _CONTROLLERS or option.startswith("name=")]
    named = [option for option in selected if option.startswith("name=")]
    controllers = tuple(option for option in selected if option in _CONTROLLERS)
    return Hierarchy(
        name=point.rpartition("/")[2],
        mountpoint=point,
        options=",".join(controllers) if controllers else "none," + ",".join(named),
        controllers=controllers,
    )


def _swap(version: int, hierarchies: list[Hierarchy], unified: str) -> bool:
    if version == 2:
        return "memory.swap.max" in limit_files(unified)
    return any(
        "memory" in h.controllers and os.path.exists(h.mountpoint + "/memory.memsw.limit_in_bytes") for h in hierarchies
    )


def _block_weight(version: int, hierarchies: Sequence[Hierarchy], unified: str) -> str:
    """Return the file for block I/O weights: BFQ's if that scheduler is used, as runc prefers it."""
    if version == 2:
        present = limit_files(unified)
        return next((file for file in ("io.bfq.weight", "io.weight") if file in present), "")
    roots = [h.mountpoint for h in hierarchies if "blkio" in h.controllers]
    files = ("blkio.weight", "blkio.bfq.weight")
    return next((file for root in roots for file in files if os.path.exists(f"{root}/{file}")), "")


def limit_files(unified: str) -> frozenset[str]:
    """v2: return the names of the files that the cgroups below the top have, which are the limits that work.

    The top itself has none. Its children get them from systemd, or from `prepare_parent` when the engine starts.
    """
    try:
        return frozenset().union(*listing.read_each(unified, os.listdir))
    except OSError:
        return frozenset()
