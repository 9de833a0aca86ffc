"""The stored texts of actors, and their records."""

import pytest

from engine.aggregates.values.actor import Actor, ActorKind, format_actor, parse_actor
from replay.output.people import person


def process(**fields: object) -> Actor:
    return Actor(kind=ActorKind.PROCESS, uid=0, **fields)


STORED = {
    "uid=0": process(),
    "uid=0 gid=0 pid=0 exe=": process(gid=0, pid=0, exe=""),
    "uid=0 gid=5 pid=412 user=root login=carol parent=cleanup.sh exe=/usr/bin/docker for=::1": process(
        gid=5, pid=412, user="root", login="carol", parent="cleanup.sh", exe="/usr/bin/docker", forwarded_for="::1"
    ),
    "uid=0 exe=/a via=console for=::1": process(exe="/a", is_console=True, forwarded_for="::1"),
    "manager:abc tls:carol": Actor(kind=ActorKind.MANAGER, name="abc tls:carol"),
    "uid=0 container=web:4f5e2a01bc9d exe=/a": process(container_name="web", container_id="4f5e2a01bc9d", exe="/a"),
    "uid=0 container=:4f5e2a01bc9d": process(container_id="4f5e2a01bc9d"),
    "uid=0 container=? user=root": process(is_unidentified=True, user="root"),
    "uid=0 exe=/old log login=carol": process(exe="/old log login=carol"),
    "tcp:127.0.0.1:5333": Actor(kind=ActorKind.TCP, name="127.0.0.1", port="5333"),
    "tcp:::1:5333": Actor(kind=ActorKind.TCP, name="::1", port="5333"),
    "tls:carol: uid=0": Actor(kind=ActorKind.TLS, name="carol: uid=0"),
    "reactor:restart": Actor(kind=ActorKind.REACTOR, name="restart"),
    "node:abc": Actor(kind=ActorKind.NODE, name="abc"),
    **{text: Actor(kind=ActorKind.OTHER, name=text) for text in ("", "signal:SIGHUP", "ishmaeld restore", "uid=x")},
}


@pytest.mark.parametrize("text", STORED)
def test_a_stored_text_and_its_record_convert_into_each_other(text: str) -> None:
    assert parse_actor(text) == STORED[text]
    assert format_actor(STORED[text]) == text


@pytest.mark.parametrize("suffix", [" (deleted)", r"\x20(deleted)"])
def test_a_program_keeps_its_name_when_its_file_is_deleted(suffix: str) -> None:
    assert person(f"uid=0 user=root exe=/usr/bin/curl{suffix}") == "root (with curl)"
