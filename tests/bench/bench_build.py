"""Compares builds with a real dockerd: `sudo .venv/bin/python -m tests.bench.bench_build [ROUNDS [WORD]]`.

Both engines build in turns with the same `docker buildx build`, whose own time is included in all figures, and create
an image each time. dockerd is Debian's, with a bridge and no firewall; each engine has its own network namespace. The
output is medians in seconds for Ishmael and dockerd, and their ratio: first the time until the client has ended, then
the processor time of the engine. WORD chooses rows: `steps` or `context`.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from tests.support.buildx import PLUGINS
from tests.support.engine import running_engine
from tests.support.images import busybox_image
from tests.support.registry import TOOLS, tool

NAMESPACE = "ishmael-bench-build"
FILES, FILE_BYTES = 20_000, 10_000
NUMBERS = count()
"""Numbers for steps that are not in any cache."""


class Cost(NamedTuple):
    """Times in seconds. cpu: of the engine, without the client."""

    wall: float
    cpu: float


class Peer:
    """A measured engine, by its socket."""

    def __init__(self, name: str, host: str, config: Path, namespace: str) -> None:
        self.name = name
        self._network = os.stat(f"/run/netns/{namespace}").st_ino
        (config / "cli-plugins").mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            (config / "cli-plugins" / "docker-buildx").symlink_to(PLUGINS / "docker-buildx")
        self._environment = {
            **os.environ,
            "DOCKER_HOST": host,
            "DOCKER_CONFIG": str(config),
        }

    def docker(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [tool("docker"), *words], env=self._environment, capture_output=True, text=True, stdin=subprocess.DEVNULL,
            check=False,
        )  # fmt: skip

    def cpu_s(self) -> float:
        """The processor time of all processes in the engine's network namespace, including their ended children."""
        ticks = 0
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.stat(process / "ns/net").st_ino == self._network:
                    fields = (process / "stat").read_text(errors="replace").rpartition(")")[2].split()
                    ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def build(self, folder: Path, *options: str) -> Cost:
        os.sync()  # what the last build and the changes of the context have left to write
        before, begun = self.cpu_s(), time.perf_counter()
        done = self.docker("buildx", "build", "--progress=plain", "-t", "bench", *options, str(folder))
        assert done.returncode == 0, f"{self.name}: {done.stderr[-2000:]}"
        return Cost(time.perf_counter() - begun, self.cpu_s() - before)


def steps(folder: Path, *, fresh: bool = True) -> Path:
    """Ten RUN steps, each based on the previous one."""
    word = next(NUMBERS) if fresh else "same"
    lines = [f"RUN echo {word} > /f{number}" for number in range(10)]
    folder.mkdir(exist_ok=True)
    (folder / "Dockerfile").write_text("\n".join(("FROM busybox", *lines)))
    return folder


def context(folder: Path, files: int, size: int) -> Path:
    if not folder.exists():
        for number in range(files):
            place = folder / f"d{number % 200}"
            place.mkdir(parents=True, exist_ok=True)
            (place / f"f{number}").write_bytes(os.urandom(size))
    (folder / "Dockerfile").write_text("FROM busybox\nCOPY . /app\n")
    return folder


def changed(folder: Path) -> Path:
    """Rename the folder and change all its files, so that the context is new for every engine."""
    moved = folder.with_name(f"{folder.name.partition('-')[0]}-{next(NUMBERS)}")
    folder.rename(moved)
    for path in moved.glob("d*/*"):
        with path.open("r+b") as file:
            file.write(os.urandom(8))
    return moved


def measures(work: Path, word: str = "") -> Iterator[tuple[str, Callable[[Peer], Cost]]]:
    """Yield (description, one round for an engine)."""
    yield "ten steps, all cached", lambda peer: peer.build(steps(work / "same", fresh=False))
    yield "ten steps on the default network", lambda peer: peer.build(steps(work / "steps"))
    yield "ten steps without network", lambda peer: peer.build(steps(work / "steps"), "--network=none")
    if word == "steps":
        return
    many, few = [context(work / "many", FILES, FILE_BYTES)], [context(work / "few", 20, 10 << 20)]

    def anew(folder: list[Path]) -> Callable[[Peer], Cost]:
        def one(peer: Peer) -> Cost:
            folder[0] = changed(folder[0])
            return peer.build(folder[0])

        return one

    yield f"a context of {FILES:,} files, 200 MB", anew(many)

    def unchanged(peer: Peer) -> Cost:
        return peer.build(many[0])

    yield "the same context, unchanged", unchanged
    yield "a context of 20 files, 200 MB", anew(few)


@contextlib.contextmanager
def dockerd(directory: Path) -> Iterator[str]:
    """Debian's dockerd, with its own containerd and network. Yields its address."""
    for words in (("add", NAMESPACE), ("exec", NAMESPACE, "ip", "link", "set", "lo", "up")):
        subprocess.run(("ip", "netns", *words), check=True)
    host = f"unix://{directory}/docker.sock"
    libraries = ":".join(str(path) for path in (TOOLS.parent / "lib").glob("*-linux-gnu"))
    environment = {**os.environ, "PATH": f"{TOOLS}:{os.environ['PATH']}:/usr/sbin", "LD_LIBRARY_PATH": libraries}
    command = [
        "nsenter", f"--net=/run/netns/{NAMESPACE}", "unshare", "-m", tool("dockerd"), "-H", host,
        "--data-root", str(directory / "data"), "--exec-root", str(directory / "exec"),
        "--pidfile", str(directory / "pid"), "--iptables=false", "--ip6tables=false",
    ]  # fmt: skip
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 60
        while Peer("dockerd", host, directory / "config", NAMESPACE).docker("version").returncode:
            assert process.poll() is None and time.monotonic() < deadline, (directory / "log").read_text()[-3000:]
            time.sleep(0.2)
        yield host
    finally:
        process.terminate()
        process.wait(60)
        subprocess.run(("ip", "netns", "delete", NAMESPACE), check=False)


def main(rounds: int, word: str = "") -> None:
    work = Path(tempfile.mkdtemp(prefix="ishmael-bench-"))
    (work / "dockerd").mkdir()
    archive = work / "busybox.tar"
    archive.write_bytes(busybox_image().docker_archive("busybox:latest"))
    try:
        with running_engine() as engine, dockerd(work / "dockerd") as host:
            peers = [
                Peer("Ishmael", engine.host, work / "config", engine.name),
                Peer("dockerd", host, work / "dockerd" / "config", NAMESPACE),
            ]
            peers[1].docker("load", "-i", str(archive))
            for what, one in (each for each in measures(work, word) if word in each[0]):
                costs: dict[str, list[Cost]] = {peer.name: [] for peer in peers}
                for number in range(rounds + 1):  # the first round is not counted
                    for peer in peers if number % 2 else reversed(peers):
                        costs[peer.name].append(one(peer))
                row = [what]
                for field in (0, 1):
                    ours, theirs = (statistics.median(cost[field] for cost in costs[peer.name][1:]) for peer in peers)
                    row += [f"{ours:.2f}", f"{theirs:.2f}", f"{theirs / max(ours, 0.01):.1f} ×"]
                print(f"| {' | '.join(row)} |", flush=True)
    finally:
        shutil.rmtree(work, ignore_errors=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 3, *sys.argv[2:3])
