"""Gives short names to whoever caused an event: `carol (as root)`, `the container watchtower`, `the engine`."""

from engine.aggregates.values.actor import Actor, ActorKind, parse_actor
from engine.lib.gocompat import regexp

_BEGINNING = regexp.compile(r"(^|\. )(user \d|a client at |the engine |the container )")
USUAL_CLIENT = "docker"
"""This program is not mentioned."""
PROGRAM_LENGTH_MAX = 40


def is_person(actor: str) -> bool:
    """Return whether an event's actor is external, such as a user or a script, and not the engine or a swarm node."""
    return parse_actor(actor).kind not in (ActorKind.REACTOR, ActorKind.NODE)


def is_container(actor: str, container_id: str) -> bool:
    """Return whether the actor is a process in the container with this full id."""
    short_id = parse_actor(actor).container_id
    return bool(short_id) and container_id.startswith(short_id)


def person(actor: str) -> str:
    """Return a short name for whoever caused an event, such as `carol (as root)` or `the engine`."""
    who = parse_actor(actor)
    match who.kind:
        case ActorKind.PROCESS:
            return _name_of_process(who)
        case ActorKind.REACTOR:
            return "the engine"
        case ActorKind.TLS:
            return f"{who.name} (by TLS certificate)"
        case ActorKind.TCP:
            return f"a client at {who.name}"
        case _:
            return actor


def process_of(actor: str) -> str:
    """Describe the local process that caused an event, as in `/usr/bin/curl (pid 412), run by cleanup.sh`.

    The result is "" if the actor names no process.
    """
    who = parse_actor(actor)
    if who.pid is None and not who.exe:
        return ""
    pid = "" if who.pid is None else f" (pid {who.pid})"
    parent = f", run by {who.parent}" if who.parent else ""
    container = " ".join(filter(None, (who.container_name, who.container_id and f"({who.container_id})")))
    program = who.exe or ("an unidentified process" if who.is_unidentified else "a process")
    return f"{program}{pid}{parent}" + (f" in the container {container}" if container else "")


def on_behalf_of(who: Actor) -> str:
    """Say for whom a process has acted, as in `in the console, from 10.0.0.7`; "" if it has named nobody."""
    if who.is_console:
        return f"in the console, from {who.forwarded_for}"
    return f"for a client at {who.forwarded_for}" if who.forwarded_for else ""


def as_sentences(text: str) -> str:
    """Capitalise phrases such as `the engine` where they begin a sentence. Names, such as `carol`, stay as they are."""
    return _BEGINNING.sub(lambda match: match[1] + match[2].capitalize(), text)


def _name_of_process(who: Actor) -> str:
    client = on_behalf_of(who)
    if who.container:
        return f"the container {who.container}" + (f" ({client})" if client else "")
    account = who.user or f"user {who.uid}"
    how = [f"as {account}"] if who.login else []
    if who.is_unidentified:
        how.append("unidentified process")
    if who.program not in ("", USUAL_CLIENT) and not who.is_console:
        how.append(f"with {who.program[:PROGRAM_LENGTH_MAX]}")
    if client:
        how.append(client)
    name = who.login or account
    return f"{name} ({', '.join(how)})" if how else name
