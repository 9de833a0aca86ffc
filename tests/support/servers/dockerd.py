"""Debian's dockerd, in an existing network namespace, with its own roots and socket, without a bridge or a firewall. It
is for images, not for running containers."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.engine import COMMAND_S, START_S
from tests.support.servers.registry import TOOLS, tool

ALONE = '[ ! -S /run/containerd/containerd.sock ] || mount -t tmpfs none /run/containerd; exec "$@"'
"""Hides the host's containerd, so that dockerd starts its own."""


class Dockerd:
    def __init__(self, socket: Path, config: Path) -> None:
        self._environment = {**os.environ, "DOCKER_HOST": f"unix://{socket}", "DOCKER_CONFIG": str(config)}

    def out(self, *arguments: str) -> str:
        """Run the CLI with it, and return the output without the last newline."""
        done = subprocess.run(
            [tool("docker"), *arguments], env=self._environment, capture_output=True, text=True, timeout=COMMAND_S,
            stdin=subprocess.DEVNULL, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"docker {' '.join(arguments)}: {done.stderr}"
        return done.stdout.rstrip("\n")

    def answers(self) -> bool:
        with contextlib.suppress(AssertionError):
            return bool(self.out("version", "-f", "{{.Server.Version}}"))
        return False


@contextlib.contextmanager
def running_dockerd(namespace: str, directory: Path, *flags: str) -> Iterator[Dockerd]:
    """Run dockerd during the block, with mounts that other processes do not see.

    Its network namespace must have no engine, because it deletes `docker0`.
    """
    socket, log = directory / "docker.sock", directory / "log"
    directory.mkdir(parents=True, exist_ok=True)
    config = directory / "daemon.json"  # in place of the machine's, whose settings may conflict with the flags
    config.write_text("{}")
    command = [
        "nsenter", f"--net=/run/netns/{namespace}", "unshare", "-m", "sh", "-ec", ALONE, "sh",
        tool("dockerd"), "-H", f"unix://{socket}", "--config-file", str(config),
        "--data-root", str(directory / "data"), "--exec-root", str(directory / "exec"), "--pidfile",
        str(directory / "pid"), "--bridge=none", "--iptables=false", "--ip6tables=false", *flags,
    ]  # fmt: skip
    path = f"{TOOLS}:{os.environ['PATH']}"
    libraries = ":".join(str(path) for path in (TOOLS.parent / "lib").glob("*-linux-gnu"))
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, env={**os.environ, "PATH": path, "LD_LIBRARY_PATH": libraries}, stdin=subprocess.DEVNULL,
            stdout=output, stderr=output,
        )  # fmt: skip
    try:
        dockerd = Dockerd(socket, directory / "config")
        deadline = time.monotonic() + START_S
        while not dockerd.answers():
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()[-4000:]
            time.sleep(0.1)
        yield dockerd
    finally:
        process.terminate()
        process.wait(60)
