"""A host for one engine: its own namespaces, cgroups and folder, which are all removed together."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
IDLE_PROGRAM = "sleep"
"""What running containers execute. Its memory is not the engine's."""

SETUP = """
mount -t tmpfs -o mode=755 none /run
mount -t tmpfs none /dev/shm
# Engines write to these folders whatever their data root is.
for folder in /etc /opt /var/lib; do
    layer=/run/layers$folder
    mkdir -p $layer/upper $layer/work
    mount -t overlay -o lowerdir=$folder,upperdir=$layer/upper,workdir=$layer/work overlay $folder
done
echo 'nameserver 192.0.2.1' >/etc/resolv.conf.new
mv /etc/resolv.conf.new /etc/resolv.conf
echo '127.0.0.1 localhost' >>/etc/hosts
ip link add eth0 type veth peer name uplink
ip address add 192.0.2.2/24 dev eth0
for link in lo eth0 uplink; do ip link set $link up; done
ip route add default via 192.0.2.1
umount --recursive /sys
mount -t sysfs none /sys
mount -t tmpfs -o mode=755 none /sys/fs/cgroup
"""


class BenchmarkError(Exception):
    """An engine or its host did not do what was asked."""


class Hierarchy(NamedTuple):
    """A mounted tree of cgroups."""

    path: Path
    filesystem: str
    options: str


