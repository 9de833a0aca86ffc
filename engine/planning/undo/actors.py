"""Reads from the actor of a request (`Cause.actor`) who has made it, and with which program. Pure."""

from __future__ import annotations

SSH_SERVERS = frozenset({"sshd", "sshd-session"})


def user_of(actor: str) -> str:
    """Return who made a request: a login (also through sudo), a container, a certificate's name, or an address."""
    kind, _, rest = actor.partition(":")
    if kind == "tls":
        return f"{rest} (TLS)"
    if kind == "tcp":
        return rest.rpartition(":")[0]
    if container := container_of(actor):
        return f"container {container}"
    fields = _fields(actor)
    return fields.get("login") or fields.get("user") or (f"user {fields['uid']}" if "uid" in fields else actor)


def container_of(actor: str) -> str:
    """Return the name of a client's container, or its short id if it has none; "" if no container is known."""
    name, colon, short_id = _fields(actor).get("container", "").partition(":")
    return (name or short_id) if colon else ""


def program_of(actor: str) -> str:
    """Return the file name of a local client's program, or ""."""
    return _fields(actor).get("exe", "").removesuffix(r"\x20(deleted)").rpartition("/")[2]


def client_of(actor: str) -> str:
    """Return the actor without what differs between the connections of one remote command.

    That is the port of a TCP client, and with `ssh://` the id of the process that the SSH server starts for each.
    """
    if actor.startswith("tcp:"):
        return actor.rpartition(":")[0]
    fields = _fields(actor)
    return actor.replace(f" pid={fields.get('pid')} ", " ") if fields.get("parent") in SSH_SERVERS else actor


def _fields(actor: str) -> dict[str, str]:
    words = actor.split(" ") if actor.startswith("uid=") else []
    return {name: value for name, _, value in (word.partition("=") for word in words)}
