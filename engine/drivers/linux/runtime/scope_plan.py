"""Converts `linux.resources` of an OCI spec to a systemd scope: its name, its path and its properties. Pure.

The cgroup files are written as with the cgroupfs driver (cgroup_plan.py). systemd owns the cgroup and can write the
files again at any time (`systemctl daemon-reload`), so it gets the same values as properties.

Source: opencontainers/cgroups systemd/v2.go, systemd/devices.go; systemd.resource-control(5).
"""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from engine.aggregates.values.container.cpusets import numbers
from engine.drivers.linux.runtime.cgroup_plan import cpu_weight, io_weight, memory_low, swap_alone
from engine.drivers.linux.runtime.device_program import DeviceRule

Property = tuple[str, tuple[str, Any]]
"""A name, and a variant as (signature, value)."""

INFINITY = (1 << 64) - 1
PERIOD_US = 100_000
PERCENT_US = 10_000
_IO_MAX = {
    "throttleReadBpsDevice": "IOReadBandwidthMax",
    "throttleWriteBpsDevice": "IOWriteBandwidthMax",
    "throttleReadIOPSDevice": "IOReadIOPSMax",
    "throttleWriteIOPSDevice": "IOWriteIOPSMax",
}


class Scope(msgspec.Struct, frozen=True, kw_only=True):
    """A transient unit, and the slice that contains it."""

    name: str
    slice: str

    @property
    def path(self) -> str:
        """The path below the root of the v2 hierarchy."""
        return f"{slice_path(self.slice)}/{self.name}"

    @classmethod
    def at(cls, path: str) -> Scope | None:
        """Return the scope with this cgroup path; None if the path is not a unit's."""
        slice_, _, name = path.rpartition("/")
        slice_ = slice_.rpartition("/")[2]
        return cls(name=name, slice=slice_) if name.endswith(".scope") and slice_.endswith(".slice") else None


def scope_of(text: str) -> Scope | None:
    """Parse `cgroupsPath` in runc's form `slice:prefix:name`. Returns None for a plain path. Raises ValueError."""
    if ":" not in text:
        return None
    slice_, prefix, name = text.split(":")
    return Scope(name=f"{prefix}-{name}.scope", slice=slice_ or "system.slice")


def slice_path(name: str) -> str:
    """Return the path of a slice: `a-b.slice` is in `a.slice`, so `/a.slice/a-b.slice`. Source: systemd.slice(5).

    Raises:
        ValueError: The name is invalid.
    """
    stem = name.removesuffix(".slice")
    if name == "-.slice":
        return ""
    if stem == name or not all(stem.split("-")) or "/" in stem:
        raise ValueError(f"invalid slice name: {name}")
    parts = stem.split("-")
    return "".join(f"/{'-'.join(parts[: length + 1])}.slice" for length in range(len(parts)))


