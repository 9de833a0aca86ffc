"""Validates a container's resource limits, such as `--memory` and `--cpus`, with moby's messages.

An invalid limit is refused. A limit that the kernel does not support is dropped with a warning, except that `--cpus`
and the real-time limits are then refused. The module does no I/O: the caller says what the host supports
(`ResourceFacts.limits`). Source: moby daemon/daemon_unix.go verifyPlatformContainerResources,
runconfig/hostconfig_unix.go validateResources, pkg/sysinfo parseUintList.
"""

from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.container.config import Resources
from engine.aggregates.values.container.cpusets import numbers, ranges
from engine.lib.errors import Reason, Rejected

MEMORY_MIN = 6 << 20

ALL_LIMITS = frozenset(
    "memory swap reservation swappiness oom-kill-disable pids shares cfs realtime cpuset blkio-weight "
    "blkio-weight-device blkio-read-bps blkio-write-bps blkio-read-iops blkio-write-iops".split()
)
"""The names of all limits that a host may support."""

ULIMITS = frozenset(
    "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack".split()
)
"""Known ulimits. dockerd refuses other names only at the start, through its runtime. Source: go-units ulimit.go."""

_PER_DEVICE = (
    ("blkio-weight-device", "blkio_weight_device", "Block I/O weight_device", "Weight-device discarded."),
    ("blkio-read-bps", "blkio_device_read_bps", "BPS Block I/O read limit", "Block I/O BPS read limit discarded."),
    ("blkio-write-bps", "blkio_device_write_bps", "BPS Block I/O write limit", "Block I/O BPS write limit discarded."),
    ("blkio-read-iops", "blkio_device_read_iops", "IOPS Block read limit", "Block I/O IOPS read limit discarded."),
    ("blkio-write-iops", "blkio_device_write_iops", "IOPS Block write limit", "Block I/O IOPS write limit discarded."),
)

PER_DEVICE = tuple(row[1] for row in _PER_DEVICE)

UPDATABLE = (
    *PER_DEVICE,
    "blkio_weight",
    "cpu_shares",
    "nano_cpus",
    "cpu_period",
    "cpu_quota",
    "cpu_realtime_period",
    "cpu_realtime_runtime",
    "cpuset_cpus",
    "cpuset_mems",
    "memory",
    "memory_swap",
    "memory_reservation",
    "pids_limit",
)
"""Limits that can be changed on an existing container. Source: moby daemon/container/container_unix.go UpdateContainer.
"""


class ResourceFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The resources that the host can give to containers.

    Attributes:
        cpus: The CPUs that containers may use.
        mems: The memory nodes that they may use.
        limits: The names of the limits that the host supports.
    """

    cpus: frozenset[int]
    mems: frozenset[int] = frozenset({0})
    limits: frozenset[str] = ALL_LIMITS


class Admission[R: Resources]:
    """The working state while a container's resource limits are being checked.

    It removes limits that the host does not support from `resources`, and collects a warning for each.
    """

    def __init__(self, resources: R, facts: ResourceFacts, *, update: bool) -> None:
        self.resources = resources
        self.facts = facts
        self.update = update
        self.warnings: list[str] = []

    def lacks(self, limit: str) -> bool:
        return limit not in self.facts.limits

    def drop(self, warning: str, **values: object) -> None:
        self.warnings.append(warning)
        self.resources = replace(self.resources, **values)


def admitted[R: Resources](resources: R, facts: ResourceFacts, *, update: bool = False) -> tuple[R, tuple[str, ...]]:
    """Check limits against each other and against the host.

    Args:
        resources: The requested limits.
        facts: What the host supports.
        update: Whether `resources` has only the limits that an update changes.

    Returns:
        The supported limits, and warnings about the others.

    Raises:
        Rejected: INVALID for limits that are invalid or contradict each other.
    """
    admission = Admission(resources, facts, update=update)
    _memory(admission)
    _oom_and_pids(admission)
    _cpu(admission)
    _cpusets(admission)
    _block_io(admission)
    for limit in admission.resources.ulimits or ():
        if limit.name.lower() not in ULIMITS:
            _invalid(f"invalid ulimit type: {limit.name}")
        if limit.soft > limit.hard >= 0:
            _invalid(f"ulimit soft limit must be less than or equal to hard limit: {limit.soft} > {limit.hard}")
    return admission.resources, tuple(admission.warnings)


def with_device_changes(merged: Resources, before: Resources, update: Resources) -> Resources:
    """Return the resource limits to write to the cgroup for a `docker update`.

    The result is `merged`, but with only those per-device lists (such as `--device-read-bps`) that `update` sets. The
    kernel keeps a device's limit until it is overwritten. So a device that is listed in `before` and no longer in
    `update` gets the value 0, which means no limit.
    """
    lists: dict[str, object] = dict.fromkeys(PER_DEVICE)
    for name in PER_DEVICE:
        if (devices := getattr(update, name)) is not None:
            paths = {entry.path for entry in devices}
            removed = [type(entry)(path=entry.path) for entry in getattr(before, name) or () if entry.path not in paths]
            lists[name] = (*removed, *devices)
    return replace(merged, **lists)


def check_memory_limits(limits: Resources) -> None:
    """Check before a start that the memory, swap and reservation limits are consistent with each other.

    The check of an update sees only the limits that the update changes, so `docker update --memory-swap` can leave them
    inconsistent. Source: moby daemon/start.go ContainerStart.

    Raises:
        Rejected: INVALID if they contradict each other.
    """
    _check_swap(limits)
    _check_reservation(limits)


def update_conflict(current: Resources, update: Resources) -> str:
    """Return why the limits of a `docker update` conflict with the container's current limits, or "".

    Source: moby UpdateContainer.
    """
    for contradicts, message in (
        (
            update.nano_cpus > 0 and current.cpu_period > 0,
            "Nano CPUs cannot be updated as CPU Period has already been set",
        ),
        (
            update.nano_cpus > 0 and current.cpu_quota > 0,
            "Nano CPUs cannot be updated as CPU Quota has already been set",
        ),
        (
            update.cpu_period > 0 and current.nano_cpus > 0,
            "CPU Period cannot be updated as NanoCPUs has already been set",
        ),
        (
            update.cpu_quota > 0 and current.nano_cpus > 0,
            "CPU Quota cannot be updated as NanoCPUs has already been set",
        ),
    ):
        if contradicts:
            return f"Conflicting options: {message}"
    if update.memory > current.memory_swap and update.memory and not update.memory_swap:
        return (
            "Memory limit should be smaller than already set memoryswap limit, update the memoryswap at the same time"
        )
    return ""


def _invalid(message: str) -> NoReturn:
    raise Rejected(Reason.INVALID, message)


def _memory(admission: Admission[Any]) -> None:
    host = admission.resources
    if host.memory_swappiness == -1:  # clients send -1 for "not set" (moby fixMemorySwappiness)
        admission.resources = replace(host, memory_swappiness=None)
    if host.memory and host.memory < MEMORY_MIN:
        _invalid("Minimum memory limit allowed is 6MB")
    if host.memory and admission.lacks("memory"):
        admission.drop(
            "Your kernel does not support memory limit capabilities or the cgroup is not mounted. "
            "Limitation discarded.",
            memory=0,
            memory_swap=-1,
        )
    if admission.resources.memory and admission.resources.memory_swap != -1 and admission.lacks("swap"):
        admission.drop(
            "Your kernel does not support swap limit capabilities or the cgroup is not mounted. "
            "Memory limited without swap.",
            memory_swap=-1,
        )
    host = admission.resources
    if host.memory or not admission.update:
        _check_swap(host)
    if host.memory_swappiness is not None and admission.lacks("swappiness"):
        admission.drop(
            "Your kernel does not support memory swappiness capabilities or the cgroup is not mounted. "
            "Memory swappiness discarded.",
            memory_swappiness=None,
        )
    swappiness = admission.resources.memory_swappiness
    if swappiness is not None and not 0 <= swappiness <= 100:
        _invalid(f"Invalid value: {swappiness}, valid memory swappiness range is 0-100")
    if host.memory_reservation > 0 and admission.lacks("reservation"):
        admission.drop(
            "Your kernel does not support memory soft limit capabilities or the cgroup is not mounted. "
            "Limitation discarded.",
            memory_reservation=0,
        )
    _check_reservation(admission.resources)


def _check_swap(limits: Resources) -> None:
    if 0 < limits.memory_swap < limits.memory:
        _invalid("Minimum memoryswap limit should be larger than memory limit, see usage")
    if limits.memory == 0 and limits.memory_swap > 0:
        _invalid("You should always set the Memory limit when using Memoryswap limit, see usage")


def _check_reservation(limits: Resources) -> None:
    if 0 < limits.memory_reservation < MEMORY_MIN:
        _invalid("Minimum memory reservation allowed is 6MB")
    if 0 < limits.memory < limits.memory_reservation:
        _invalid("Minimum memory limit can not be less than memory reservation limit, see usage")


def _oom_and_pids(admission: Admission[Any]) -> None:
    host = admission.resources
    if host.oom_kill_disable is not None and admission.lacks("oom-kill-disable"):
        if host.oom_kill_disable:
            admission.warnings.append("Your kernel does not support OomKillDisable. OomKillDisable discarded.")
        admission.resources = replace(host, oom_kill_disable=None)
    if admission.resources.oom_kill_disable and not host.memory:
        admission.warnings.append(
            "OOM killer is disabled for the container, but no memory limit is set, "
            "this can result in the system running out of resources."
        )
    if host.pids_limit is not None and admission.lacks("pids"):
        if host.pids_limit > 0:
            admission.warnings.append(
                "Your kernel does not support PIDs limit capabilities or the cgroup is not mounted. "
                "PIDs limit discarded."
            )
        admission.resources = replace(admission.resources, pids_limit=None)


def _cpu(admission: Admission[Any]) -> None:
    host = admission.resources
    if host.nano_cpus > 0 and host.cpu_period > 0:
        _invalid("Conflicting options: Nano CPUs and CPU Period cannot both be set")
    if host.nano_cpus > 0 and host.cpu_quota > 0:
        _invalid("Conflicting options: Nano CPUs and CPU Quota cannot both be set")
    if host.nano_cpus > 0 and admission.lacks("cfs"):
        _invalid(
            "NanoCPUs can not be set, as your kernel does not support CPU CFS scheduler or the cgroup is not mounted"
        )
    count = len(admission.facts.cpus)
    if host.nano_cpus and not 10_000_000 <= host.nano_cpus <= count * 1_000_000_000:
        _invalid(f"range of CPUs is from 0.01 to {count}.00, as there are only {count} CPUs available")
    if host.cpu_shares < 0:
        _invalid(f"invalid CPU shares ({host.cpu_shares}): value must be a positive integer")
    if host.cpu_shares and admission.lacks("shares"):
        admission.drop(
            "Your kernel does not support CPU shares or the cgroup is not mounted. Shares discarded.", cpu_shares=0
        )
    if (host.cpu_period or host.cpu_quota) and admission.lacks("cfs"):
        admission.drop(
            "Your kernel does not support CPU CFS scheduler. CPU period/quota discarded.", cpu_period=0, cpu_quota=0
        )
    host = admission.resources
    if host.cpu_period and not 1000 <= host.cpu_period <= 1_000_000:
        _invalid("CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)")
    if 0 < host.cpu_quota < 1000:
        _invalid("CPU cfs quota can not be less than 1ms (i.e. 1000)")
    if (host.cpu_realtime_period or host.cpu_realtime_runtime) and admission.lacks("realtime"):
        _invalid("kernel does not support CPU real-time scheduler")
    if 0 < host.cpu_realtime_period < host.cpu_realtime_runtime:
        _invalid("cpu real-time runtime cannot be higher than cpu real-time period")


def _cpusets(admission: Admission[Any]) -> None:
    host = admission.resources
    facts = admission.facts
    if (host.cpuset_cpus or host.cpuset_mems) and admission.lacks("cpuset"):
        admission.drop(
            "Your kernel does not support cpuset or the cgroup is not mounted. Cpuset discarded.",
            cpuset_cpus="",
            cpuset_mems="",
        )
    host = admission.resources
    for requested, available, name, option in (
        (host.cpuset_cpus, facts.cpus, "CPUs", "cpus"),
        (host.cpuset_mems, facts.mems, "memory nodes", "mems"),
    ):
        try:
            missing = numbers(requested) - available
        except ValueError as error:
            _invalid(f"Invalid value {requested} for cpuset {option}: {error}")
        if missing:
            _invalid(f"Requested {name} are not available - requested {requested}, available: {ranges(available)}")


def _block_io(admission: Admission[Any]) -> None:
    host = admission.resources
    if host.blkio_weight and admission.lacks("blkio-weight"):
        admission.drop(
            "Your kernel does not support Block I/O weight or the cgroup is not mounted. Weight discarded.",
            blkio_weight=0,
        )
    weights = [admission.resources.blkio_weight, *(device.weight for device in host.blkio_weight_device or ())]
    if any(weight and not 10 <= weight <= 1000 for weight in weights):
        _invalid("Range of blkio weight is from 10 to 1000")
    for limit, field, feature, outcome in _PER_DEVICE:
        if getattr(host, field) and admission.lacks(limit):
            warning = f"Your kernel does not support {feature} or the cgroup is not mounted. {outcome}"
            admission.drop(warning, **{field: ()})
