"""A real dockerd in an existing network namespace, with its own roots and socket."""

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.engine import Daemon
from tests.support.servers.registry import TOOLS, tool

FIREWALL_TOOLS = TOOLS.parents[1] / "firewalls/usr"
ALONE = '[ ! -S /run/containerd/containerd.sock ] || mount -t tmpfs none /run/containerd; exec "$@"'
"""Hides the host's containerd, so that dockerd starts its own."""
WITHOUT_NETWORK = ("--bridge=none", "--iptables=false", "--ip6tables=false")


def peer_environment(*program_folders: Path) -> list[str]:
    """Return variables with which a peer finds its programs, and what `make tools` has fetched in place of others."""
    path = [*program_folders, os.environ["PATH"]]
    libraries = list(TOOLS.parent.glob("lib/*-linux-gnu"))
    variables = []
    if not shutil.which("iptables"):
        path.append(FIREWALL_TOOLS / "sbin")
        libraries += FIREWALL_TOOLS.glob("lib/*-linux-gnu")
        variables += [f"XTABLES_LIBDIR={folder}" for folder in FIREWALL_TOOLS.glob("lib/*/xtables")]
    return [*variables, f"PATH={':'.join(map(str, path))}", f"LD_LIBRARY_PATH={':'.join(map(str, libraries))}"]


def version_of(program: str | Path) -> str:
    output = subprocess.check_output(["env", *peer_environment(), program, "--version"], text=True)
    number = re.search(r"\d+(\.\d+)+", output)
    return number[0] if number else "(unreleased)"


class Dockerd(Daemon):
    """One dockerd, with mounts that other processes do not see. It prefers the containerd and runc beside it."""

    def __init__(self, program: str, namespace: str, root: Path, *flags: str) -> None:
        self.program = program
        self.name = namespace
        self.root = root
        self.socket = root / "docker.sock"
        self.log = root / "log"
        self.flags = flags
        self._enter_mounts = ["unshare", "-m", "sh", "-ec", ALONE, "sh"]

    def restart(self) -> None:
        """Restart it in the same mount namespace, which has the mounts of its running containers."""
        assert self.process is not None
        first_start = self._enter_mounts
        with open(f"/proc/{self.process.pid}/ns/mnt") as mounts:
            self._enter_mounts = ["nsenter", f"--mount=/proc/{os.getpid()}/fd/{mounts.fileno()}"]
            try:
                super().restart()
            finally:
                self._enter_mounts = first_start

    def launch(self) -> subprocess.Popen[bytes]:
        self.root.mkdir(parents=True, exist_ok=True)
        config = self.root / "daemon.json"  # in place of the machine's, whose settings may conflict with the flags
        config.write_text("{}")
        command = [
            *self.enter_host, "nsenter", f"--net=/run/netns/{self.name}", *self._enter_mounts,
            "env", "--unset=COLUMNS",  # readline sets it, and `ps` would cut the lines of `docker top`.
            *peer_environment(Path(self.program).parent, TOOLS, TOOLS.with_name("sbin")),
            "DOCKER_MIN_API_VERSION=1.24",
            self.program, "-H", self.host, "--config-file", str(config), "--data-root", str(self.root / "data"),
            "--exec-root", str(self.root / "exec"), "--pidfile", str(self.root / "pid"), *self.flags,
        ]  # fmt: skip
        with self.log.open("ab") as output:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)


@contextlib.contextmanager
def running_dockerd(
    namespace: str,
    directory: Path,
    *flags: str,
    program: str = "",
    has_network: bool = False,
    enter_host: Sequence[str] = (),
) -> Iterator[Dockerd]:
    """Run dockerd during the block.

    Args:
        namespace: It must have no engine, because dockerd deletes or takes over `docker0`.
        directory: For its roots, socket and log.
        *flags: Further options.
        program: Its path; by default that of the distribution's dockerd.
        has_network: Let it set up the default bridge and the firewall.
        enter_host: See `Daemon`.
    """
    dockerd = Dockerd(
        program or tool("dockerd"), namespace, directory, *(() if has_network else WITHOUT_NETWORK), *flags
    )
    dockerd.enter_host = enter_host
    try:
        dockerd.start()
        yield dockerd
    finally:
        if dockerd.process is not None:
            dockerd.stop()
