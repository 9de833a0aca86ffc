"""A host with Debian and a real systemd, in namespaces of its own. It boots in seconds, without a virtual machine.

Its root is built once, in ~/.cache/ishmael-host, and each host gets a copy. Its network leads to a neighbour and no
further. It has no AppArmor, udev or polkit, and no cgroup controllers if the machine has cgroup v1: tests of those need
the guest of scripts/vm.py.
"""

import contextlib
import fcntl
import hashlib
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from scripts.vm import find_mirror
from tests.deadlines import DEADLINE_S
from tests.support.engine import ROOT, Daemon
from tests.support.images import write_docker_archive

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ishmael-host"
PACKAGES = """systemd-sysv dbus dbus-user-session libpam-systemd procps iproute2 iptables nftables netbase curl tini
    uidmap slirp4netns sudo docker.io restic ca-certificates git tzdata""".split()
RELEASES = {"bookworm": ["python3.11"], "trixie": ["python3.13", "docker-cli", "docker-compose"]}
"""Debian 12 and 13, each with its further packages. Python runs the tests' servers, and Ishmael 0.8.0."""
COMMAND_S = 30 * DEADLINE_S
"""An installation may compile the package, and a shutdown waits for slow containers."""
ENVIRONMENT = (
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin",
    "HOME=/root",
    "TZ=UTC",
    "DEBIAN_FRONTEND=noninteractive",
)
FILES = {
    "etc/hostname": "host\n",
    "etc/hosts": "127.0.0.1 localhost host\n",
    "etc/resolv.conf": "nameserver 192.0.2.1\n",
    "etc/dpkg/dpkg.cfg.d/unsafe-io": "force-unsafe-io\n",
}
NETWORK = """
    ip netns add $0; ip netns add $0-far
    ip -n $0 link add eth0 type veth peer name eth0 netns $0-far
    ip -n $0 address add 192.0.2.2/24 dev eth0; ip -n $0-far address add 192.0.2.1/24 dev eth0
    for each in $0 $0-far; do ip -n $each link set lo up; ip -n $each link set eth0 up; done
    ip -n $0 route add default via 192.0.2.1
    nsenter --net=/run/netns/$0 sh -c 'echo 0 >/proc/sys/net/ipv4/ip_forward'
"""
ENTER = """
    echo $$ >"$0/cgroup.procs"
    exec setpriv --bounding-set -sys_time,-sys_module,-sys_rawio nsenter --net="/run/netns/$1" \
        unshare --mount --uts --ipc --cgroup --pid --fork --kill-child --propagation private sh -ec "$2" "$3"
"""
BOOT = """
    mount --bind "$0" "$0"; cd "$0"
    mount -t proc proc proc; mount -t sysfs -o ro sysfs sys; mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs dev; mount -t tmpfs -o mode=755 tmpfs run
    mkdir dev/shm dev/pts dev/net; mount -t tmpfs tmpfs dev/shm
    for each in null zero full random urandom tty net/tun; do cp -a /dev/$each dev/$each; chmod 666 dev/$each; done
    mount -t devpts -o newinstance,ptmxmode=666,gid=5,mode=620 devpts dev/pts; ln -s pts/ptmx dev/ptmx
    # These settings belong to the machine.
    for each in sys/vm sys/kernel sys/fs sys/dev sys/debug sys/abi sysrq-trigger; do
        [ ! -e proc/$each ] || mount --bind -o ro proc/$each proc/$each
    done
    # A user namespace may mount proc and sysfs only if an uncovered one exists.
    mkdir -m 0 run/uncovered; mkdir run/uncovered/proc run/uncovered/sys
    mount -t proc proc run/uncovered/proc; mount -t sysfs sysfs run/uncovered/sys
    cat /proc/sys/kernel/random/uuid >run/boot_id; mount --bind run/boot_id proc/sys/kernel/random/boot_id
    pivot_root . mnt; umount -l /mnt; mount --make-rshared /
    exec env -i container=lxc /usr/lib/systemd/systemd
"""


def cached_root(release: str) -> Path:
    """Return the root that all hosts copy. Building it takes some minutes, and needs a Debian mirror."""
    packages = ",".join((*PACKAGES, *RELEASES[release]))
    root = CACHE / f"{release}-{hashlib.sha256(packages.encode()).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            subprocess.run([ROOT / "scripts/install-packages.sh", "mmdebstrap", "debian-archive-keyring"], check=True)
            unfinished = root.with_suffix(".new")
            shutil.rmtree(unfinished, ignore_errors=True)
            options = ("--mode=root", "--variant=minbase", "--aptopt=Acquire::Retries 5")
            arguments = (f"--include={packages}", release, unfinished, *filter(None, [find_mirror()]))
            subprocess.run(["unshare", "--mount", "mmdebstrap", *options, *arguments], check=True)
            unfinished.rename(root)
    return root


