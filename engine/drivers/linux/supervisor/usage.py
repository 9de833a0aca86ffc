"""Reads what a container has used, from its cgroup (v1 or v2) and its network namespace.

The supervisor does this when it reaps the container, because no engine may be running. The results have the keys of
`Usage` (aggregates/values/container/usage.py), and lack those that the host cannot give. No error of a file is raised:
an exit must be reported in any case.
"""

import os

from . import cgroups, kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .protocol.plans import GroupPlan

FILE_BYTES_MAX = 1 << 16
"""Enough for 500 interfaces. A container with NET_ADMIN can create any number."""


def of_cgroup(group: GroupPlan) -> dict[str, int]:
    """Return the memory, CPU time and disk traffic of a cgroup and those below it."""
    directories = {
        controller: tree["root"] + tree["path"] for tree in group["trees"] for controller in _controllers(tree["root"])
    }
    is_v2 = [tree["controller"] for tree in group["trees"]] == ["unified"]
    counters = _v2(cgroups.unified_directory(group)) if is_v2 else _v1(directories)
    return {name: value for name, value in counters.items() if value is not None}


def _controllers(mountpoint: str) -> list[str]:
    """Return the controllers of a v1 hierarchy. By convention, they are its name: `/sys/fs/cgroup/cpu,cpuacct`."""
    return os.path.basename(mountpoint).split(",")


def _v2(directory: str) -> dict[str, int | None]:
    peak = _number(_read(directory + "/memory.peak"))  # since Linux 5.19
    cpu = _read(directory + "/cpu.stat")
    disks = _read(directory + "/io.stat")
    memory = _read(directory + "/memory.stat")
    return {
        "memory_peak_bytes": peak,
        "memory_cache_bytes": _sum(memory, b"active_file", b"inactive_file"),
        "cpu_ns": _sum(cpu, b"usage_usec", factor=1000),
        "throttled_ns": _sum(cpu, b"throttled_usec", factor=1000),
        "throttled_periods": _sum(cpu, b"nr_throttled"),
        "disk_read_bytes": _disk_bytes_v2(disks, b"rbytes="),
        "disk_written_bytes": _disk_bytes_v2(disks, b"wbytes="),
    }


def _v1(directories: dict[str, str]) -> dict[str, int | None]:
    def read(name: str) -> bytes | None:
        directory = directories.get(name.partition(".")[0])
        return _read(f"{directory}/{name}") if directory else None

    cpu = read("cpu.stat")
    disks = read("blkio.throttle.io_service_bytes_recursive")
    return {
        "memory_peak_bytes": _number(read("memory.max_usage_in_bytes")),
        "memory_cache_bytes": _sum(read("memory.stat"), b"total_active_file", b"total_inactive_file"),
        "cpu_ns": _number(read("cpuacct.usage")),
        "throttled_ns": _sum(cpu, b"throttled_time"),
        "throttled_periods": _sum(cpu, b"nr_throttled"),
        # Here a zero proves nothing: v1 misses buffered writes, and newer kernels count only disks that have a limit.
        "disk_read_bytes": _disk_bytes_v1(disks, b"Read") or None,
        "disk_written_bytes": _disk_bytes_v1(disks, b"Write") or None,
    }


def _disk_bytes_v2(text: bytes | None, key: bytes) -> int | None:
    """Sum up lines such as `8:0 rbytes=4096 wbytes=0 ...`."""
    if text is None:
        return None
    by_device = {
        line.split()[0]: int(word[len(key) :])
        for line in text.splitlines()
        for word in line.split()
        if word.startswith(key)
    }
    return _without_stacked(by_device)


def _disk_bytes_v1(text: bytes | None, operation: bytes) -> int:
    """Sum up lines such as `8:0 Read 4096`."""
    rows = (line.split() for line in (text or b"").splitlines())
    return _without_stacked({row[0]: int(row[2]) for row in rows if len(row) == 3 and row[1] == operation})


def _without_stacked(bytes_by_device: dict[bytes, int]) -> int:
    """Return the sum without devices of LVM or RAID, whose traffic is counted again for the disks below them."""
    used = {device: amount for device, amount in bytes_by_device.items() if amount}
    disks = [amount for device, amount in used.items() if len(used) == 1 or not _is_stacked(device)]
    return sum(disks or used.values())


def _is_stacked(device: bytes) -> bool:
    try:
        return bool(os.listdir(b"/sys/dev/block/%b/slaves" % device))
    except OSError:
        return False


def open_interfaces(netns_fd: int) -> int:
    """Open the table of a network namespace's interfaces, and return its descriptor, or -1.

    The descriptor keeps the namespace and its counters after the last process has ended. The file is opened from
    inside, because a short-lived process may be gone before its `/proc/PID/net` can be opened.
    """
    try:
        home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return -1
    try:
        kernel.setns(home, kernel.CLONE_NEWNET)  # Leave only if the way back is permitted.
        kernel.setns(netns_fd, kernel.CLONE_NEWNET)
    except OSError:
        os.close(home)
        return -1
    try:
        return os.open("/proc/thread-self/net/dev", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return -1
    finally:
        kernel.setns(home, kernel.CLONE_NEWNET)
        os.close(home)


def of_interfaces(fd: int) -> dict[str, int]:
    """Return the traffic of all interfaces except loopback. `fd` is the result of `open_interfaces`."""
    text = _read_to_end(fd) if fd >= 0 else None
    if text is None:
        return {}
    interfaces = (line.partition(b":") for line in text.splitlines()[2:])
    rows = [counters.split() for name, _, counters in interfaces if name.strip() != b"lo"]
    return {
        "network_received_bytes": sum(int(row[0]) for row in rows),
        "network_sent_bytes": sum(int(row[8]) for row in rows),
    }


def _read(path: str) -> bytes | None:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        return _read_to_end(fd)
    finally:
        os.close(fd)


def _read_to_end(fd: int) -> bytes | None:
    """Return the content of a file; None after an error, or if it is too long."""
    text = b""
    try:
        while len(text) <= FILE_BYTES_MAX and (more := os.read(fd, FILE_BYTES_MAX)):
            text += more
    except OSError:
        return None
    return text if len(text) <= FILE_BYTES_MAX else None


def _number(text: bytes | None) -> int | None:
    return int(text) if text else None


def _sum(text: bytes | None, *names: bytes, factor: int = 1) -> int | None:
    """Return the sum of some values in lines of `name value`; None if one of them is missing."""
    words = (text or b"").split()
    try:
        return factor * sum(int(words[words.index(name) + 1]) for name in names)
    except ValueError:
        return None
