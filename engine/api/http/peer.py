"""Identifies the client of a request for the log: SO_PEERCRED, its container, and the correlation id."""

import contextlib
import functools
import os
import pwd
import secrets
import socket
import struct
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from msgspec.structs import replace

from engine.aggregates.system.refusal import DENIED
from engine.aggregates.values.actor import CONSOLE_AGENT, Actor, ActorKind, format_actor
from engine.aggregates.values.ids import short
from engine.aggregates.values.traceparent import traceparent
from engine.config import rootless
from engine.drivers.interfaces.host import ClientIdentifier
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.files import closing_fd
from engine.lib.gocompat import regexp
from engine.lib.printable import printable
from engine.lib.sockets.peer_groups import supplementary_groups

LOGINUID_UNSET = 0xFFFFFFFF
_WRAPPERS = frozenset({"docker", "doas", "find", "flock", "parallel", "runuser", "sudo", "time", "timeout", "xargs"})
_WRAPPERS_MAX = 4
_ADDRESS = regexp.compile(r"[0-9a-fA-F.:]{2,45}")
_SCRIPT_DESCRIPTORS = {"bash": (255,), "dash": (10,), "sh": (10, 255)}
"""Where shells keep their script open."""


class Origin(NamedTuple):
    """Where a local client runs. If both fields are empty, it is a process of the host.

    Attributes:
        container_id: The id of the client's container.
        error: Why the engine cannot tell whether it runs in a container.
    """

    container_id: str = ""
    error: str = ""


class ContainerLookup(NamedTuple):
    """Finds the id and the name of a client's container.

    Attributes:
        name_of: Returns the current name for an id; "" for what has none, such as a plugin.
    """

    identifier: ClientIdentifier
    name_of: Callable[[str], str]


class Peer:
    """The process at the other end of a connection.

    Its details are read from /proc only when they are needed: most requests only read, and only commands record their
    actor.
    """

    def __init__(
        self,
        *,
        uid: int = -1,
        gid: int = -1,
        pid: int = 0,
        address: str = "",
        sock: Any = None,
        lookup: ContainerLookup | None = None,
    ) -> None:
        self.uid = uid
        self.gid = gid
        self.pid = pid
        self.address = address
        self.certificate = self.common_name = ""
        """The certificate (PEM) and the common name of a client that TLS has verified."""
        self._socket = sock
        self._lookup = lookup

    @classmethod
    def of(cls, sock: Any, lookup: ContainerLookup | None = None) -> Peer:
        """Create from a connected socket. A unix socket has the credentials of the process that connected."""
        if sock.family == socket.AF_UNIX:
            pid, uid, gid = struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            return cls(uid=uid, gid=gid, pid=pid, sock=sock, lookup=lookup)
        host, port = sock.getpeername()[:2]
        return cls(address=f"{host}:{port}")

    def groups(self) -> tuple[int, ...]:
        """Return all groups that the client of an open unix socket had when it connected. Raises OSError."""
        return (self.gid, *supplementary_groups(self._socket.fileno()))

    @functools.cached_property
    def origin(self) -> Origin:
        """Where the process that connected runs, as of the first use."""
        if self._lookup is None:
            return Origin()
        try:
            return Origin(container_id=self._lookup.identifier.container_of(self._socket, self.pid))
        except DriverError as error:
            return Origin(error=error.message)

    def identify(self) -> str:
        """Return the id of the client's container, or "" for a process of the host, to decide what it may do.

        Raises:
            Rejected: The engine cannot tell. A container can cause that, by connecting from a process that then ends.
        """
        container_id, error = self.origin
        if error:
            raise Rejected(Reason.FORBIDDEN, f"{DENIED}the client cannot be identified: {error}")
        return container_id

    @property
    def container_name(self) -> str:
        """The current name of its container; "" if there is none."""
        return self._lookup.name_of(self.origin.container_id) if self._lookup is not None else ""

    def actor_for(self, forwarded: str, user_agent: str) -> str:
        """Return the client as the log records it.

        A local process may name its own client in X-Forwarded-For, which adds `for=10.0.0.7`. If its User-Agent
        is that of the console, `via=console` is added too. Both are only its claims: they are recorded, and grant
        nothing.
        """
        if self.certificate:
            return format_actor(Actor(kind=ActorKind.TLS, name=printable(self.common_name)))
        if self.address:
            host, _, port = self.address.rpartition(":")
            return format_actor(Actor(kind=ActorKind.TCP, name=host, port=port))
        client = forwarded.rpartition(",")[2].strip()
        if not client or not _ADDRESS.fullmatch(client):
            return format_actor(self._process)
        return format_actor(replace(self._process, forwarded_for=client, is_console=user_agent == CONSOLE_AGENT))

    @functools.cached_property
    def _process(self) -> Actor:
        """Unknown parts are omitted, and all parts about the process if it has ended."""
        uid, gid = (self.uid == 0 and rootless.owner()) or (self.uid, self.gid)
        actor = Actor(kind=ActorKind.PROCESS, uid=uid, gid=gid, pid=self.pid)
        container_id, error = self.origin
        if container_id:  # The host's users and logins say nothing about it.
            name = self.container_name
            return replace(actor, container_name=name, container_id=short(container_id), exe=_program_of(self.pid))
        if error:  # The pid may be another process's by now.
            return replace(actor, is_unidentified=True, user=user_name(uid))
        login = parent = ""
        with contextlib.suppress(OSError, ValueError):
            login_uid = int(_read(f"/proc/{self.pid}/loginuid"))
            if login_uid not in (self.uid, LOGINUID_UNSET):
                login = user_name(login_uid) or str(login_uid)
        with contextlib.suppress(OSError, ValueError):
            parent = _escaped(_caller_of(self.pid))
        return replace(actor, user=user_name(uid), login=login, parent=parent, exe=_program_of(self.pid))