class SystemdHost:
    """One host. Its files outlast a reboot; its processes, mounts, network and boot id do not.

    Attributes:
        name: The name of its network namespace. That of its neighbour ends with `-far`.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.name = f"ishmael-host-{secrets.token_hex(4)}"
        hierarchy = subprocess.check_output(["findmnt", "-nft", "cgroup2", "-o", "TARGET"], text=True).strip()
        self._cgroup = Path(hierarchy, self.name)
        self._process: subprocess.Popen[bytes] | None = None
        self._systemd_pid = 0

    @property
    def mounted_root(self) -> Path:
        """The root with the host's mounts."""
        return Path(f"/proc/{self._systemd_pid}/root")

    def boot(self) -> None:
        """Return when systemd has started all units."""
        subprocess.run(["sh", "-ec", NETWORK, self.name], check=True)
        self._cgroup.mkdir()
        command = ["sh", "-ec", ENTER, self._cgroup, self.name, BOOT, self.root]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        deadline = time.monotonic() + COMMAND_S
        while not any(Path(f"/proc/{pid}/root/run/systemd/private").exists() for pid in children.read_text().split()):
            assert self._process.poll() is None, "the boot has failed"
            assert time.monotonic() < deadline, "systemd has not started"
            time.sleep(0.1)
        self._systemd_pid = int(children.read_text())
        self.wait_until("systemctl is-system-running | grep -x -e running -e degraded")

    def reboot(self) -> None:
        """Shut down in order, and boot again."""
        assert self._process is not None
        os.kill(self._systemd_pid, signal.SIGRTMIN + 4)  # systemd(1): start poweroff.target
        self._process.wait(COMMAND_S)
        self.cut_power()
        self.boot()

    def cut_power(self) -> None:
        """End all processes at once, and remove the host's namespaces and cgroups."""
        if self._process is not None and self._process.poll() is None:
            os.kill(self._systemd_pid or self._process.pid, signal.SIGKILL)
            self._process.wait(COMMAND_S)
        self._systemd_pid = 0
        for name in (self.name, f"{self.name}-far"):
            subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)
        for folder, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(folder)

    def run(self, script: str, user: str = "root") -> subprocess.CompletedProcess[str]:
        """Run a bash script that ends at its first error, in the user's home. `stdout` has standard error too."""
        # A process that enters from outside is in none of the host's cgroups, unless it moves.
        join = 'mkdir -p "$0" && echo $$ >"$0/cgroup.procs" && exec "$@"'
        enter = ["sh", "-c", join, self._cgroup / "commands", "nsenter", "--all", f"--target={self._systemd_pid}"]
        login = [] if user == "root" else ["runuser", "--login", user, "--", "-c", 'exec "$0" "$@"']
        command = [*enter, "env", "-i", *ENVIRONMENT, *login, "bash", "-ec", f"cd\n{script}"]
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            timeout=COMMAND_S, check=False,
        )  # fmt: skip

    def out(self, script: str, user: str = "root") -> str:
        """Run a script that must succeed, and return its output."""
        done = self.run(script, user)
        print(f"$ {script}\n{done.stdout}", end="", flush=True)
        assert done.returncode == 0, done.stdout + self.run("journalctl -n 40 --no-pager").stdout
        return done.stdout.strip()

    def wait_until(self, script: str, user: str = "root") -> None:
        """Repeat a script until it succeeds."""
        deadline = time.monotonic() + COMMAND_S / 5
        while (done := self.run(script, user)).returncode:
            assert time.monotonic() < deadline, f"{script}\n{done.stdout}{self.run('journalctl -n 40').stdout}"
            time.sleep(0.3)

    def write(self, path: str, text: str) -> None:
        """Write a file, outside /run and /tmp."""
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)
        file.write_text(text)

    def install(self, package: Path) -> str:
        """Install or upgrade a Debian package, and return the output."""
        shutil.copy(package, self.root / "root")
        return self.out(f"apt-get install -qqy -o Dpkg::Use-Pty=0 ./{package.name}")


class HostDaemon(Daemon):
    """Whichever engine listens on a host's /run/docker.sock, for the clients of the tests."""

    def __init__(self, host: SystemdHost) -> None:
        self._host = host
        self.name = host.name
        self.root = host.root.parent

    @property
    def socket(self) -> Path:  # type: ignore[override]  # Each boot has another first process.
        return self._host.mounted_root / "run/docker.sock"

    def restart(self) -> None:
        self._host.out("systemctl reset-failed; systemctl restart docker")


@contextlib.contextmanager
def running_host(release: str = "trixie") -> Iterator[SystemdHost]:
    """Boot a new host, on which Debian's Docker runs and has the image of /srv/busybox.tar."""
    with tempfile.TemporaryDirectory(prefix="ishmael-host-") as folder:
        host = SystemdHost(Path(folder, "root"))
        subprocess.run(["cp", "-a", "--reflink=auto", cached_root(release), host.root], check=True)
        for path, text in {**FILES, "etc/machine-id": f"{secrets.token_hex(16)}\n"}.items():
            host.write(path, text)
        try:
            host.boot()
            write_docker_archive(str(host.root / "srv/busybox.tar"), "busybox:latest")
            host.out("docker load -i /srv/busybox.tar")
            yield host
        finally:
            host.cut_power()
