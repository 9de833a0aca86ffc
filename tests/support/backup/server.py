"""A home server with restic, and a neighbouring host that keeps its repository."""

import json
import os
import signal
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import COMMAND_S, ROOT, Engine, running_engine
from tests.support.network.neighbour_host import OUTSIDE_ADDRESS, neighbour, standing_in
from tests.support.servers.registry import tool

PASSWORD = "open-s3same"
RESTORE = "docker backup restore --yes shop"
START = f"{RESTORE} --start"
FORGET = "restic forget --tag docker-backup --group-by host,tags --keep-daily 7 --prune"
UP = "docker compose up -d --pull never --no-build"
SFTP_SERVER = ROOT / ".tools/usr/lib/openssh/sftp-server"


def service(script: str = "", **settings: Any) -> dict[str, Any]:
    command = ["sh", "-c", f"{script}\nexec sleep 1000".strip()]
    return {"image": "busybox", "command": command, "stop_signal": "SIGKILL", **settings}


class Server:
    """An engine whose commands run in a shell. All servers of a test have the same repository and the same paths."""

    def __init__(self, engine: Engine, folder: Path, *, is_current: bool = False) -> None:
        self.engine = engine
        self.folder = folder
        (compose.install_current_plugin if is_current else compose.install_plugin)(engine)
        install_cli_plugins(engine)
        self.programs = engine.root / "bin"
        self.programs.mkdir()
        (self.programs / "docker").symlink_to(tool("docker"))
        (self.programs / "restic").symlink_to(os.environ.get("ISHMAEL_RESTIC") or tool("restic"))
        self.environment = engine.environment | {
            "PATH": f"{self.programs}:{os.environ['PATH']}",
            "RESTIC_REPOSITORY": str(folder / "repository"),
            "RESTIC_PASSWORD": PASSWORD,
            "RESTIC_CACHE_DIR": str(engine.root / "restic-cache"),
        }

    def deploy(self, name: str, services: dict[str, Any], **more: Any) -> None:
        (self.folder / name).mkdir(exist_ok=True)
        (self.folder / name / "compose.yaml").write_text(json.dumps({"services": services, **more}))
        self.run(f"cd {name} && docker compose up -d --wait")

    def start(self, script: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [*self.engine.enter_host, "bash", "-eo", "pipefail", "-c", script], cwd=self.folder, env=self.environment,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
            text=True,
        )  # fmt: skip

    def finish(self, process: subprocess.Popen[str], code: int = 0) -> str:
        """Expect an exit code, and return the output."""
        try:
            output = process.communicate(timeout=2 * COMMAND_S)[0]
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        print(process.args, output, sep="\n")
        assert process.returncode == code and "Traceback" not in output + self.engine.log.read_text(), output
        return output

    def run(self, script: str, code: int = 0) -> str:
        return self.finish(self.start(script), code)

    def conditions(self) -> dict[str, str]:
        """Return the cause of each condition `backup`, by its project."""
        conditions = json.loads(self.engine.request("GET", "/health")[1])["Conditions"]
        return {condition["Subject"]: condition["Cause"] for condition in conditions if condition["Kind"] == "backup"}

    def groups(self, project: str) -> list[int]:
        """Return the number of backups in each of a project's groups, oldest first."""
        snapshots = json.loads(self.run(f"restic snapshots --json --tag project={project}"))
        return list(Counter(tuple(sorted(snapshot["tags"])) for snapshot in snapshots).values())

    def take_dates_from_variable(self) -> None:
        """Let each backup have the time that the variable NIGHT has."""
        restic = self.programs / "restic"
        dated = 'case "$*" in *--no-scan*) set -- "$2" --time "$NIGHT" "$1" "${@:3}";; esac'
        script = f'#!/bin/bash\n{dated}\nexec {restic.readlink()} "$@"\n'
        restic.unlink()
        restic.write_text(script)
        restic.chmod(0o755)

    def slow_down(self, words: str) -> Path:
        """Let each restic with these words wait at its start while the returned file exists. It then has a line."""
        gate = self.folder / "gate"
        gate.write_text("")
        restic = self.programs / "restic"
        wait = f"if [ -e {gate} ]; then echo $$ >> {gate}; fi; while [ -e {gate} ]; do sleep 0.1; done"
        script = f'#!/bin/sh\ncase "$*" in *{words}*) {wait};; esac\nexec {restic.readlink()} "$@"\n'
        restic.unlink()
        restic.write_text(script)
        restic.chmod(0o755)
        return gate

    @contextmanager
    def backing_up_to_neighbour(self) -> Iterator[list[subprocess.Popen[bytes]]]:
        """Reach the repository with SFTP over a cable, without SSH's encryption. Yield the processes of the server."""
        if not SFTP_SERVER.exists():
            pytest.skip("no sftp-server: run scripts/fetch-tools.sh")
        ssh = self.programs / "ssh"
        relay = f"exec 3<>/dev/tcp/{OUTSIDE_ADDRESS}/22; cat <&0 >&3 & cat <&3 & wait -n; kill $(jobs -p) 2>/dev/null"
        ssh.write_text(f"#!/bin/sh\nexec nsenter --net=/run/netns/{self.engine.name} bash -c '{relay}'\n")
        ssh.chmod(0o755)
        self.environment["RESTIC_REPOSITORY"] = f"sftp:backup@vault.example:{self.folder}/repository"
        sessions: list[subprocess.Popen[bytes]] = []

        def serve() -> None:
            with suppress(OSError):
                while True:
                    with listener.accept()[0] as connection:
                        sessions.append(
                            subprocess.Popen([SFTP_SERVER], stdin=connection.fileno(), stdout=connection.fileno())
                        )

        with neighbour(self.engine) as other:
            with standing_in(other.name):
                listener = socket.create_server((OUTSIDE_ADDRESS, 22))
            thread = threading.Thread(target=serve)
            thread.start()
            try:
                yield sessions
            finally:
                listener.shutdown(socket.SHUT_RDWR)
                thread.join()
                listener.close()
                for session in sessions:
                    session.kill()
                    session.wait()


@contextmanager
def running_server(folder: Path, *flags: str, is_current: bool = False) -> Iterator[Server]:
    with running_engine(*flags) as engine:
        yield Server(engine, folder, is_current=is_current)