def _program_of(pid: int) -> str | None:
    """Return the path of a process's program; None if it cannot be read.

    A rootless engine may not read the path for a process outside its user namespace, so it records only the name.
    """
    with contextlib.suppress(OSError):
        try:
            return _escaped(os.readlink(f"/proc/{pid}/exe"))
        except PermissionError:
            return _escaped(os.fsdecode(_read(f"/proc/{pid}/comm")[:-1]))
    return None


def _caller_of(pid: int) -> str:
    """Return the name of the nearest ancestor that does more than run a command, or that of its script.

    Command lines are not read: they may have secrets, and their owner can make the read wait.

    Raises:
        OSError: A process has ended.
        ValueError: Its status names no parent.
    """
    for _ in range(_WRAPPERS_MAX):
        pid = int(_read(f"/proc/{pid}/status").partition(b"\nPPid:")[2].partition(b"\n")[0])
        name = os.fsdecode(_read(f"/proc/{pid}/comm")[:-1])
        if name not in _WRAPPERS:
            break
    for fd in _SCRIPT_DESCRIPTORS.get(name, ()):
        with contextlib.suppress(OSError):
            path = os.readlink(f"/proc/{pid}/fd/{fd}")
            if path.startswith("/") and not path.startswith("/dev/"):
                return os.path.basename(path)
    return name


def _escaped(value: str) -> str:
    # The client chooses the value, so it must not look like other fields or another line.
    return printable(value).replace(" ", r"\x20")


def _read(path: str) -> bytes:
    """Read the first lines of a file in /proc. A `Path` takes three times as long, for every client with a command."""
    with closing_fd(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as fd:
        return os.read(fd, 256)


@functools.lru_cache(maxsize=256)
def user_name(uid: int) -> str:
    """Return a user's name from the host's user database, cached; "" if there is none, or if it contains a space."""
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError, OSError:
        return ""
    return "" if any(character.isspace() for character in name) else name


def correlation_of(headers: Iterable[tuple[bytes, bytes]]) -> str:
    """Return the trace id of a W3C `traceparent`, an `X-Request-Id`, or 16 random bytes in hex."""
    ids = {name.lower(): value for name, value in headers if name.lower() in (b"traceparent", b"x-request-id")}
    if trace := traceparent(ids.get(b"traceparent", b"").decode("latin-1")):
        return trace["trace"]
    return ids.get(b"x-request-id", b"").decode("latin-1")[:128] or secrets.token_hex(16)
