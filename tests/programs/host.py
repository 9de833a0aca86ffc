"""Hosts for orchestrators: Linux namespaces that look like a machine, on a network of their own.

A host has its own processes, cgroups, /run, /etc, /var/lib and /var/log, so its programs run with their default paths.
They cannot change the settings of the machine's kernel, and they all end with the host's first process.
"""

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.deadlines import PATIENCE
from tests.support.engine import COMMAND_S, ROOT
from tests.support.processes import descendants

GATEWAY = "192.0.2.1"
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
"""The kubelet starts only if it reads these values."""
FAKE_KERNEL_SETTINGS = "\n".join(
    f"echo {value} > /run/{Path(name).name}; mount --bind /run/{Path(name).name} /proc/sys/{name}"
    for name, value in KERNEL_SETTINGS.items()
)
_BOOT = """
set -e
cd "$0"
mkdir etc etc-work lib log
mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=etc-work /etc
rm -rf /etc/docker /etc/ishmael /etc/kubernetes /etc/cni
mount --bind lib /var/lib
mount --bind log /var/log
umount --lazy /run/netns  # Copies of these mounts would keep the namespaces of other tests alive.
mount -t tmpfs run /run
echo "$1" > /proc/sys/kernel/hostname
for folder in vm kernel fs; do mount -o bind,ro /proc/sys/$folder /proc/sys/$folder; done
{kernel_settings}
mount -t sysfs sysfs /sys
mount -o remount,bind,ro /sys
mount -t tmpfs cgroup /sys/fs/cgroup
{cgroup_mounts}
mount --make-rshared /
ip link set lo up
echo booted
exec tini -- sleep infinity
"""


def wait_for[T](fact: Callable[[], T], what: str, timeout_s: float = 120) -> T:
    """Repeat a check until its result is truthy. It pauses between checks, because each starts a large program."""
    deadline = time.monotonic() + timeout_s * PATIENCE
    while not (value := fact()):
        assert time.monotonic() < deadline, f"gave up waiting until {what}"
        time.sleep(1)
    return value


class Network:
    """A switch with a gateway, from which a test reaches the hosts as their neighbour."""

    def __init__(self) -> None:
        self._name = f"ishmael-{secrets.token_hex(4)}"
        self._hosts = 0
        subprocess.run(["ip", "netns", "add", self._name], check=True)
        self._ip("link add switch up type bridge")
        self._ip(f"address add {GATEWAY}/24 dev switch")

    def connect(self, pid: int) -> str:
        """Put `eth0` into the namespace of a process, and return the address for it."""
        self._hosts += 1
        self._ip(f"link add port{self._hosts} up master switch type veth peer name eth0 netns {pid}")
        return f"192.0.2.{self._hosts + 1}"

    def get(self, address: str) -> str:
        """Return the page at `HOST:PORT`, or "" if nothing answers."""
        curl = ["curl", "--silent", "--fail", "--noproxy", "*", "--max-time", "5", address]
        command = ["nsenter", f"--net=/run/netns/{self._name}", *curl]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    def close(self) -> None:
        subprocess.run(["ip", "netns", "delete", self._name], check=True)

    def _ip(self, command: str) -> None:
        subprocess.run(["ip", "-n", self._name, *command.split()], check=True)


