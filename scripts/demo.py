"""`make demo`: the story of docs/getting-started/first-steps.md, with the real `docker` command and Compose.

All files are in a temporary folder, and the engine has its own network namespace. At the end nothing is left.
"""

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

BUSYBOX = Path("/bin/busybox")
TOOLS = Path(__file__).resolve().parents[1] / ".tools"
NAMESPACE = f"ishmael-demo-{os.getpid()}"
PATIENCE = float(os.environ.get("ISHMAEL_PATIENCE", "1"))
"""Multiplies the waits, as in the tests: an emulated machine needs minutes to start the engine."""
WAIT_S, POLL_S = 120 * PATIENCE, 0.2 * PATIENCE
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
COMPOSE_FILE = """\
name: shop
services:
  web:
    image: busybox
    init: true
    restart: on-failure:3
    command:
      - sh
      - -c
      - |
        if [ ${VERSION:-1} = 2 ]; then rm -f /data/orders; echo migration failed; exit 1; fi
        exec httpd -f -h /data
    ports: ["8080:80"]
    volumes: [data:/data]
volumes:
  data:
"""
ORDER = "order 1: a harpoon"
READ_ORDERS = "curl -s localhost:8080/orders"
NEXT_STEPS = """\
  make install                                 install Ishmael as a service, also beside Docker
  docker run -d --name web -p 8080:80 nginx    use docker and Compose as always
  docker why                                   list what went wrong in the last 24 hours
  replay serve                                 see the same in a browser
  make docs                                    build the documentation in build/site"""


class Host:
    """An engine with all its files in `root`, which can be killed and started again, and a shell for its user."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.engine: subprocess.Popen[bytes] | None = None
        plugins = [str(Path(sys.executable).parent), f"{TOOLS}/usr/libexec/docker/cli-plugins"]
        (root / "config.json").write_text(json.dumps({"cliPluginsExtraDirs": plugins}))
        (root / "daemon.json").write_text(json.dumps({"upgrade-observation": 3}))
        (root / "compose.yaml").write_text(COMPOSE_FILE)
        (root / "compose.override.yaml").write_text("services: {web: {pull_policy: never}}")  # There is no network.
        self._environment = {
            "PATH": f"{TOOLS}/cli/usr/bin:{os.environ['PATH']}",
            "DOCKER_HOST": f"unix://{root}/engine.sock",
            "DOCKER_CONFIG": str(root),
        }

    def ishmaeld(self, *subcommand: str) -> list[str]:
        return [
            "nsenter", f"--net=/run/netns/{NAMESPACE}", sys.executable, "-m", "engine", *subcommand,
            "-H", self._environment["DOCKER_HOST"], "--data-root", f"{self.root}/data", "--exec-root",
            f"{self.root}/exec", "--pidfile", f"{self.root}/pid", "--config-file", f"{self.root}/daemon.json",
            "-l", "error",
        ]  # fmt: skip

    def start_engine(self) -> None:
        self.engine = subprocess.Popen(self.ishmaeld())
        self.wait_until("docker version")

    def stop_engine(self, signum: int = signal.SIGTERM) -> None:
        if self.engine is not None:
            self.engine.send_signal(signum)
            self.engine.wait()

    def run(self, command: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a line of shell in the engine's network namespace, without showing it."""
        return subprocess.run(
            ["nsenter", f"--net=/run/netns/{NAMESPACE}", "sh", "-c", command], cwd=self.root, env=self._environment,
            input=data, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
        )  # fmt: skip

    def type(self, command: str, expected: str = "", status: int = 0) -> None:
        """Show a command and its output. End the demo unless it exits with `status` and prints `expected`."""
        show(f"\n$ {command}")
        done = self.run(command)
        if output := done.stdout.decode():
            show(output)
        if done.returncode != status or expected not in output:
            raise SystemExit("This is not what the demo expected. Please report it as a bug.")

    def wait_until(self, command: str) -> None:
        """Repeat a command, without showing it, until it succeeds."""
        deadline = time.monotonic() + WAIT_S
        while (done := self.run(command)).returncode:
            if self.engine is None or self.engine.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"`{command}` does not succeed: {done.stdout.decode()}")
            time.sleep(POLL_S)

    def show_the_orders(self) -> None:
        self.wait_until(f"{READ_ORDERS} --fail")
        self.type(READ_ORDERS, ORDER)


