"""Converts `linux.resources` of an OCI spec to cgroup directories and writes, for cgroup v1 and v2. Pure.

Owns the conversion of limits, and the device rules that every container gets. Limits were checked before (rules.py),
and HostFacts tells what the host lacks. Does not access the file system.
"""

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from engine.drivers.linux.host.cgroups import HostFacts
from engine.drivers.linux.runtime.device_program import DeviceRule, compile_rules

if TYPE_CHECKING:
    from engine.drivers.linux.supervisor.protocol.plans import GroupPlan, Tree

ALWAYS_ALLOWED: tuple[DeviceRule, ...] = (
    DeviceRule(allow=True, type="c", access="m"),
    DeviceRule(allow=True, type="b", access="m"),
    *(DeviceRule(allow=True, type="c", major=1, minor=minor) for minor in (3, 5, 7, 8, 9)),
    *(DeviceRule(allow=True, type="c", major=5, minor=minor) for minor in (0, 2)),
    DeviceRule(allow=True, type="c", major=136),
    DeviceRule(allow=True, type="c", major=10, minor=200),
)
"""Devices that runc always allows: creating nodes, the six harmless ones, terminals, and tun, which VPNs in containers
need (runc removed it in 1.2.0 and restored it in 1.2.4)."""

DELEGATED = "/delegated"
"""The cgroup that a container manages itself, below the one with its limits."""
DESCENDANTS_MAX = 2000
"""The most cgroups below a container's, in each hierarchy. A host can have only 65,535 with the memory controller."""

Write = tuple[str, bytes]
_Devices = tuple[tuple[tuple[str, Any], ...], ...]
"""The items of `resources.devices`, as the key of a cache: most containers have the same."""


def group_plan(facts: HostFacts, path: str, resources: Mapping[str, Any], *, exists: bool = False) -> GroupPlan:
    """Return everything that the supervisor does with a container's cgroup.

    Args:
        facts: What the host's kernel offers.
        path: The cgroup's path below every root, such as `/docker/<id>`.
        resources: `linux.resources` of an OCI spec.
        exists: The cgroup need not be created, because it is a scope of systemd.
    """
    trees: list[Tree] = []
    join: list[str] = []
    writes: list[Write] = []
    for hierarchy in facts.hierarchies:
        controller = "cpuset" if "cpuset" in hierarchy.controllers else hierarchy.name
        trees.append({"root": hierarchy.mountpoint, "path": path, "controller": controller})
        join.append(f"{hierarchy.mountpoint}{path}/tasks")
    if facts.unified:
        trees.append({"root": facts.unified, "path": path, "controller": "unified"})
    devices = tuple(tuple(entry.items()) for entry in resources.get("devices") or ())
    for file, data in limit_writes(facts, path, resources):
        writes.append((file, data))
    if facts.controls_devices and facts.mountpoint("devices"):
        base = facts.mountpoint("devices") + path
        writes += [(base + file, data) for file, data in _device_writes(devices)]
    if facts.version == 1:
        oom = facts.mountpoint("memory") + path + "/memory.oom_control"
    else:
        oom = facts.unified + path + "/memory.events"
    return {
        "exists": exists,
        "trees": trees,
        "join": join,
        "writes": writes,
        "into": facts.unified + path if facts.unified else "",
        "oom": oom if facts.has_cgroups else "",
        "device_program": _device_program(devices) if facts.version == 2 and facts.controls_devices else b"",
    }


def delegated(group: GroupPlan, owner: tuple[int, int]) -> GroupPlan:
    """Return the plan for a container that runs in cgroups of `owner` (uid and gid), below those with its limits."""
    trees: list[Tree] = [
        {**tree, "path": tree["path"] + DELEGATED} for tree in group["trees"] if can_delegate(tree["controller"])
    ]
    directories = {tree["root"]: tree["root"] + tree["path"] for tree in (*group["trees"], *trees)}
    limits = [(group["into"] + "/cgroup.max.descendants", b"%d" % DESCENDANTS_MAX)] if group["into"] else []
    return {
        **group,
        "join": [directories[tree["root"]] + "/tasks" for tree in group["trees"] if tree["controller"] != "unified"],
        "writes": group["writes"] + limits,
        "into": group["into"] and group["into"] + DELEGATED,
        "delegation": {"trees": trees, "owner": owner},
    }


