"""Finds the log if `--log` is not given. The running engine is asked first, then its configuration is read."""

from __future__ import annotations

import http.client
import json
import os
import socket
from contextlib import suppress
from pathlib import Path

from engine.config import rootless

USUAL = Path("/var/lib/ishmael")
CONFIGURATION = Path("/etc/ishmael/daemon.json")
SOCKET = "unix:///var/run/docker.sock"
ANSWER_S = 2.0
BESIDE_DOCKER = "unix:///run/ishmael.sock"
PATIENT_S = 30.0
LENGTH_MAX = 16 << 20
LOG = "events.db"


class RefusedError(http.client.HTTPException):
    """A request has failed with an HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def find_log() -> tuple[Path, bool]:
    """Return the path of `events.db`, by default below /var/lib/ishmael, and whether a file was found that no engine
    has named."""
    own = [_configured(Path(rootless.config_file())), Path(rootless.data_root())] if os.geteuid() else []
    named = _of_engine(os.environ.get("DOCKER_HOST") or SOCKET)
    for root in (named, *own, _configured(CONFIGURATION)):
        if root is not None and _is_there(root / LOG):
            return root / LOG, root != named
    return USUAL / LOG, _is_there(USUAL / LOG)


def socket_of(log: Path) -> str:
    """Return the path of the socket of the engine that writes this log; "" if none of the usual ones is."""
    for host in (os.environ.get("DOCKER_HOST") or SOCKET, BESIDE_DOCKER, rootless.host()):
        root = _of_engine(host, PATIENT_S)
        if root is not None and (root / LOG).resolve() == log.resolve():
            return host.removeprefix("unix://")
    return ""


def ask(path: str, target: str, timeout_s: float, method: str = "GET", *, client: str = "") -> bytes:
    """Send a request to the engine at a socket. client: the address for which it is made. Raises RefusedError with the
    engine's words, OSError or HTTPException."""
    connection = _UnixConnection(path, timeout_s)
    try:
        connection.request(method, target, headers={"X-Forwarded-For": client} if client else {})
        response = connection.getresponse()
        body = response.read(LENGTH_MAX)
        if response.status < 400:
            return body
        message = f"the engine answered {response.status}"
        with suppress(ValueError, LookupError, TypeError):
            message = json.loads(body)["message"]
        raise RefusedError(response.status, message)
    finally:
        connection.close()


def _of_engine(host: str, timeout_s: float = ANSWER_S) -> Path | None:
    """Return the data root of the engine at a socket, or None if no engine answers in time."""
    if not host.startswith("unix://"):
        return None
    try:
        return _root(json.loads(ask(host.removeprefix("unix://"), "/info", timeout_s)), "DockerRootDir")
    except (OSError, ValueError, RecursionError, http.client.HTTPException):
        return None


def _configured(file: Path) -> Path | None:
    try:
        return _root(json.loads(file.read_text("utf-8")), "data-root")
    except (OSError, ValueError, RecursionError):
        return None


def _root(document: object, key: str) -> Path | None:
    found = document.get(key) if isinstance(document, dict) else None
    return Path(found) if isinstance(found, str) and found else None


def _is_there(path: Path) -> bool:
    """Return True also for a file that may not be read, so that the error message names the right file."""
    try:
        return path.exists()
    except PermissionError:
        return True


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)