def rounded(resources: Mapping[str, Any]) -> Mapping[str, Any]:
    """Round CPU quotas up to whole percents, as systemd stores them, so that cgroup and unit have the same value."""
    cpu = resources.get("cpu") or {}
    quota = cpu.get("quota") or 0
    period = cpu.get("period") or PERIOD_US
    if quota <= 0:
        return resources
    per_second = quota * 1_000_000 // period
    rounded_up = -(-per_second // PERCENT_US) * PERCENT_US
    return (
        {**resources, "cpu": {**cpu, "quota": rounded_up * period // 1_000_000}}
        if rounded_up != per_second
        else resources
    )


def allows_holder(resources: Mapping[str, Any]) -> bool:
    """Whether a scope with these limits may have a holder, which would count against a limit on processes."""
    return ((resources.get("pids") or {}).get("limit") or 0) <= 0


def properties(resources: Mapping[str, Any], block_weight: str) -> list[Property]:
    """Return the limits as properties. `resources` must be `rounded`."""
    result: list[Property] = []

    def put(name: str, value: int | None) -> None:
        if value is not None:
            result.append((name, ("t", INFINITY if value < 0 else value)))

    memory = resources.get("memory") or {}
    cpu = resources.get("cpu") or {}
    put("MemoryMax", memory.get("limit"))
    put("MemoryLow", memory_low(memory))
    swap = swap_alone(memory)
    put("MemorySwapMax", -1 if swap == "max" else swap if isinstance(swap, int) else None)
    put("CPUWeight", cpu_weight(cpu["shares"]) if cpu.get("shares") else None)
    if cpu.get("quota") is not None or cpu.get("period") is not None:
        period = cpu.get("period") or PERIOD_US
        quota = cpu.get("quota") or 0
        put("CPUQuotaPeriodUSec", period)
        put("CPUQuotaPerSecUSec", quota * 1_000_000 // period if quota > 0 else -1)
    for name, key in (("AllowedCPUs", "cpus"), ("AllowedMemoryNodes", "mems")):
        if cpu.get(key):
            result.append((name, ("ay", bits(numbers(cpu[key])))))
    pids = (resources.get("pids") or {}).get("limit")
    put("TasksMax", pids if pids is None or pids > 0 else -1)
    return result + _block_io(resources.get("blockIO") or {}, block_weight)


def _block_io(block: Mapping[str, Any], block_weight: str) -> list[Property]:
    result: list[Property] = []
    scale = _weight_for_bfq if block_weight == "io.bfq.weight" else io_weight
    if block.get("weight"):
        result.append(("IOWeight", ("t", scale(block["weight"]))))
    weights = [
        (_block_node(entry), scale(entry["weight"]) if entry["weight"] else 100)
        for entry in block.get("weightDevice") or ()
    ]
    if weights:
        result.append(("IODeviceWeight", ("a(st)", weights)))
    for key, name in _IO_MAX.items():
        rates = [(_block_node(entry), entry["rate"] or 2**64 - 1) for entry in block.get(key) or ()]
        if rates:
            result.append((name, ("a(st)", rates)))
    return result


def _weight_for_bfq(weight: int) -> int:
    """Return the IOWeight for which systemd writes this number to io.bfq.weight. It scales 100..10000 to 100..1000.

    Source: systemd src/basic/cgroup-util.h, BFQ_WEIGHT.
    """
    return weight if weight <= 100 else 100 + (weight - 100) * 11


def _block_node(entry: Mapping[str, Any]) -> str:
    return f"/dev/block/{entry['major']}:{entry['minor']}"


def bits(positions: Iterable[int]) -> bytes:
    """Return a bitmap; the lowest number is the lowest bit of the first byte."""
    value = sum(1 << number for number in positions)
    return value.to_bytes(max(1, (value.bit_length() + 7) // 8), "little")


def device_properties(rules: Iterable[DeviceRule], names: Mapping[tuple[str, int], str]) -> list[Property]:
    """Convert device rules for systemd, which only knows allowed devices and no exceptions.

    If that is not enough, nothing is returned, and only the cgroup's own program applies. `names` is the result of
    `device_names`.
    """
    allowed: list[tuple[str, str]] = []
    for rule in rules:
        if rule.type == "a":
            if rule.allow:
                return []
            continue
        if not rule.allow:
            return []
        kind = "char" if rule.type == "c" else "block"
        if rule.major >= 0 and rule.minor >= 0:
            allowed.append((f"/dev/{kind}/{rule.major}:{rule.minor}", rule.access))
        elif rule.minor >= 0:
            return []  # one minor number of all majors
        elif rule.major < 0:
            allowed.append((f"{kind}-*", rule.access))
        elif (rule.type, rule.major) in names:
            allowed.append((f"{kind}-{names[rule.type, rule.major]}", rule.access))
        else:
            return []
    return [("DevicePolicy", ("s", "strict")), ("DeviceAllow", ("a(ss)", list(dict.fromkeys(allowed))))]


def device_names(text: str) -> dict[tuple[str, int], str]:
    """Return the names of major numbers by type and number, from /proc/devices."""
    names: dict[tuple[str, int], str] = {}
    kind = "c"
    for line in text.splitlines():
        if line.startswith("Block"):
            kind = "b"
        number, _, name = line.strip().partition(" ")
        if number.isdecimal():
            names.setdefault((kind, int(number)), name)
    return names
