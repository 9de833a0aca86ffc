"""Facts about the host for `/info` and `/version`.

Values that cannot change until the next boot are cached; others are read at each call.
"""

import contextlib
import functools
import os
import platform
import resource
import subprocess
from pathlib import Path

import msgspec
import trio

from engine.aggregates.values.container import capabilities
from engine.aggregates.values.container.cpusets import numbers
from engine.config import rootless
from engine.drivers.interfaces.host import HostFacts
from engine.drivers.linux import mountinfo
from engine.drivers.linux.host import apparmor, listing, user_paths
from engine.drivers.linux.host.cgroups import delegated_cgroup, discover, limit_files, mapped_ids
from engine.drivers.linux.runtime.features import native_features
from engine.drivers.linux.supervisor.kernel import UNPRIVILEGED, own_capabilities
from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp

FEATURES_S = 10.0
_LISTENING = "00010000"
"""The flags of a listening socket in /proc/net/unix."""
_MOUNTINFO_MAX = 1 << 20
ROOM_BYTES, ROOM_INODES = 1 << 20, 32
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "ppc64le": "ppc64le", "s390x": "s390x"}
"""The kernel's names of architectures -> Go's."""

_ELF_MACHINES = {
    "02 3e00": "amd64", "01 0300": "386", "02 b700": "arm64", "01 2800": "arm", "02 f300": "riscv64",
    "02 1500": "ppc64le", "02 0016": "s390x", "02 0800": "mips64le", "02 0008": "mips64", "02 0201": "loong64",
}  # fmt: skip
"""Architectures, by the bytes of EI_CLASS and e_machine in an ELF header."""

_V1_LIMITS = {
    "memory": "memory/memory.limit_in_bytes",
    "swap": "memory/memory.memsw.limit_in_bytes",
    "reservation": "memory/memory.soft_limit_in_bytes",
    "swappiness": "memory/memory.swappiness",
    "oom-kill-disable": "memory/memory.oom_control",
    "cfs": "cpu/cpu.cfs_quota_us",
    "shares": "cpu/cpu.shares",
    "realtime": "cpu/cpu.rt_period_us",
    "cpuset": "cpuset/cpuset.cpus",
    "pids": "pids",
    "blkio-weight": "blkio/blkio.weight",
    "blkio-weight-device": "blkio/blkio.weight_device",
    "blkio-read-bps": "blkio/blkio.throttle.read_bps_device",
    "blkio-write-bps": "blkio/blkio.throttle.write_bps_device",
    "blkio-read-iops": "blkio/blkio.throttle.read_iops_device",
    "blkio-write-iops": "blkio/blkio.throttle.write_iops_device",
}
_V2_LIMITS = {
    "memory": ("memory", ""),
    "swap": ("memory", "memory.swap.max"),
    "reservation": ("memory", ""),
    "cfs": ("cpu", ""),
    "shares": ("cpu", ""),
    "cpuset": ("cpuset", ""),
    "pids": ("pids", ""),
    "blkio-weight": ("io", "io.weight", "io.bfq.weight"),
    "blkio-weight-device": ("io", "io.weight", "io.bfq.weight"),
    "blkio-read-bps": ("io", "io.max"),
    "blkio-write-bps": ("io", "io.max"),
    "blkio-read-iops": ("io", "io.max"),
    "blkio-write-iops": ("io", "io.max"),
}
"""Docker's names of limits, and the files that exist if the kernel supports them. Source: moby pkg/sysinfo."""
FILE_SYSTEMS = {"ext2": "extfs", "ext3": "extfs", "ext4": "extfs", "overlay": "overlayfs"}
"""Docker's names of file systems that differ from the kernel's. Source: moby daemon/graphdriver (FsNames)."""


