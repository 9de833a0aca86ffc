"""Only a process of the host gives a record or a recipe its user."""

import pytest

from engine.aggregates.values.actor import parse_actor


@pytest.mark.parametrize(
    ("actor", "uid"),
    [
        ("uid=1000 gid=1000 pid=7 user=alice exe=/usr/bin/docker", 1000),
        ("uid=0 gid=0 pid=7 container=dockge:0123456789ab exe=/usr/bin/docker", None),
        ("uid=0 gid=0 pid=7 container=? user=root", None),
        ("uid=0 gid=0 pid=7 user=root exe=/usr/sbin/haproxy for=10.0.0.7", None),
        ("tls:uid=0", None),
        ("tcp:127.0.0.1:5333", None),
    ],
)
def test_a_client_in_a_container_or_on_the_network_is_no_user_of_the_host(actor: str, uid: int | None) -> None:
    assert parse_actor(actor).host_user == uid
