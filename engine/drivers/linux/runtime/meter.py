"""LinuxMeter: measures containers by their cgroups (v1 or v2) and network namespaces. Never writes.

A client may request statistics of all containers every second. Therefore the files of containers that will be measured
again stay open, and one thread reads all containers in one pass.
"""

import os
import resource
import time
from collections.abc import Mapping

import trio

from engine.aggregates.values.container.usage import Usage
from engine.drivers.interfaces.runtime import Sample
from engine.drivers.linux.host import listing
from engine.drivers.linux.host.cgroups import HostFacts
from engine.drivers.linux.runtime.cgroup_plan import DESCENDANTS_MAX, group_plan, uncapped_directories
from engine.drivers.linux.runtime.driver import LinuxRuntime
from engine.drivers.linux.runtime.survivors import Thread, describe_stuck, threads_of
from engine.drivers.linux.supervisor import cgroups
from engine.drivers.linux.supervisor.kernel import status_fields
from engine.drivers.linux.supervisor.usage import of_cgroup

NETWORK_COLUMNS = (
    (0, "rx_bytes"), (1, "rx_packets"), (2, "rx_errors"), (3, "rx_dropped"),
    (8, "tx_bytes"), (9, "tx_packets"), (10, "tx_errors"), (11, "tx_dropped"),
)  # fmt: skip
TICK_NS = 10_000_000
UNLIMITED = (1 << 64) - 1
READ_BYTES = 16384
Block = tuple[tuple[int, int, str, int], ...]

V1_MEMORY = tuple(
    name.encode()
    for name in (
        "cache rss rss_huge mapped_file dirty writeback pgpgin pgpgout pgfault pgmajfault inactive_anon "
        "active_anon inactive_file active_file unevictable hierarchical_memory_limit hierarchical_memsw_limit "
        "total_cache total_rss total_rss_huge total_mapped_file total_dirty total_writeback total_pgpgin "
        "total_pgpgout total_pgfault total_pgmajfault total_inactive_anon total_active_anon total_inactive_file "
        "total_active_file total_unevictable"
    ).split()
)
V2_MEMORY = tuple(
    name.encode()
    for name in (
        "anon file kernel_stack slab sock shmem file_mapped file_dirty file_writeback anon_thp inactive_anon "
        "active_anon inactive_file active_file unevictable slab_reclaimable slab_unreclaimable pgfault pgmajfault "
        "workingset_refault workingset_activate workingset_nodereclaim pgrefill pgscan pgsteal pgactivate "
        "pgdeactivate pglazyfree pglazyfreed thp_fault_alloc thp_collapse_alloc"
    ).split()
)
"""The keys of `memory_stats.stats`, as in moby daemon/stats_unix.go. The kernel has more, but clients know these."""


class LinuxMeter:
    """Implements `Meter`."""

    def __init__(self, runtime: LinuxRuntime, limiter: trio.CapacityLimiter) -> None:
        self._runtime = runtime
        self._limiter = limiter
        self._gauges: dict[str, Gauge] = {}
        self._gauges_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 32

    def usage(self, container_id: str) -> Usage | None:
        counters = of_cgroup(group_plan(self._runtime.facts, self._runtime.cgroup_of(container_id), {}))
        return Usage(**counters) if counters else None

    async def samples(self, pids: Mapping[str, int], *, again: bool = False) -> Mapping[str, Sample]:
        if not self._runtime.facts.has_cgroups:
            processes = {key: (await self.processes(key), pid) for key, pid in pids.items()}
            return await trio.to_thread.run_sync(
                lambda: {key: _sample_processes(*entry) for key, entry in processes.items() if entry[0]},
                limiter=self._limiter,
            )
        paths = {container_id: self._runtime.cgroup_of(container_id) for container_id in pids}
        return await trio.to_thread.run_sync(self._samples, pids, paths, again, limiter=self._limiter)

    def _samples(self, pids: Mapping[str, int], paths: Mapping[str, str], again: bool) -> dict[str, Sample]:
        if again:
            for container_id in [cached_id for cached_id in self._gauges if cached_id not in pids]:
                self._gauges.pop(container_id).close()
        samples: dict[str, Sample] = {}
        for container_id, pid in pids.items():
            sample = self._sample(container_id, paths[container_id], pid, keep=again)
            if sample is not None:
                samples[container_id] = sample
        return samples

    def _sample(self, container_id: str, path: str, pid: int, *, keep: bool) -> Sample | None:
        """Measure one container.

        Returns None if it has ended. Open files may belong to the cgroup of an earlier run, so after an error the files
        are opened again.
        """
        facts = self._runtime.facts
        read = _sample_v1 if facts.version == 1 else _sample_v2
        cached = self._gauges.pop(container_id, None) if keep else None
        for gauge in (cached, Gauge()) if cached is not None else (Gauge(),):
            try:
                sample = read(facts, path, pid, gauge)
            except OSError:
                gauge.close()
                continue
            if keep and len(self._gauges) < self._gauges_max:
                self._gauges[container_id] = gauge
            else:
                gauge.close()
            return sample
        return None

    async def processes(self, container_id: str) -> tuple[int, ...]:
        facts = self._runtime.facts
        path = self._runtime.cgroup_of(container_id)
        if not facts.has_cgroups:
            return await trio.to_thread.run_sync(
                _pids_in_mount_namespace, self._runtime.pid_of(container_id), limiter=self._limiter
            )
        root = facts.mountpoint("pids") or facts.mountpoint("memory") or facts.unified
        return await trio.to_thread.run_sync(members, root + path, limiter=self._limiter)

    async def exceeded_cgroups_max(self, container_id: str) -> int:
        tops = uncapped_directories(self._runtime.facts, self._runtime.cgroup_of(container_id))
        counts = (len(list(cgroups.walk(top, DESCENDANTS_MAX + 1))) - 1 for top in tops)
        most = await trio.to_thread.run_sync(lambda: max(counts, default=0), limiter=self._limiter)
        return DESCENDANTS_MAX if most > DESCENDANTS_MAX else 0

    async def survivors(self, container_id: str) -> str:
        async def list_threads() -> list[Thread]:
            pids = await self.processes(container_id)
            return await trio.to_thread.run_sync(threads_of, pids, limiter=self._limiter)

        return await describe_stuck(list_threads, self._runtime.data_root)


