"""Reads from the actor of a request (`Cause.actor`) who has made it, and with which program. Pure."""

from __future__ import annotations


def user_of(actor: str) -> str:
    """Return who made a request: a user's login (also through sudo), the name in a certificate, or an address."""
    kind, _, rest = actor.partition(":")
    if kind == "tls":
        return f"{rest} (TLS)"
    if kind == "tcp":
        return rest.rpartition(":")[0]
    fields = _fields(actor)
    return fields.get("login") or fields.get("user") or (f"user {fields['uid']}" if "uid" in fields else actor)


def program_of(actor: str) -> str:
    """Return the file name of a local client's program, or ""."""
    return _fields(actor).get("exe", "").removesuffix(r"\x20(deleted)").rpartition("/")[2]


def _fields(actor: str) -> dict[str, str]:
    words = actor.split(" ") if actor.startswith("uid=") else []
    return {name: value for name, _, value in (word.partition("=") for word in words)}
