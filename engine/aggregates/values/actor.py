"""Describes who caused an event, and converts that description to and from the text in the event log.

The log stores the text in `Cause.actor`. For example, `tls:carol` is a client whose certificate has the name carol.
"""

import enum
import functools

import msgspec

from engine.lib.gocompat import regexp

_PROCESS = regexp.compile(
    r"(?s)uid=(?P<uid>-?\d+)(?: gid=(?P<gid>-?\d+))?(?: pid=(?P<pid>\d+))?(?: container=(?P<container>\?|[^\s:]*:\w+))?"
    r"(?: user=(?P<user>\S+))?(?: login=(?P<login>\S+))?(?: parent=(?P<parent>\S+))?(?P<has_exe> exe=(?P<exe>.*?))?"
    r"(?P<via_console> via=console)?(?: for=(?P<forwarded_for>\S+))?"
)
CONSOLE_AGENT = "ishmael-console"
"""The `User-Agent` with which `replay serve` passes on the request of a browser."""


class ActorKind(enum.Enum):
    """The kind of an actor. Each value is the prefix of the actor's text in the log, such as `tls:` in `tls:carol`."""

    PROCESS = "uid="  # uid=0 gid=0 pid=412 user=root login=carol parent=cleanup.sh exe=/usr/bin/docker
    TCP = "tcp:"  # tcp:127.0.0.1:5333
    TLS = "tls:"  # tls:carol
    REACTOR = "reactor:"  # reactor:restart
    NODE = "node:"
    MANAGER = "manager:"  # manager:NODE_ID tls:carol
    OTHER = ""  # signal:SIGHUP, ishmaeld restore


class Actor(msgspec.Struct, frozen=True, kw_only=True):
    """The client, or the part of the engine, that caused an event.

    The fields from `uid` on describe a client that is a process on this host, as far as the facts are known.

    Attributes:
        name: The host of a TCP client, the common name of a certificate, a reactor's name, a node's id, or any text.
        port: The port of a TCP client.
        container_id: The short id of the process's container.
        is_unidentified: The engine could not tell whether the process runs in a container.
        login: The user who logged in, if that differs from the process's user, as with sudo.
        parent: The script or program that has run the process.
        exe: The path of the process's executable.
        forwarded_for: The client address on whose behalf the process says it acts. The engine does not verify it.
        is_console: The process says that it is the console, and that `forwarded_for` is a browser. The engine does not
            verify that either.
    """

    kind: ActorKind
    name: str = ""
    port: str = ""
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None
    container_name: str = ""
    container_id: str = ""
    is_unidentified: bool = False
    user: str = ""
    login: str = ""
    parent: str = ""
    exe: str | None = None
    forwarded_for: str = ""
    is_console: bool = False

    @property
    def client_of_manager(self) -> str:
        """The text of the actor for whom a manager of the swarm has acted on this node, or ""."""
        return self.name.partition(" ")[2] if self.kind is ActorKind.MANAGER else ""

    @property
    def host_user(self) -> int | None:
        """The uid that the kernel has reported for the client; None unless that is a process of the host."""
        return None if self.container_id or self.is_unidentified or self.forwarded_for else self.uid

    @property
    def container(self) -> str:
        """The name of the container in which the client process runs.

        If the name is unknown, this is the container's short id. It is "" if no container is known.
        """
        return self.container_name or self.container_id

    @property
    def program(self) -> str:
        """The file name of the process's executable, such as `docker`, or "".

        If the file was deleted, the kernel appends ` (deleted)` to its path. That suffix is removed here, also in the
        escaped form that current event logs use.
        """
        return (self.exe or "").removesuffix(r"\x20(deleted)").removesuffix(" (deleted)").rpartition("/")[2]


def format_actor(actor: Actor) -> str:
    """Return the text that stands for an actor in the event log, such as `tls:carol` or `uid=0 gid=0 pid=412`.

    Spaces separate the fields of a process, so the values of these fields must not contain spaces.
    """
    if actor.kind is not ActorKind.PROCESS:
        return f"{actor.kind.value}{actor.name}" + (f":{actor.port}" if actor.port else "")
    container = f"{actor.container_name}:{actor.container_id}" if actor.container_id else None
    fields = {
        "uid": actor.uid,
        "gid": actor.gid,
        "pid": actor.pid,
        "container": "?" if actor.is_unidentified else container,
        "user": actor.user or None,
        "login": actor.login or None,
        "parent": actor.parent or None,
        "exe": actor.exe,
        "via": "console" if actor.is_console else None,
        "for": actor.forwarded_for or None,
    }
    return " ".join(f"{name}={value}" for name, value in fields.items() if value is not None)


@functools.lru_cache(maxsize=256)
def parse_actor(text: str) -> Actor:
    """Parse an actor's text from the event log, such as `tls:carol`.

    A text of an unknown form gives an actor of the kind OTHER, whose name is the whole text.
    """
    kind = next(kind for kind in ActorKind if text.startswith(kind.value))
    rest = text.removeprefix(kind.value)
    if kind is ActorKind.TCP and ":" in rest:
        host, _, port = rest.rpartition(":")
        return Actor(kind=kind, name=host, port=port)
    if kind is not ActorKind.PROCESS:
        return Actor(kind=kind, name=rest)
    if (match := _PROCESS.fullmatch(text)) is None:
        return Actor(kind=ActorKind.OTHER, name=text)
    uid, gid, pid = (int(match[name]) if match[name] else None for name in ("uid", "gid", "pid"))
    container_name, _, container_id = match["container"].partition(":")
    return Actor(
        kind=kind,
        uid=uid,
        gid=gid,
        pid=pid,
        container_name=container_name if container_id else "",
        container_id=container_id,
        is_unidentified=match["container"] == "?",
        user=match["user"],
        login=match["login"],
        parent=match["parent"],
        exe=match["exe"] if match["has_exe"] else None,
        forwarded_for=match["forwarded_for"],
        is_console=bool(match["via_console"]),
    )