def members(directory: str) -> tuple[int, ...]:
    """Return the pids in a cgroup and those below it, sorted, without the holder of a scope."""
    pids: set[int] = set()
    for cgroup in cgroups.walk(directory):
        try:
            with open(cgroup + "/cgroup.procs") as file:
                pids.update(int(line) for line in file)
        except OSError:
            continue
    return tuple(sorted(pids - _holders(directory)))


def _holders(directory: str) -> set[int]:
    """Return the pid of a scope's holder, if it has one.

    A container with writable cgroups could move its own processes there, so the pid namespace is checked too.
    """
    try:
        with open(f"{directory}/{cgroups.HOLDER}/cgroup.procs") as file:
            return {pid for pid in map(int, file) if os.path.samefile(f"/proc/{pid}/ns/pid", "/proc/self/ns/pid")}
    except OSError:
        return set()


def _pids_in_mount_namespace(first: int) -> tuple[int, ...]:
    """Return the processes of a container without a cgroup: those in the mount namespace of its first process."""
    namespaces = listing.read_processes(lambda pid: os.readlink(f"/proc/{pid}/ns/mnt"))
    return tuple(sorted(pid for pid, namespace in namespaces.items() if namespace == namespaces.get(first)))


def _sample_processes(processes: tuple[int, ...], pid: int) -> Sample:
    """Measure a container without a cgroup. Shared memory counts once for each process. Source: proc_pid_stat(5)."""
    rows = list(filter(None, map(status_fields, processes)))

    def total(*columns: int) -> int:
        return sum(int(row[column]) for row in rows for column in columns)

    user_ns = total(14, 16) * TICK_NS
    system_ns = total(15, 17) * TICK_NS
    return Sample(
        read_at_ns=time.time_ns(),
        cpu_total_ns=user_ns + system_ns,
        cpu_user_ns=user_ns,
        cpu_system_ns=system_ns,
        memory_usage=total(24) * os.sysconf("SC_PAGE_SIZE"),
        memory_limit=_memory_of_host(),
        pids_current=total(20),
        networks=networks(pid),
    )