def main() -> None:
    if os.geteuid() != 0:
        raise SystemExit("make demo needs root, because it creates namespaces, mounts and cgroups.")
    for signum in ENDING_SIGNALS:
        signal.signal(signum, end_early)
    with temporary_host() as host:
        for chapter in (open_the_shop, explain_a_failure, take_back_an_update, undo_a_removal, survive_a_kill):
            chapter(host)
    heading("The demo has removed its engine, containers and files. What to type next:")
    print(NEXT_STEPS)


def end_early(signum: int, _frame: object) -> None:
    ignore_signals()
    raise SystemExit(128 + signum)


def ignore_signals() -> None:
    """Let the clean-up finish: half of it would leave containers and mounts behind."""
    for signum in ENDING_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)


@contextlib.contextmanager
def temporary_host() -> Iterator[Host]:
    with contextlib.ExitStack() as cleanup:
        root = Path(tempfile.mkdtemp(prefix="ishmael-demo-"))
        cleanup.callback(shutil.rmtree, root, ignore_errors=True)
        subprocess.run(["ip", "netns", "add", NAMESPACE], check=True)
        cleanup.callback(subprocess.run, ["ip", "netns", "delete", NAMESPACE])
        subprocess.run(["ip", "-n", NAMESPACE, "link", "set", "lo", "up"], check=True)
        host = Host(root)
        cleanup.callback(subprocess.run, host.ishmaeld("teardown"), check=True)
        cleanup.callback(host.stop_engine)
        cleanup.callback(ignore_signals)
        host.start_engine()
        host.run("docker load", busybox_archive()).check_returncode()
        yield host


def open_the_shop(host: Host) -> None:
    heading("A shop runs on an engine in a temporary folder, and takes its first order.")
    host.type("cat compose.yaml")
    host.type("docker compose up -d")
    host.type(f"docker exec shop-web-1 sh -c 'echo {ORDER} > /data/orders'")
    host.show_the_orders()


def explain_a_failure(host: Host) -> None:
    heading("1. A container fails. One command says why.")
    if host.run("docker info --format '{{.MemoryLimit}}'").stdout.strip() != b"true":
        show("This host cannot limit memory, so this container fails for a simpler reason than the one in the guide.")
        host.type("docker run --name report busybox cat /data/orders", status=1)
        host.type("docker why report", "exit code 1")
        return
    script = "echo reading the orders; exec dd if=/dev/zero of=/dev/null bs=64M count=1"
    limits = "--memory 16m --memory-swap 16m"
    host.type(f"docker run --name report {limits} busybox \\\n    sh -c '{script}'", status=137)
    host.type("docker why report", "report ran out of memory")


def take_back_an_update(host: Host) -> None:
    heading("2. An update deletes the orders and crashes. `docker upgrade` takes it back, with the data.")
    show("The engine watches a version for a minute. This demo has shortened that to three seconds.")
    host.type("VERSION=2 docker upgrade", "the old version works again", status=3)
    host.type("docker why shop", "migration failed")
    host.show_the_orders()


def undo_a_removal(host: Host) -> None:
    heading("3. You remove the shop with its volume, by mistake. One command brings it back.")
    host.type("docker compose down -v")
    host.type("docker undo", "volume shop_data")
    host.show_the_orders()


def survive_a_kill(host: Host) -> None:
    heading("4. The engine is killed. The shop still answers, and the next engine takes it over.")
    inspect = "docker inspect -f '{{.State.Status}} as process {{.State.Pid}}' shop-web-1"
    state = host.run(inspect).stdout.decode()
    host.type(inspect, "running")
    show(f"\n$ kill -9 {(host.root / 'pid').read_text().strip()}")
    host.stop_engine(signal.SIGKILL)
    host.type(READ_ORDERS, ORDER)
    show("\n$ ishmaeld &")
    host.start_engine()
    host.type(inspect, state)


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


def show(text: str) -> None:
    print(textwrap.indent(text.rstrip(), "  "), flush=True)


if __name__ == "__main__":
    main()
