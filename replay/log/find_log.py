"""Finds the log if `--log` is not given. The running engine is asked first, then its configuration is read."""

import http.client
import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import override

from engine.aggregates.values.actor import CONSOLE_AGENT
from engine.config import rootless

DEFAULT_DATA_ROOT = Path("/var/lib/ishmael")
CONFIGURATION = Path("/etc/ishmael/daemon.json")
SOCKET = "unix:///var/run/docker.sock"
TIMEOUT_S = 2.0
ALTERNATE_SOCKET = "unix:///run/ishmael.sock"
LONG_TIMEOUT_S = 30.0
LENGTH_MAX = 16 << 20
LOG = "events.db"


class HttpStatusError(http.client.HTTPException):
    """A request has failed with an HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def find_log() -> tuple[Path, bool]:
    """Find the log, by default below /var/lib/ishmael.

    Returns:
        The path of `events.db`, and whether it is a guess: a file that exists, but that no engine has named.
    """
    rootless_roots = [_configured(Path(rootless.config_file())), Path(rootless.data_root())] if os.geteuid() else []
    engine_root = _data_root_of(os.environ.get("DOCKER_HOST") or SOCKET)
    for root in (engine_root, *rootless_roots, _configured(CONFIGURATION)):
        if root is not None and _may_exist(root / LOG):
            return root / LOG, root != engine_root
    return DEFAULT_DATA_ROOT / LOG, _may_exist(DEFAULT_DATA_ROOT / LOG)


def socket_of(log: Path) -> str:
    """Find the engine that writes this log, and return the path of its unix socket.

    The engines at the usual socket paths are asked for their data root. The result is "" if none of them has this log.
    """
    for host in (os.environ.get("DOCKER_HOST") or SOCKET, ALTERNATE_SOCKET, rootless.host()):
        root = _data_root_of(host, LONG_TIMEOUT_S)
        if root is not None and (root / LOG).resolve() == log.resolve():
            return host.removeprefix("unix://")
    return ""


def request_engine(path: str, target: str, timeout_s: float, method: str = "GET", *, client: str = "") -> bytes:
    """Like `engine_response`, but return the body, of which at most `LENGTH_MAX` bytes are read."""
    with engine_response(path, target, timeout_s, method, client=client) as response:
        return response.read(LENGTH_MAX)


@contextmanager
def engine_response(
    path: str, target: str, timeout_s: float, method: str = "GET", *, client: str = ""
) -> Iterator[http.client.HTTPResponse]:
    """Send a request to an engine, and yield the response, whose body has not been read.

    Args:
        path: The engine's unix socket.
        target: The path and query.
        timeout_s: The limit for each operation on the socket.
        method: The HTTP method.
        client: The address of the browser on whose behalf the console makes the request.

    Raises:
        HttpStatusError: The engine answered with an error.
        OSError: It cannot be reached.
        HTTPException: Its response is malformed.
    """
    connection = _UnixConnection(path, timeout_s)
    try:
        headers = {"X-Forwarded-For": client, "User-Agent": CONSOLE_AGENT} if client else {}
        connection.request(method, target, headers=headers)
        response = connection.getresponse()
        if response.status < 400:
            yield response
            return
        message = f"the engine answered {response.status}"
        with suppress(ValueError, LookupError, TypeError):
            message = json.loads(response.read(LENGTH_MAX))["message"]
        raise HttpStatusError(response.status, message)
    except OSError as error:
        raise ConnectionError(f"the engine does not answer ({error.strerror or error})") from error
    finally:
        connection.close()


def _data_root_of(host: str, timeout_s: float = TIMEOUT_S) -> Path | None:
    """Return the data root of the engine at a socket, or None if no engine answers in time."""
    if not host.startswith("unix://"):
        return None
    try:
        return _root(json.loads(request_engine(host.removeprefix("unix://"), "/info", timeout_s)), "DockerRootDir")
    except OSError, ValueError, RecursionError, http.client.HTTPException:
        return None


def _configured(file: Path) -> Path | None:
    try:
        return _root(json.loads(file.read_text("utf-8")), "data-root")
    except OSError, ValueError, RecursionError:
        return None


def _root(document: object, key: str) -> Path | None:
    value = document.get(key) if isinstance(document, dict) else None
    return Path(value) if isinstance(value, str) and value else None


def _may_exist(path: Path) -> bool:
    """Return True also for a file that may not be read, so that the error message names the right file."""
    try:
        return path.exists()
    except PermissionError:
        return True


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    @override
    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)
