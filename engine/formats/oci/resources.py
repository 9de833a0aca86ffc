"""`linux.resources`: converts Docker's limits to those of the OCI specification."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.values.container.config import Resources
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

CPU_PERIOD_US = 100_000
DIGITS_MAX = 18
"""Numbers with at most this many digits fit into 64 bits."""
_RULE = regexp.compile(r"([acb]) ([0-9]+|\*):([0-9]+|\*) ([rwm]{1,3})")


class DeviceNode(msgspec.Struct, frozen=True, kw_only=True):
    """A device of the host in a container.

    Attributes:
        path: The device's path in the container.
        kind: `c`, `b`, or `p` for a FIFO.
        access: Characters of `rwm`.
    """

    path: str
    kind: str
    major: int
    minor: int
    mode: int
    uid: int = 0
    gid: int = 0
    access: str = "rwm"
    source: str = ""
    """The device's path on the host."""


DEFAULT_DEVICE_RULES: tuple[tuple[str, int | None, int | None, str], ...] = (
    ("c", None, None, "m"),
    ("b", None, None, "m"),
    ("c", 1, 3, "rwm"),
    ("c", 1, 5, "rwm"),
    ("c", 1, 7, "rwm"),
    ("c", 1, 8, "rwm"),
    ("c", 1, 9, "rwm"),
    ("c", 5, 0, "rwm"),
    ("c", 5, 1, "rwm"),
    ("c", 5, 2, "rwm"),
    ("c", 136, None, "rwm"),
)
"""The devices that every container may use. Source: moby daemon/pkg/oci/defaults.go, runc AllowedDevices."""


DeviceNumbers = Mapping[str, tuple[int, int]]
"""(major, minor) by path on the host."""

_THROTTLES = {
    "throttleReadBpsDevice": "blkio_device_read_bps",
    "throttleWriteBpsDevice": "blkio_device_write_bps",
    "throttleReadIOPSDevice": "blkio_device_read_iops",
    "throttleWriteIOPSDevice": "blkio_device_write_iops",
}


def limited_devices(host: Resources) -> tuple[str, ...]:
    """Return the paths of devices that have limits; `limits` needs their numbers."""
    paths = [entry.path for entry in host.blkio_weight_device or ()]
    paths += [entry.path for field in _THROTTLES.values() for entry in getattr(host, field) or ()]
    return tuple(dict.fromkeys(paths))


def limits(host: Resources, numbers: DeviceNumbers | None = None) -> dict[str, object]:
    """Return all limits that are set, except device rules. `update` can change them too.

    `numbers` has those of the devices in `limited_devices`.
    """
    result: dict[str, object] = {}
    memory: dict[str, object] = {}
    if host.memory:
        memory["limit"] = host.memory
    if host.memory_swap:
        memory["swap"] = host.memory_swap
    if host.memory_reservation:
        memory["reservation"] = host.memory_reservation
    if host.memory_swappiness is not None and host.memory_swappiness >= 0:
        memory["swappiness"] = host.memory_swappiness
    if host.oom_kill_disable:
        memory["disableOOMKiller"] = True
    if memory:
        result["memory"] = memory
    cpu = _cpu(host)
    if cpu:
        result["cpu"] = cpu
    if host.pids_limit is not None:
        result["pids"] = {"limit": host.pids_limit if host.pids_limit > 0 else -1}  # 0 means unlimited too
    block = _block_io(host, numbers or {})
    if block:
        result["blockIO"] = block
    return result


def _cpu(host: Resources) -> dict[str, object]:
    cpu: dict[str, object] = {}
    if host.cpu_shares:
        cpu["shares"] = host.cpu_shares
    if host.nano_cpus:
        cpu["period"] = CPU_PERIOD_US
        cpu["quota"] = host.nano_cpus * CPU_PERIOD_US // 1_000_000_000
    if host.cpu_period:
        cpu["period"] = host.cpu_period
    if host.cpu_quota:
        cpu["quota"] = host.cpu_quota
    if host.cpu_realtime_period:
        cpu["realtimePeriod"] = host.cpu_realtime_period
    if host.cpu_realtime_runtime:
        cpu["realtimeRuntime"] = host.cpu_realtime_runtime
    if host.cpuset_cpus:
        cpu["cpus"] = host.cpuset_cpus
    if host.cpuset_mems:
        cpu["mems"] = host.cpuset_mems
    return cpu


def _block_io(host: Resources, numbers: DeviceNumbers) -> dict[str, object]:
    block: dict[str, object] = {"weight": host.blkio_weight} if host.blkio_weight else {}

    def entries(devices: Iterable[Any], attribute: str) -> list[dict[str, object]]:
        return [
            {"major": numbers[entry.path][0], "minor": numbers[entry.path][1], attribute: getattr(entry, attribute)}
            for entry in devices
        ]

    if host.blkio_weight_device:
        block["weightDevice"] = entries(host.blkio_weight_device, "weight")
    for key, field in _THROTTLES.items():
        devices = getattr(host, field)
        if devices:
            block[key] = entries(devices, "rate")
    return block


def device_rules(rules: Sequence[str], nodes: Sequence[DeviceNode], *, privileged: bool) -> list[dict[str, object]]:
    """Return the rules of the device cgroup.

    Privileged containers may use all devices; others only the defaults, `nodes` and those that the user's rules allow.
    """
    if privileged:
        return [{"allow": True, "access": "rwm"}]
    result: list[dict[str, object]] = [{"allow": False, "access": "rwm"}]
    result += [_device_rule(*rule) for rule in DEFAULT_DEVICE_RULES]
    result += [_device_rule(node.kind, node.major, node.minor, node.access) for node in nodes if node.kind != "p"]
    for text in rules:
        match = _RULE.fullmatch(text)
        if match is None:
            raise Rejected(Reason.INVALID, f"invalid device cgroup rule format: '{text}'")
        kind, major, minor, access = match.groups()
        for name, number in (("major", major), ("minor", minor)):
            if len(number) > DIGITS_MAX:
                raise Rejected(Reason.INVALID, f"invalid {name} value in device cgroup rule format: '{text}'")
        result.append(
            _device_rule(kind, None if major == "*" else int(major), None if minor == "*" else int(minor), access)
        )
    return result


def _device_rule(kind: str, major: int | None, minor: int | None, access: str) -> dict[str, object]:
    rule: dict[str, object] = {"allow": True, "type": kind, "access": access}
    if major is not None:
        rule["major"] = major
    if minor is not None:
        rule["minor"] = minor
    return rule