def cgroup_hierarchies() -> list[Hierarchy]:
    """Return the machine's hierarchies. On a hybrid machine, return those of version 1: they have the controllers."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    found = [
        Hierarchy(Path(path), filesystem, options)
        for _, path, filesystem, options, *_ in mounts
        if path.startswith("/sys/fs/cgroup") and filesystem in ("cgroup", "cgroup2")
    ]
    return [hierarchy for hierarchy in found if hierarchy.filesystem == "cgroup"] or found


class Host:
    """Process, mount, network, IPC, UTS and cgroup namespaces, and a folder on the machine's disk.

    The first process ends when its standard input is closed, and the kernel then kills all others. So no daemon,
    container, mount or interface survives the benchmark, even if that is killed.
    """

    def __init__(self, parent_folder: Path) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="ishmael-bench-", dir=parent_folder))
        self.log = self.folder / "log"
        self._hierarchies = cgroup_hierarchies()
        self._cgroups = [hierarchy.path / self.folder.name for hierarchy in self._hierarchies]
        self._process_cgroups = self._cgroups
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        for cgroup in self._cgroups:
            cgroup.mkdir()
            if (cgroup / "tasks").exists() and (cgroup / "cpuset.cpus").exists():  # In version 1 they begin empty.
                for name in ("cpuset.cpus", "cpuset.mems"):
                    (cgroup / name).write_text((cgroup.parent / name).read_text())
        unshare = "unshare --pid --fork --mount-proc --net --ipc --uts --cgroup".split()
        script = SETUP + self._cgroup_mounts() + "echo ready; exec tini-static -- cat"
        first = self._popen([*unshare, "sh", "-ec", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if first.stdout.readline() != b"ready\n":
            raise BenchmarkError(f"cannot create namespaces: {self.log_tail()}")
        if self._hierarchies[0].filesystem == "cgroup2":
            self._delegate_controllers()

    def _cgroup_mounts(self) -> str:
        """Return commands that mount the hierarchies again, with this host's cgroup as their root."""
        commands = [
            f"mkdir -p {path}; mount -t {filesystem} -o {options} none {path}"
            for path, filesystem, options in self._hierarchies
        ]
        aliases = [path for path in Path("/sys/fs/cgroup").iterdir() if path.is_symlink()]
        commands += [f"ln -s {alias.readlink()} {alias}" for alias in aliases]
        return "\n".join(commands) + "\n"

    def _delegate_controllers(self) -> None:
        """Move the processes to a leaf, because in version 2 only an empty cgroup can pass its controllers on."""
        [root] = self._cgroups
        leaf = root / "daemons"
        leaf.mkdir()
        for pid in (root / "cgroup.procs").read_text().split():
            (leaf / "cgroup.procs").write_text(pid)
        for controller in (root / "cgroup.controllers").read_text().split():
            (root / "cgroup.subtree_control").write_text(f"+{controller}")
        self._process_cgroups = [leaf]

    def _popen(self, command: list[str], **options: object) -> subprocess.Popen[bytes]:
        """Start a process in this host's cgroups. Ctrl-C does not reach it."""
        join = "".join(f"echo $$ >{shlex.quote(str(cgroup))}/cgroup.procs; " for cgroup in self._process_cgroups)
        with self.log.open("ab") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            process = subprocess.Popen(
                ["sh", "-ec", join + 'exec "$@"', "sh", *command], start_new_session=True, **options
            )
        self._processes.append(process)
        return process

    @property
    def _proc(self) -> Path:
        return Path(f"/proc/{self._processes[0].pid}")

    @property
    def network_namespace(self) -> Path:
        return self._proc / "ns/net"

    def spawn(self, command: list[str], environment: Mapping[str, str] | None = None) -> subprocess.Popen[bytes]:
        """Start a program in the host. The returned process is its parent, and ends with it."""
        enter = ["nsenter", f"--target={self._proc.name}", f"--pid={self._proc}/ns/pid_for_children"]
        return self._popen([*enter, "--mount", "--net", "--ipc", "--uts", "--cgroup", *command], env=environment)

    def is_listening(self, port: int) -> bool:
        return f":{port:04X} 00000000:0000 0A" in (self._proc / "net/tcp").read_text()

    def memory_mib(self) -> float:
        """Return the proportional set size of all processes except the host's own and those of containers."""
        total_kib = 0
        for process in (self._proc / "root/proc").glob("[0-9]*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (process / "comm").read_text().strip() not in ("tini-static", "cat", IDLE_PROGRAM):
                    lines = (process / "smaps_rollup").read_text().splitlines()
                    total_kib += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
        return total_kib / 1024

    def cpu_ms(self) -> float:
        """Return the CPU time that all processes of the host have used so far."""
        if self._hierarchies[0].filesystem == "cgroup2":
            return int((self._cgroups[0] / "cpu.stat").read_text().split()[1]) / 1e3
        counters = (cgroup / "cpuacct.usage" for cgroup in self._cgroups)
        return int(next(filter(Path.exists, counters)).read_text()) / 1e6

    def log_tail(self) -> str:
        return self.log.read_text(errors="replace")[-1500:]

    def _thaw(self) -> None:
        """Undo what a runtime was killed in the middle of. In version 1, a frozen process cannot end."""
        for root in self._cgroups:
            if (root / "freezer.state").exists():
                for cgroup, _, _ in os.walk(root):  # Unlike glob, it passes over cgroups that vanish meanwhile.
                    with contextlib.suppress(OSError):
                        Path(cgroup, "freezer.state").write_text("THAWED")

    def close(self) -> None:
        if self._processes:
            self._processes[0].stdin.close()
        while any(process.poll() is None for process in self._processes):
            self._thaw()
            time.sleep(0.1)
        for root in self._cgroups:
            for cgroup in sorted(root.glob("**/"), reverse=True):
                _remove_cgroup(cgroup)
        shutil.rmtree(self.folder)


def _remove_cgroup(cgroup: Path) -> None:
    """Remove a cgroup, which stays busy for a moment after its last process has ended."""
    deadline = time.monotonic() + 30
    while cgroup.exists():
        try:
            cgroup.rmdir()
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


@contextlib.contextmanager
def running_host(parent_folder: Path) -> Iterator[Host]:
    """Run a host during the block. A signal that arrives during its removal is delivered afterwards."""
    host = Host(parent_folder)
    try:
        host.start()
        yield host
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            host.close()
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