class Host:
    """A running host. `running_host` makes one.

    Attributes:
        folder: Its files, and the output of its services as `NAME.log`.
        cgroups: The root of its cgroups in each hierarchy of the machine.
        environment: The environment of its programs.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = ""
        self.folder = Path(tempfile.mkdtemp(prefix="ishmael-host-"))
        self.cgroups: list[Path] = []
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder)}
        self._services: dict[str, subprocess.Popen[bytes]] = {}
        self._init_pid = 0

    def boot(self, network: Network) -> None:
        mounts = []
        for mount_point, kind, options, parent in _cgroup_hierarchies():
            self.cgroups.append(_make_cgroup(parent / self.folder.name))
            mounts.append(f"mkdir -p {mount_point}; mount -t {kind} -o {options} cgroup {mount_point}")
        script = _BOOT.format(kernel_settings=FAKE_KERNEL_SETTINGS, cgroup_mounts="\n".join(mounts))
        unshare = ["unshare", "--net", "--uts", "--ipc", "--cgroup", "--pid", "--mount-proc", "--kill-child"]
        # If pytest is killed, the host ends too.
        command = ["setpriv", "--pdeathsig", "KILL", *unshare, "sh", "-c", script, str(self.folder), self.name]
        init = self._services["init"] = subprocess.Popen(_in_cgroups(self.cgroups, command), stdout=subprocess.PIPE)
        assert init.stdout is not None
        with init.stdout as output:
            assert output.readline(), "the host could not be set up"
        self._init_pid = descendants(init.pid)[0]
        for root in self.cgroups:  # With cgroup v2, a cgroup that has processes cannot pass controllers on.
            leaf = _make_cgroup(root / "system")
            while pids := (root / "cgroup.procs").read_text().split():
                (leaf / "cgroup.procs").write_text(pids[0])
        self.address = network.connect(self._init_pid)
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        uplink = f"address add {self.address}/24 dev eth0\nlink set eth0 up\nroute add default via {GATEWAY}\n"
        self.run("ip", "-batch", "-", data=uplink)

    def path(self, path: str) -> Path:
        """Return where the machine sees a file of the host. The path must not lead through an absolute link."""
        return Path(f"/proc/{self._init_pid}/root{path}")

    def write(self, path: str, text: str) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def attempt(self, *command: str, data: str = "", cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
        """Run a command that may fail."""
        return subprocess.run(
            self._inside(command, cwd), env=self.environment, input=data, capture_output=True, text=True,
            timeout=2 * COMMAND_S, check=False,
        )  # fmt: skip

    def run(self, *command: str, data: str = "") -> str:
        """Run a command that must succeed, and return its output."""
        result = self.attempt(*command, data=data)
        assert result.returncode == 0, f"{' '.join(command)}: {result.returncode}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def start(self, name: str, *command: str, cwd: Path = ROOT) -> None:
        """Start a service."""
        with (self.folder / f"{name}.log").open("ab") as log:
            self._services[name] = subprocess.Popen(
                self._inside(command, cwd), env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def stop(self, name: str, number: signal.Signals) -> None:
        """Send a signal to the main process of a service, and wait for its end."""
        wrapper = self._services.pop(name)
        os.kill(descendants(wrapper.pid)[0], number)
        wrapper.wait(COMMAND_S)

    def wait_for[T](self, fact: Callable[[], T], what: str) -> T:
        """Like `wait_for`, but fails as soon as a service has ended."""

        def check() -> T:
            ended = [name for name, process in self._services.items() if process.poll() is not None]
            assert not ended, f"{', '.join(ended)} ended on {self.name}"
            return fact()

        return wait_for(check, what)

    def power_off(self) -> None:
        """Kill all its processes at once."""
        if "init" in self._services:
            self._services["init"].kill()
        while self._services:
            self._services.popitem()[1].wait(COMMAND_S)

    def log_tails(self) -> str:
        logs = sorted(self.folder.glob("*.log"))
        return "\n".join(f"--- {self.name}: {log.name}\n{log.read_text(errors='replace')[-3000:]}" for log in logs)

    def close(self) -> None:
        self.power_off()
        wait_for(lambda: all(map(_remove_cgroup, self.cgroups)), "the host's cgroups are removed")
        shutil.rmtree(self.folder)

    def _inside(self, command: tuple[str, ...], cwd: Path) -> list[str]:
        namespaces = ["--mount", "--net", "--uts", "--ipc", "--cgroup", "--pid"]
        nsenter = ["nsenter", "--target", str(self._init_pid), *namespaces, f"--wdns={cwd}", *command]
        return _in_cgroups([root / "system" for root in self.cgroups], nsenter)


@contextlib.contextmanager
def running_host(name: str, network: Network) -> Iterator[Host]:
    """Run a host during the block. If the block fails, print the last output of its services."""
    with contextlib.closing(Host(name)) as host:
        try:
            host.boot(network)
            yield host
        except BaseException:
            print(host.log_tails())
            raise


def _in_cgroups(cgroups: list[Path], command: list[str]) -> list[str]:
    script = "".join(f"echo $$ > {cgroup}/cgroup.procs\n" for cgroup in cgroups)
    return ["sh", "-ec", f'{script}exec "$@"', "sh", *command]


def _cgroup_hierarchies() -> Iterator[tuple[Path, str, str, Path]]:
    """Yield mount point, file system, mount options and the parent for a host's cgroup, for each hierarchy."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, mount_point, kind, options, *_ = line.split()
        if not mount_point.startswith("/sys/fs/cgroup"):
            continue
        if kind == "cgroup2":
            yield Path(mount_point), kind, options, Path(mount_point)
        elif kind == "cgroup":
            controllers = next(names for names in own if names.partition(",")[0] in options.split(","))
            yield Path(mount_point), kind, controllers, Path(mount_point + own[controllers])


def _make_cgroup(cgroup: Path) -> Path:
    cgroup.mkdir()
    for name in ("cpuset.cpus", "cpuset.mems"):  # With cgroup v1, they must be set before a process can enter.
        if (cgroup / "tasks").exists() and (cgroup / name).exists():
            (cgroup / name).write_text((cgroup.parent / name).read_text())
    return cgroup


def _remove_cgroup(root: Path) -> bool:
    """Remove a tree of cgroups. Return False if it still has processes."""
    for folder, _, _ in os.walk(root, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(folder)
    return not root.exists()
