"""`make demo`: shows how the engine explains a failure, and that containers survive `kill -9` of the engine.

All files are in a temporary folder, and the engine has its own network namespace. At the end nothing is left.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path

import docker

BUSYBOX = Path("/bin/busybox")
NAMESPACE = f"ishmael-demo-{os.getpid()}"
START_S = 120.0
OUTAGE_S = 2.0
WEB = "echo listening on 8080; echo loading the catalogue; exec dd if=/dev/zero of=/dev/null bs=64M count=1"
COUNTER = "i=0; while :; do echo $((i += 1)); sleep 0.5; done"
NEXT_STEPS = """\
  make install                                 install Ishmael as a service, also beside Docker
  docker run -d --name web -p 8080:80 nginx    use docker and Compose as always
  replay why                                   list what went wrong in the last 24 hours
  replay serve                                 see the same in a browser
  make docs                                    build the documentation in build/site"""


class Engine:
    """An engine with all its files in `root`, which can be killed and started again."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.socket = root / "engine.sock"
        self.process: subprocess.Popen[bytes] | None = None
        (root / "daemon.json").write_text("{}")

    def command(self, *subcommand: str) -> list[str]:
        return [
            "nsenter", f"--net=/run/netns/{NAMESPACE}", sys.executable, "-m", "engine", *subcommand,
            "-H", f"unix://{self.socket}", "--data-root", f"{self.root}/data", "--exec-root", f"{self.root}/exec",
            "--pidfile", f"{self.root}/pid", "--config-file", f"{self.root}/daemon.json", "-l", "error",
        ]  # fmt: skip

    def start(self) -> docker.DockerClient:
        self.socket.unlink(missing_ok=True)
        self.process = subprocess.Popen(self.command())
        deadline = time.monotonic() + START_S
        while True:
            with contextlib.suppress(docker.errors.DockerException):
                return docker.DockerClient(base_url=f"unix://{self.socket}", version="auto")
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit("The engine did not start.")
            time.sleep(0.05)

    def stop(self, signum: int = signal.SIGTERM) -> None:
        if self.process is not None:
            self.process.send_signal(signum)
            self.process.wait()


def main() -> None:
    if os.geteuid() != 0:
        raise SystemExit("make demo needs root, because it creates namespaces, mounts and cgroups.")
    with temporary_engine() as engine:
        heading("Starting an engine in a temporary folder, with an image made of the host's busybox")
        client = engine.start()
        client.images.load(busybox_archive())
        explain_a_failure(engine, client)
        survive_a_kill(engine, client)
    heading("The demo has removed its engine, containers and files. What to type next:")
    print(NEXT_STEPS)


@contextlib.contextmanager
def temporary_engine() -> Iterator[Engine]:
    with contextlib.ExitStack() as cleanup:
        root = Path(tempfile.mkdtemp(prefix="ishmael-demo-"))
        cleanup.callback(shutil.rmtree, root, ignore_errors=True)
        subprocess.run(["ip", "netns", "add", NAMESPACE], check=True)
        cleanup.callback(subprocess.run, ["ip", "netns", "delete", NAMESPACE])
        subprocess.run(["ip", "-n", NAMESPACE, "link", "set", "lo", "up"], check=True)
        engine = Engine(root)
        cleanup.callback(subprocess.run, engine.command("teardown"), check=True)
        cleanup.callback(engine.stop)
        yield engine


def explain_a_failure(engine: Engine, client: docker.DockerClient) -> None:
    heading("1. A container fails. One command says why.")
    prompt("docker run -d --name web --memory 16m busybox ...")
    web = client.containers.run(
        "busybox", ["sh", "-c", WEB], name="web", mem_limit="16m", memswap_limit="16m", detach=True
    )
    web.wait()
    prompt("replay why web")
    environment = os.environ | {"DOCKER_HOST": f"unix://{engine.socket}"}
    show(subprocess.check_output([sys.executable, "-m", "replay", "why", "web"], env=environment, text=True))


def survive_a_kill(engine: Engine, client: docker.DockerClient) -> None:
    heading("2. The engine is killed. Its containers keep running.")
    prompt("docker run -d --name counter busybox ...")
    counter = client.containers.run("busybox", ["sh", "-c", COUNTER], name="counter", stop_signal="KILL", detach=True)
    counter.reload()
    pid = counter.attrs["State"]["Pid"]
    show(f"The container counts twice a second, as process {pid}.")
    prompt(f"kill -9 {(engine.root / 'pid').read_text().strip()}; sleep {OUTAGE_S:g}; ishmaeld &")
    engine.stop(signal.SIGKILL)
    time.sleep(OUTAGE_S)
    counter = engine.start().containers.get("counter")
    prompt("docker logs counter | xargs")
    numbers = [int(line) for line in counter.logs().split()]
    show(" ".join(map(str, numbers)))
    if counter.attrs["State"]["Pid"] != pid or not numbers or numbers != list(range(1, len(numbers) + 1)):
        raise SystemExit("The container did not survive, or has lost output. This is a bug.")
    show(f"It is still process {pid}, and no line is missing.")


def busybox_archive() -> bytes:
    """Return a docker-archive with one layer: busybox, and a link for each of its commands."""
    names = subprocess.run([BUSYBOX, "--list"], capture_output=True, text=True, check=True).stdout.split()
    layer = tar(
        [directory("bin"), directory("tmp", 0o1777), regular("bin/busybox", BUSYBOX.read_bytes(), 0o755)]
        + [hardlink(f"bin/{name}", "bin/busybox") for name in names if name != "busybox"]
    )
    digest = sha256(layer)
    config = encode(
        {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine),
            "os": "linux",
            "config": {"Cmd": ["sh"], "Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            "history": [{"created_by": "busybox-static"}],
        }
    )
    manifest = encode(
        [{"Config": f"{sha256(config)}.json", "RepoTags": ["busybox:latest"], "Layers": [f"{digest}/layer.tar"]}]
    )
    return tar(
        [
            regular(f"{digest}/layer.tar", layer),
            regular(f"{sha256(config)}.json", config),
            regular("manifest.json", manifest),
        ]
    )


def tar(members: list[tuple[tarfile.TarInfo, bytes]]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for info, data in members:
            archive.addfile(info, io.BytesIO(data))
    return out.getvalue()


def regular(name: str, data: bytes, mode: int = 0o644) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.size, info.mode = len(data), mode
    return info, data


def directory(name: str, mode: int = 0o755) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.type, info.mode = tarfile.DIRTYPE, mode
    return info, b""


def hardlink(name: str, target: str) -> tuple[tarfile.TarInfo, bytes]:
    info = tarfile.TarInfo(name)
    info.type, info.linkname, info.mode = tarfile.LNKTYPE, target, 0o755
    return info, b""


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def encode(value: object) -> bytes:
    return json.dumps(value).encode()


def heading(text: str) -> None:
    print(f"\n\033[1m{text}\033[0m" if sys.stdout.isatty() else f"\n{text}", flush=True)


def prompt(command: str) -> None:
    """Print the command that does what the demo does next through the API."""
    show(f"\n$ {command}")


def show(text: str) -> None:
    print(textwrap.indent(text.rstrip(), "  "), flush=True)


if __name__ == "__main__":
    main()