class Gauge:
    """The files of one cgroup. Reading an open file takes 2 us; opening and closing it each time takes 10 us."""

    __slots__ = ("_fds",)

    def __init__(self) -> None:
        self._fds: dict[str, int] = {}

    def read(self, path: str) -> bytes:
        """Return the content of a file. Raises OSError: ENODEV if the cgroup no longer exists."""
        fd = self._fds.get(path)
        if fd is None:
            fd = self._fds[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        data = os.pread(fd, READ_BYTES, 0)
        while data and len(data) % READ_BYTES == 0:
            more = os.pread(fd, READ_BYTES, len(data))
            if not more:
                break
            data += more
        return data

    def number(self, path: str, unlimited: int = 0) -> int:
        """Return the number in a file; 0 if it does not exist."""
        try:
            data = self.read(path)
        except FileNotFoundError:
            return 0
        return unlimited if data.startswith(b"max") else int(data)

    def pairs(self, path: str) -> dict[bytes, int]:
        """Parse lines of `name value`."""
        try:
            return _pairs(self.read(path))
        except FileNotFoundError:
            return {}

    def lines(self, path: str) -> list[str]:
        """Return the lines of a file. A container chooses the names of its interfaces, which need not be text."""
        try:
            return [line.decode(errors="replace") for line in self.read(path).splitlines()]
        except FileNotFoundError:
            return []

    def close(self) -> None:
        for fd in self._fds.values():
            os.close(fd)
        self._fds.clear()


def _pairs(data: bytes) -> dict[bytes, int]:
    fields = data.split()
    return dict(zip(fields[::2], map(int, fields[1::2]), strict=True))


def _memory_of_host() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _throttling(cpu: Mapping[bytes, int], time_ns: int) -> dict[str, int]:
    return {
        "periods": cpu.get(b"nr_periods", 0),
        "throttled_periods": cpu.get(b"nr_throttled", 0),
        "throttled_time": time_ns,
    }


def _sample_v1(facts: HostFacts, path: str, pid: int, gauge: Gauge) -> Sample:
    memory = facts.mountpoint("memory") + path
    pids = facts.mountpoint("pids") + path
    accounting = facts.mountpoint("cpuacct") + path
    block = facts.mountpoint("blkio") + path
    ticks = gauge.pairs(accounting + "/cpuacct.stat")
    throttling = gauge.pairs(facts.mountpoint("cpu") + path + "/cpu.stat")
    percpu = tuple(map(int, gauge.read(accounting + "/cpuacct.usage_percpu").split()))
    stats = gauge.pairs(memory + "/memory.stat")
    return Sample(
        read_at_ns=time.time_ns(),
        cpu_total_ns=sum(percpu),
        cpu_user_ns=ticks.get(b"user", 0) * TICK_NS,
        cpu_system_ns=ticks.get(b"system", 0) * TICK_NS,
        cpu_percpu_ns=percpu,
        throttling=_throttling(throttling, throttling.get(b"throttled_time", 0)),
        memory_usage=gauge.number(memory + "/memory.usage_in_bytes"),
        memory_max_usage=gauge.number(memory + "/memory.max_usage_in_bytes"),
        memory_limit=min(gauge.number(memory + "/memory.limit_in_bytes"), _memory_of_host()),
        memory_failcnt=gauge.number(memory + "/memory.failcnt"),
        memory_stats={name.decode(): stats.get(name, 0) for name in V1_MEMORY},
        pids_current=gauge.number(pids + "/pids.current"),
        pids_limit=gauge.number(pids + "/pids.max"),
        blkio_bytes=_block_v1(gauge.lines(block + "/blkio.throttle.io_service_bytes_recursive")),
        blkio_ios=_block_v1(gauge.lines(block + "/blkio.throttle.io_serviced_recursive")),
        networks=networks(pid),
    )


def _block_v1(lines: list[str]) -> Block:
    entries = []
    for line in lines:
        fields = line.split()
        if len(fields) == 3:
            major, _, minor = fields[0].partition(":")
            entries.append((int(major), int(minor), fields[1], int(fields[2])))
    return tuple(entries)


def _sample_v2(facts: HostFacts, path: str, pid: int, gauge: Gauge) -> Sample:
    base = facts.unified + path
    # Every cgroup has this file, so without it the cgroup no longer exists
    cpu = _pairs(gauge.read(base + "/cpu.stat"))
    limit = gauge.number(base + "/memory.max", UNLIMITED)
    return Sample(
        read_at_ns=time.time_ns(),
        cpu_total_ns=cpu[b"usage_usec"] * 1000,
        cpu_user_ns=cpu.get(b"user_usec", 0) * 1000,
        cpu_system_ns=cpu.get(b"system_usec", 0) * 1000,
        throttling=_throttling(cpu, cpu.get(b"throttled_usec", 0) * 1000),
        memory_usage=gauge.number(base + "/memory.current"),
        memory_limit=min(limit, _memory_of_host()),
        memory_failcnt=gauge.pairs(base + "/memory.events").get(b"oom", 0),
        memory_stats=_memory_v2(gauge.pairs(base + "/memory.stat")),
        pids_current=max(gauge.number(base + "/pids.current") - len(_holders(base)), 0),
        pids_limit=gauge.number(base + "/pids.max", UNLIMITED),
        blkio_bytes=_block_v2(gauge.lines(base + "/io.stat")),
        networks=networks(pid),
    )


def _memory_v2(stats: Mapping[bytes, int]) -> dict[str, int]:
    """Return the memory statistics with Docker's keys.

    Since version 5.9 the kernel counts refaults and activations separately for anonymous memory and files; Docker's
    keys are the sums.
    """
    result = {}
    for name in V2_MEMORY:
        value = stats.get(name)
        if value is None:
            value = stats.get(name + b"_anon", 0) + stats.get(name + b"_file", 0)
        result[name.decode()] = value
    return result


def _block_v2(lines: list[str]) -> Block:
    entries = []
    for line in lines:
        device, *pairs = line.split()
        major, _, minor = device.partition(":")
        values = dict(pair.partition("=")[::2] for pair in pairs)
        for key, name in (("rbytes", "read"), ("wbytes", "write")):
            entries.append((int(major), int(minor), name, int(values.get(key, 0))))
    return tuple(entries)


def networks(pid: int) -> Mapping[str, Mapping[str, int]]:
    """Return the counters of each interface except lo, as a process sees them; none for pid 0.

    The file is not kept open, because it would keep the network namespace of an ended container.
    """
    if not pid:
        return {}
    gauge = Gauge()
    try:
        lines = gauge.lines(f"/proc/{pid}/net/dev")[2:]
    except OSError:
        return {}
    finally:
        gauge.close()
    interfaces = {}
    for line in lines:
        name, _, counters = line.partition(":")
        numbers = counters.split()
        if name.strip() != "lo":
            interfaces[name.strip()] = {key: int(numbers[column]) for column, key in NETWORK_COLUMNS}
    return interfaces
