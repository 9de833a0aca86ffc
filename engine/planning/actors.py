"""Parses the actor of a request (`Cause.actor`), a text that says who sent it. Pure.

For a local client, the actor names the user and the program. It also helps to group the requests of one command line,
such as the many removals of one `docker compose down`.
"""

from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.values.actor import Actor, ActorKind, parse_actor
from engine.aggregates.values.container.track_record import Requester

SSH_SERVERS = frozenset({"sshd", "sshd-session"})
SINGLE_COMMAND_PROGRAMS = frozenset({"docker", "docker-compose"})
"""Each process of these programs is one command."""
COMMAND_PAUSE_NS_MAX = 3600 * 1_000_000_000
"""The longest pause within a command that is known by its trace or its process. Process ids are used again."""
CLIENT_PAUSE_NS_MAX = 5 * 1_000_000_000
"""Other clients may run for months. Their requests count as one command if no pause is longer than this."""


def user_of(actor: str) -> str:
    """Return who made a request: a login (also through sudo), a container, a certificate's name, or an address."""
    who = parse_actor(actor)
    if who.kind is ActorKind.TLS:
        return f"{who.name} (TLS)"
    if who.kind is ActorKind.TCP:
        return who.name
    if who.kind is not ActorKind.PROCESS:
        return actor
    return f"container {who.container}" if who.container else who.login or who.user or f"user {who.uid}"


def program_of(actor: str) -> str:
    """Return the file name of a local client's program, or ""."""
    return parse_actor(actor).program


def client_of(actor: str) -> Actor:
    """Parse the sender of a request (`actor`), without the details that change from one connection to the next.

    All requests of one remote `docker` command then give equal results. The source port of a TCP client is dropped.
    With `ssh://` the process id is dropped too, because the SSH server starts a new process for each connection.
    """
    who = parse_actor(actor)
    return replace(who, port="", pid=None if who.parent in SSH_SERVERS else who.pid)


def local_pid(actor: str) -> int | None:
    """Return the id of a local client's process; None for a remote one, also behind an SSH server."""
    return client_of(actor).pid or None


def is_same_command(earlier: Cause | Requester, later: Cause | Requester, pause_ns: int) -> bool:
    """Return whether two requests, with this time between them, belong to one command of one user."""
    if earlier.correlation == later.correlation and user_of(earlier.actor) == user_of(later.actor):
        return pause_ns <= COMMAND_PAUSE_NS_MAX
    if earlier.actor == later.actor and program_of(later.actor) in SINGLE_COMMAND_PROGRAMS:
        return pause_ns <= COMMAND_PAUSE_NS_MAX
    return client_of(earlier.actor) == client_of(later.actor) and pause_ns <= CLIENT_PAUSE_NS_MAX