class LinuxHost:
    """Reads facts from /proc and /sys. These are few small files, so every `/info` can read them."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._features: dict[tuple[str, ...], str] = {}
        self._rootless = rootless.owner() is not None

    def facts(self) -> HostFacts:
        uname = os.uname()
        system, version = self._os_release()
        return HostFacts(
            name=uname.nodename,
            kernel_version=uname.release,
            operating_system=system,
            os_version=version,
            architecture=ARCHITECTURES.get(uname.machine, uname.machine),
            machine=platform.machine(),
            cpus=len(os.sched_getaffinity(0)),
            memory_bytes=self._memory_bytes(),
            cgroup_version="2" if self._unified else "1",
            limits=self._limits,
            mems=self._mems(),
            missing_capabilities=capabilities.missing_from(own_capabilities()),
            systemd=self._cgroup_root is not None and (self._root / "run/systemd/system").is_dir(),  # as sd_booted(3)
            security=self.security,
            ip_forwarding=self.is_forwarding(),
            open_files=len(os.listdir("/proc/self/fd")),
            boot_id=self._read("proc/sys/kernel/random/boot_id"),
            has_cgroups=self._cgroup_root is not None,
            in_user_namespace=UNPRIVILEGED,
            thermal_counters=thermal_counters(self._root / "sys/devices/system/cpu"),
            groups=mapped_ids()[1],
        )

    def is_forwarding(self) -> bool:
        # A setting that cannot be read, as when the engine is out of descriptors, is no reason for a warning.
        return self._rootless or self._read("proc/sys/net/ipv4/ip_forward") != "0"

    def free_descriptors(self) -> int:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        try:
            return max(0, limit - len(os.listdir("/proc/self/fd")))
        except OSError:  # Listing needs a descriptor too.
            return 0

    def has_room(self, path: str) -> bool:
        usage = os.statvfs(path)
        has_space = usage.f_blocks == 0 or usage.f_bavail * usage.f_frsize >= ROOM_BYTES  # 0: it has no limit
        return has_space and (usage.f_files == 0 or usage.f_favail >= ROOM_INODES)

    async def takes_writes(self, folder: str, timeout_s: float) -> bool:
        def begin_a_write() -> None:
            # The kernel asks the file system for write access before it finds that there is no such file.
            with contextlib.suppress(OSError):
                os.unlink(os.path.join(folder, "no-such-file"))

        try:
            await user_paths.run_apart(f"writes to {folder}", begin_a_write, timeout_s)
        except DriverError:
            return False
        return True

    async def listeners_at(self, path: str) -> int:
        table = await trio.Path(self._root, "proc/net/unix").read_text(errors="replace")
        rows = (line.split(maxsplit=7) for line in table.splitlines() if line.endswith(os.path.basename(path)))
        # Any user chooses these names, so they are not looked up. /var/run is the usual link.
        return sum(row[3:4] == [_LISTENING] and row[-1] in (path, f"/var{path}") for row in rows)

    async def has_socket(self, path: str) -> bool:
        return await trio.Path(path).is_socket()

    async def mounts_deleted_file(self, pid: int, name: str) -> bool:
        try:
            async with await trio.Path(self._root, f"proc/{pid}/mountinfo").open("rb") as file:
                mounts = mountinfo.parse(await file.read(_MOUNTINFO_MAX))
        except OSError:  # It has ended.
            return False
        return any(mount.root.endswith(f"/{name}//deleted") for mount in mounts)

    def file_system(self, path: str) -> str:
        real_path = os.path.realpath(path)
        best = ("", "<unknown>")
        try:
            mounts = list(mountinfo.read(str(self._root / "proc/self/mountinfo")))
        except OSError:
            mounts = []
        for mount in mounts:
            point = mount.mount_point
            # A later mount on the same path hides the earlier one.
            if len(point) >= len(best[0]) and (real_path == point or real_path.startswith(f"{point.rstrip('/')}/")):
                best = point, mount.file_system
        return FILE_SYSTEMS.get(best[1], best[1])

    def emulated(self) -> tuple[str, ...]:
        return emulated_in(Path("/proc/sys/fs/binfmt_misc"))

    async def runtime_features(self, command: tuple[str, ...]) -> str:
        if command == ("native",):
            return native_features()
        if command not in self._features:
            document = b""
            failures = (OSError, ValueError, subprocess.CalledProcessError, msgspec.DecodeError)
            with contextlib.suppress(*failures), trio.move_on_after(FEATURES_S):
                result = await trio.run_process([*command, "features"], capture_stdout=True, stderr=subprocess.DEVNULL)
                document = msgspec.json.format(result.stdout, indent=-1)
            self._features[command] = document.decode(errors="replace")
        return self._features[command]

    def cpu_usage(self) -> tuple[int, int]:
        """Sum the first seven columns of /proc/stat, as moby's stats collector does."""
        first, *lines = self._read("proc/stat").splitlines()
        ticks = sum(int(column) for column in first.split()[1:8])
        return ticks * 1_000_000_000 // os.sysconf("SC_CLK_TCK"), sum(line.startswith("cpu") for line in lines)

    def _read(self, path: str) -> str:
        try:
            return (self._root / path).read_text().strip()
        except OSError:
            return ""

    def _os_release(self) -> tuple[str, str]:
        text = self._read("etc/os-release") or self._read("usr/lib/os-release")
        values = dict(line.split("=", 1) for line in text.splitlines() if "=" in line)
        return (
            values.get("PRETTY_NAME", "Linux").strip("\"'"),
            values.get("VERSION_ID", "").strip("\"'"),
        )

    def _memory_bytes(self) -> int:
        for line in self._read("proc/meminfo").splitlines():
            if line.startswith("MemTotal:"):
                return int(line.split()[1]) * 1024
        return 0

    @functools.cached_property
    def _unified(self) -> bool:
        return (self._root / "sys/fs/cgroup/cgroup.controllers").exists()

    @functools.cached_property
    def _cgroup_root(self) -> Path | None:
        """The top of the cgroups that the engine may use; None if it has none."""
        if self._rootless:
            return Path(delegated) if (delegated := delegated_cgroup()) else None
        return None if UNPRIVILEGED and not discover().has_cgroups else self._root / "sys/fs/cgroup"

    @functools.cached_property
    def _controllers(self) -> frozenset[str]:
        if self._cgroup_root is None:
            return frozenset()
        if self._unified:
            return frozenset((self._cgroup_root / "cgroup.controllers").read_text().split())
        rows = [line.split() for line in self._read("proc/cgroups").splitlines() if not line.startswith("#")]
        enabled = [row[0] for row in rows if row[3] == "1"]
        return frozenset(name for name in enabled if (self._root / "sys/fs/cgroup" / name).is_dir())

    @functools.cached_property
    def _limits(self) -> frozenset[str]:
        """Return the limits that work. Checks the files to which they would be written."""
        groups = self._cgroup_root
        if groups is None:
            return frozenset()
        if self._unified:
            present = {"", *limit_files(str(groups))}
            return frozenset(
                limit
                for limit, (controller, *files) in _V2_LIMITS.items()
                if controller in self._controllers and present.intersection(files)
            )
        return frozenset(
            limit
            for limit, path in _V1_LIMITS.items()
            if (groups / path).exists() and os.access(groups / path.partition("/")[0], os.W_OK)
        )

    def _mems(self) -> frozenset[int]:
        path = "cpuset.mems.effective" if self._unified else "cpuset/cpuset.mems"
        try:
            return numbers(self._read(f"sys/fs/cgroup/{path}")) or frozenset({0})
        except ValueError:
            return frozenset({0})

    @functools.cached_property
    def security(self) -> frozenset[str]:
        """See `Host.security`."""
        offered = set()
        if (self._root / "proc/sys/kernel/seccomp").is_dir():
            offered.add("seccomp")
        if not self._rootless and apparmor.parser_of(self._root):
            offered.add("apparmor")
        if (self._root / "proc/self/ns/cgroup").exists():
            offered.add("cgroupns")
        return frozenset(offered)


def thermal_counters(processors: Path) -> tuple[str, ...]:
    """Return the folders that count how often each processor was throttled: a side channel (GHSA-6fw5-f8r9-fgfm)."""
    counters = listing.read_each(processors, lambda processor: f"{processor}/thermal_throttle")
    return tuple(filter(os.path.isdir, counters))


def emulated_in(binfmt: Path) -> tuple[str, ...]:
    """Return the architectures of the entries with the flag F.

    The kernel looks for other emulators inside the container, where they do not exist.
    """
    architectures = set()
    for path in listing.read_each(binfmt, Path):
        with contextlib.suppress(OSError):  # `register` cannot be read
            pattern = r"enabled\n.*\nflags: \w*F\w*\noffset 0\nmagic 7f454c46(..).{26}(....)"
            if entry := regexp.match(pattern, path.read_text(errors="replace")):
                architectures.add(_ELF_MACHINES.get(" ".join(entry.groups())))
    return tuple(sorted(filter(None, architectures)))
