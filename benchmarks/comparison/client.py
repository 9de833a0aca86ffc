"""A small client of the Docker Engine API. It keeps one connection for each thread, and adds little to the times."""

import http.client
import json
import select
import socket
import struct
import threading
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from benchmarks.comparison.host import IDLE_PROGRAM, BenchmarkError

IMAGE = "bench.test/busybox:1"
"""With a registry in its name, because podman and dockerd complete short names differently."""
TIMEOUT_S = 90


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path) -> None:
        super().__init__("localhost")
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(TIMEOUT_S)
        self.sock.connect(str(self._path))


class Client:
    def __init__(self, socket_path: Path) -> None:
        self.socket_path = socket_path
        self._prefix = ""
        self._local = threading.local()

    def negotiate(self) -> dict[str, str]:
        """Use API 1.41, or the engine's oldest version if that is newer. Return the versions of its components."""
        version = self.get("/version")
        self._prefix = f"/v{max('1.41', version['MinAPIVersion'])}"
        return {component["Name"]: component["Version"] for component in version["Components"]}

    def request(self, method: str, path: str, body: bytes | dict[str, object] | None = None, **query: str) -> bytes:
        """Send a JSON document or a tar archive, and return the whole response.

        Raises:
            BenchmarkError: The engine answered with an error, or not at all.
        """
        if not hasattr(self._local, "connection"):
            self._local.connection = UnixConnection(self.socket_path)
        connection = self._local.connection
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()  # The engine has closed its idle end. The request connects again.
        headers = {"Content-Type": "application/x-tar" if isinstance(body, bytes) else "application/json"}
        payload = json.dumps(body).encode() if isinstance(body, dict) else body
        try:
            connection.request(
                method, self._prefix + path + (f"?{urlencode(query)}" if query else ""), payload, headers
            )
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise BenchmarkError(f"{method} {path}: {error!r}") from error
        if response.status >= 400:
            raise BenchmarkError(f"{method} {path}: {response.status} {content[:500].decode(errors='replace')}")
        return content

    def get(self, path: str, **query: str) -> Any:
        return json.loads(self.request("GET", path, **query))

    def follow(self, path: str, body: bytes | None = None, **query: str) -> None:
        """Post a request whose response is a stream of progress messages, of which one may be an error."""
        _, is_failed, message = self.request("POST", path, body, **query).partition(b'"error"')
        if is_failed:
            raise BenchmarkError(f"POST {path}{message[:500].decode(errors='replace')}")

    def server_pid(self) -> int:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.socket_path))
            return struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]

    def create(self, *command: str, name: str = "", **fields: object) -> str:
        """Create a container on the default bridge, and return its id."""
        config = {"Image": IMAGE, "Cmd": command, "HostConfig": {"NetworkMode": "bridge"}, **fields}
        return json.loads(self.request("POST", "/containers/create", config, name=name))["Id"]

    def start(self, *command: str, **fields: Any) -> str:
        container = self.create(*command, **fields)
        self.request("POST", f"/containers/{container}/start")
        return container

    def start_idle(self) -> str:
        return self.start(IDLE_PROGRAM, "86400")

    def start_checked(self) -> str:
        """Start an idle container with a health check that passes, at the default interval of 30 s."""
        return self.start(IDLE_PROGRAM, "86400", Healthcheck={"Test": ["CMD", "true"]})

    def is_healthy(self, container: str) -> bool:
        return self.get(f"/containers/{container}/json")["State"].get("Health", {}).get("Status") == "healthy"

    def wait(self, container: str) -> None:
        if status := json.loads(self.request("POST", f"/containers/{container}/wait"))["StatusCode"]:
            raise BenchmarkError(f"a container exited with status {status}")

    def remove(self, container: str) -> None:
        self.request("DELETE", f"/containers/{container}")

    def execute(self, container: str, *command: str) -> None:
        config = {"Cmd": command, "AttachStdout": True, "AttachStderr": True}
        exec_id = json.loads(self.request("POST", f"/containers/{container}/exec", config))["Id"]
        self.request("POST", f"/exec/{exec_id}/start", {"Detach": False, "Tty": False})
        if (status := self.get(f"/exec/{exec_id}/json")["ExitCode"]) != 0:
            raise BenchmarkError(f"an exec exited with status {status}")