def uncapped_directories(facts: HostFacts, path: str) -> list[str]:
    """Return where a container's delegated cgroups of v1 would be. The kernel does not limit their number."""
    return [hierarchy.mountpoint + path + DELEGATED for hierarchy in facts.hierarchies]


def can_delegate(hierarchy: str) -> bool:
    """Whether the limits of a hierarchy also hold for the cgroups below. Those of v1's blkio do not."""
    return "blkio" not in hierarchy.split(",")


@lru_cache(maxsize=8)
def _device_writes(devices: _Devices) -> tuple[Write, ...]:
    rules = device_rules([dict(entry) for entry in devices])
    return tuple(("/devices.allow" if rule.allow else "/devices.deny", rule.text.encode()) for rule in rules)


@lru_cache(maxsize=8)
def _device_program(devices: _Devices) -> bytes:
    return compile_rules(device_rules([dict(entry) for entry in devices]))


def device_rules(devices: Sequence[Mapping[str, Any]]) -> tuple[DeviceRule, ...]:
    rules = tuple(
        DeviceRule(
            allow=bool(entry.get("allow")),
            type=entry.get("type") or "a",
            major=_number(entry.get("major")),
            minor=_number(entry.get("minor")),
            access=entry.get("access") or "rwm",
        )
        for entry in devices
    )
    if any(rule.allow and rule.type == "a" for rule in rules):
        return rules
    return rules + ALWAYS_ALLOWED


def _number(value: int | None) -> int:
    return -1 if value is None else value


def limit_writes(facts: HostFacts, path: str, resources: Mapping[str, Any]) -> list[Write]:
    """Return the writes that set the limits in `resources`. Other limits are unchanged (for `update`)."""
    if facts.version == 1:
        return _v1(facts, path, resources)
    return _v2(facts.unified + path, facts, resources)


