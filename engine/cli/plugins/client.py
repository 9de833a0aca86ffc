"""Sends requests to the engine that the docker CLI has chosen.

Each connection is a process `docker system dial-stdio` with the user's global options. Contexts, TLS and ssh therefore
work as they do for the CLI's own commands. Starting it costs far more than a request, so connections are reused.
"""

import http.client
import json
import os
import select
import shutil
import socket
import subprocess
import time
import weakref
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Any
from urllib.parse import urlencode

from engine.cli.plugins.credentials import registry_headers

DIALER_EXIT_S = 5.0
IDLE_S_MAX = 2.0
"""A connection that was idle for longer is not reused, because a router on the way may have dropped it in silence."""

Query = Mapping[str, str | bool | Sequence[str]]
"""Empty and false values are left out, and a list repeats its key."""


class CommandError(Exception):
    """The command has failed. The message is for the user."""


class NotFoundError(CommandError):
    """The engine has answered with 404."""


class ForbiddenError(CommandError):
    """The engine has answered with 403."""


_ERROR_TYPES: dict[int, type[CommandError]] = {
    HTTPStatus.NOT_FOUND: NotFoundError,
    HTTPStatus.FORBIDDEN: ForbiddenError,
}


class ConnectionLostError(CommandError):
    """The engine cannot be reached, or has gone during the request."""


class Client:
    """A client of one engine. Its methods raise CommandError.

    Args:
        cli: The program `docker`.
        global_options: What the user wrote between `docker` and the plugin's name.
    """

    def __init__(self, cli: str, global_options: Sequence[str] = ()) -> None:
        self.global_options = global_options
        self.docker = (cli, *global_options)
        """The beginning of a command line for the same engine."""
        self._dialer = (*self.docker, "system", "dial-stdio")
        self._idle: list[_Connection] = []

    def without_options(self) -> Client:
        """Return a client for a process of another user, which has neither our options nor our PATH."""
        return Client(os.path.abspath(shutil.which(self.docker[0]) or self.docker[0]))

    def json(self, method: str, path: str, query: Query | None = None, body: Iterable[bytes] | None = None) -> Any:
        """Return the JSON document of a response, or None if it has no body."""
        with self.request(method, path, query, body) as response:
            return json.loads(response.read() or "null")

    def post_json(self, path: str, document: object, query: Query | None = None, registries: Sequence[str] = ()) -> Any:
        """Like `json`, for a request whose body is a JSON document. It has the credentials for the `registries`."""
        headers = {"Content-Type": "application/json", **registry_headers(registries, self.global_options)}
        with self.request("POST", path, query, [json.dumps(document).encode()], headers) as response:
            return json.loads(response.read() or "null")

    def post_with_credentials(self, path: str, query: Query) -> Any:
        """Like `json`, for a request that may pull images. A dry run tells which registries need credentials."""
        dry_run = self.json("POST", path, {**query, "dry-run": True})
        if query.get("dry-run"):
            return dry_run
        headers = registry_headers(dry_run.get("Registries", ()), self.global_options)
        with self.request("POST", path, query, headers=headers) as response:
            return json.loads(response.read())

    def messages(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        document: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> Generator[dict[str, Any]]:
        """Yield the messages of a progress stream. One with an error raises it. `document` is the request's body."""
        body = None if document is None else [json.dumps(document).encode()]
        headers = {**(headers or {}), **({"Content-Type": "application/json"} if body else {})}
        with self.request(method, path, query, body, headers) as response:
            # Unlike `readline`, `read1` raises an error if the stream is cut off.
            pending = b""
            while chunk := response.read1():
                *lines, pending = (pending + chunk).split(b"\n")
                for message in map(json.loads, lines):
                    if "error" in message:
                        raise CommandError(f"Error response from daemon: {message['error']}")
                    yield message

    @contextmanager
    def request(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        body: Iterable[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Iterator[http.client.HTTPResponse]:
        """Send a request, and yield its response if that is a success."""
        parameters = {key: "1" if value is True else value for key, value in (query or {}).items() if value}
        target = f"{path}?{urlencode(parameters, doseq=True)}" if parameters else path
        with self._connection() as connection:
            connection.is_reusable = is_sent = False
            with suppress(BrokenPipeError, ConnectionResetError):  # An error's response can precede the body's end.
                connection.request(method, target, body, headers or {})
                is_sent = True
            response = connection.getresponse()
            if response.status >= HTTPStatus.BAD_REQUEST:
                raise _ERROR_TYPES.get(response.status, CommandError)(self._error_of(response, path))
            yield response
            connection.is_reusable = is_sent and response.isclosed() and not response.will_close

    def _error_of(self, response: http.client.HTTPResponse, path: str) -> str:
        if response.status == HTTPStatus.NOT_FOUND and path != "/version" and not self._is_ishmael():
            return (
                "This command needs the Ishmael engine. "
                "If Docker also runs on this host, set DOCKER_HOST=unix:///run/ishmael.sock."
            )
        text = response.read().decode(errors="replace")
        with suppress(ValueError, LookupError, TypeError):
            text = json.loads(text)["message"]
        return f"Error response from daemon: {text.strip()}"

    def _is_ishmael(self) -> bool:
        components = self.json("GET", "/version").get("Components") or ()
        return any(component.get("Name") == "Ishmael" for component in components)

    @contextmanager
    def _connection(self) -> Iterator[_Connection]:
        connection = self._take_idle() or _Connection(self._dialer)
        try:
            yield connection
        except (http.client.HTTPException, ConnectionResetError) as error:
            raise ConnectionLostError(connection.complaint() or "The connection to the engine was lost.") from error
        finally:
            if connection.is_reusable:
                connection.idle_since = time.monotonic()
                self._idle.append(connection)
            else:
                connection.close()  # also its unread response
                connection.hang_up()

    def _take_idle(self) -> _Connection | None:
        """Return a connection that this process has used before, and that the engine has not closed since."""
        with suppress(IndexError):
            while not (connection := self._idle.pop()).is_alive():
                connection.hang_up()
            return connection
        return None


class _Connection(http.client.HTTPConnection):
    """A connection through a dialer. Its process is ended when the program exits, at the latest."""

    def __init__(self, dialer_command: Sequence[str]) -> None:
        super().__init__("localhost")
        self.is_reusable = False
        self.idle_since = 0.0
        self.sock, theirs = socket.socketpair()
        with theirs:
            fd = theirs.fileno()
            self._dialer = subprocess.Popen(dialer_command, stdin=fd, stdout=fd, stderr=subprocess.PIPE, text=True)
        self._owner = os.getpid()
        self.hang_up = weakref.finalize(self, _end_dialer, self.sock, self._dialer, self._owner)

    def is_alive(self) -> bool:
        """Return whether an idle connection can take a request. A forked process must not use its parent's."""
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        is_recent = time.monotonic() - self.idle_since < IDLE_S_MAX
        return self._owner == os.getpid() and is_recent and not poll.poll(0)

    def complaint(self) -> str:
        """Return what the dialer has printed before it exited."""
        with suppress(subprocess.TimeoutExpired):
            return self._dialer.communicate(timeout=DIALER_EXIT_S)[1].strip()
        return ""


def _end_dialer(sock: socket.socket, dialer: subprocess.Popen[str], owner: int) -> None:
    sock.close()
    if owner == os.getpid():
        dialer.kill()
        dialer.communicate()
