"""Who caused an event, as the page shows it."""

import pytest

from replay.report.actors import Party, page_actor


@pytest.mark.parametrize(
    ("party", "actors"),
    [
        (Party("person", "carol"), ["uid=7 pid=1 user=carol exe=/bin/curl", "uid=0 pid=2 user=root login=carol"]),
        (Party("person", "carol (TLS)"), ["tls:carol", "manager:abc tls:carol"]),
        (Party("person", "10.0.0.7"), ["tcp:10.0.0.7:4000", "tcp:10.0.0.7:4001"]),
        (Party("container", "ci"), ["uid=0 pid=1 container=ci:4f5e2a01bc9d", "uid=7 pid=2 container=ci:0a0a0a0a0a0a"]),
        (Party("console", "the console"), ["uid=0 via=console for=::1", "uid=7 via=console for=10.0.0.7"]),
        (Party("engine", "the engine"), ["reactor:restart", "reactor:lifecycle", "node:abc"]),
    ],
)
def test_all_processes_and_connections_of_a_party_are_one_entry(party: Party, actors: list[str]) -> None:
    assert {page_actor(actor).party for actor in actors} == {party}


def test_a_proxy_is_shown_with_its_client_and_is_not_the_console() -> None:
    proxy = page_actor("uid=0 pid=4 user=root exe=/usr/bin/python3 for=10.0.0.7")
    assert proxy.text == "uid 0 (root), for a client at 10.0.0.7, by /usr/bin/python3 (pid 4)"
    assert proxy.party == Party("person", "root")