def _section(resources: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    return resources.get(name) or {}


def _v1(facts: HostFacts, path: str, resources: Mapping[str, Any]) -> list[Write]:
    writes: list[Write] = []

    def put(controller: str, file: str, value: object) -> None:
        root = facts.mountpoint(controller)
        if value is not None and root:
            writes.append((f"{root}{path}/{file}", str(value).encode()))

    memory = _section(resources, "memory")
    cpu = _section(resources, "cpu")
    put("memory", "memory.limit_in_bytes", memory.get("limit"))
    if facts.memory_swap:
        put("memory", "memory.memsw.limit_in_bytes", memory.get("swap"))
    put("memory", "memory.soft_limit_in_bytes", memory.get("reservation"))
    put("memory", "memory.swappiness", memory.get("swappiness"))
    if memory.get("disableOOMKiller"):
        put("memory", "memory.oom_control", 1)
    put("cpu", "cpu.shares", cpu.get("shares"))
    put("cpu", "cpu.cfs_period_us", cpu.get("period"))
    put("cpu", "cpu.cfs_quota_us", cpu.get("quota"))
    put("cpu", "cpu.rt_period_us", cpu.get("realtimePeriod"))
    put("cpu", "cpu.rt_runtime_us", cpu.get("realtimeRuntime"))
    put("cpuset", "cpuset.cpus", cpu.get("cpus") or None)
    put("cpuset", "cpuset.mems", cpu.get("mems") or None)
    put("pids", "pids.max", _pids(resources))
    for file, value in _v1_block(facts.block_weight, _section(resources, "blockIO")):
        put("blkio", file, value)
    for entry in resources.get("hugepageLimits") or ():
        put("hugetlb", f"hugetlb.{entry['pageSize']}.limit_in_bytes", entry["limit"])
    return writes


def _pids(resources: Mapping[str, Any]) -> str | None:
    limit = _section(resources, "pids").get("limit")
    if limit is None:
        return None
    return str(limit) if limit > 0 else "max"


_THROTTLES = (
    ("throttleReadBpsDevice", "blkio.throttle.read_bps_device", "rbps"),
    ("throttleWriteBpsDevice", "blkio.throttle.write_bps_device", "wbps"),
    ("throttleReadIOPSDevice", "blkio.throttle.read_iops_device", "riops"),
    ("throttleWriteIOPSDevice", "blkio.throttle.write_iops_device", "wiops"),
)


def _v1_block(weight_file: str, block: Mapping[str, Any]) -> list[tuple[str, str]]:
    writes = []
    if block.get("weight"):
        writes.append((weight_file or "blkio.weight", str(block["weight"])))
    for entry in block.get("weightDevice") or ():
        writes.append(
            (f"{weight_file or 'blkio.weight'}_device", f"{entry['major']}:{entry['minor']} {entry['weight']}")
        )
    for key, file, _ in _THROTTLES:
        for entry in block.get(key) or ():
            writes.append((file, f"{entry['major']}:{entry['minor']} {entry['rate']}"))
    return writes


def cpu_weight(shares: int) -> int:
    """Convert v1's shares (2..262144, default 1024) to v2's weight (1..10000, default 100).

    Minimum, maximum and default correspond. Source: opencontainers/cgroups ConvertCPUSharesToCgroupV2Value.
    """
    if shares <= 2:
        return 1
    if shares >= 262144:
        return 10000
    log = math.log2(shares)
    return math.ceil(10 ** ((log * log + 125 * log) / 612 - 7 / 34))


def io_weight(weight: int) -> int:
    """Convert 10..1000 to io.weight's 1..10000."""
    return 1 + (weight - 10) * 9999 // 990


def _v2(base: str, facts: HostFacts, resources: Mapping[str, Any]) -> list[Write]:
    writes: list[Write] = []

    def put(file: str, value: object) -> None:
        if value is not None:
            writes.append((f"{base}/{file}", str(value).encode()))

    memory = _section(resources, "memory")
    cpu = _section(resources, "cpu")
    if facts.memory_swap:
        put("memory.swap.max", swap_alone(memory))
    put("memory.max", _or_max(memory.get("limit")))
    put("memory.low", memory_low(memory))
    if cpu.get("shares"):
        put("cpu.weight", cpu_weight(cpu["shares"]))
    if cpu.get("quota") is not None or cpu.get("period") is not None:
        quota = cpu.get("quota")
        put("cpu.max", f"{quota if quota and quota > 0 else 'max'} {cpu.get('period') or 100000}")
    put("cpuset.cpus", cpu.get("cpus") or None)
    put("cpuset.mems", cpu.get("mems") or None)
    put("pids.max", _pids(resources))
    block = _section(resources, "blockIO")
    weight_file = facts.block_weight or "io.weight"
    scale = io_weight if weight_file == "io.weight" else int
    if block.get("weight"):
        put(weight_file, scale(block["weight"]))
    for entry in block.get("weightDevice") or ():
        put(
            weight_file, f"{entry['major']}:{entry['minor']} {scale(entry['weight']) if entry['weight'] else 'default'}"
        )
    for key, _, limit_name in _THROTTLES:
        for entry in block.get(key) or ():
            put("io.max", f"{entry['major']}:{entry['minor']} {limit_name}={entry['rate'] or 'max'}")
    for entry in resources.get("hugepageLimits") or ():
        put(f"hugetlb.{entry['pageSize']}.max", entry["limit"])
    return writes


def _or_max(value: int | None) -> int | str | None:
    return "max" if value is not None and value < 0 else value


def memory_low(memory: Mapping[str, Any]) -> int | None:
    """Return the reservation. Docker's -1 for none is 0 in v2."""
    reservation: int | None = memory.get("reservation")
    return None if reservation is None else max(reservation, 0)


def swap_alone(memory: Mapping[str, Any]) -> int | str | None:
    """Return the swap limit. Docker's value includes memory, v2's does not."""
    swap = memory.get("swap")
    limit = memory.get("limit")
    if swap is None:
        return None
    if swap < 0:
        return "max"
    return max(swap - limit, 0) if limit and limit > 0 else None
