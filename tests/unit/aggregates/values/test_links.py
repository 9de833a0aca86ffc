"""The syntax of links, and the environment variables and hosts entries of a linked container."""

import pytest

from engine.aggregates.values.container.etc_files import hosts, relinked
from engine.aggregates.values.container.links import parse_link, variables
from engine.lib.errors import Rejected


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("db", ("db", "db")),
        ("db:database", ("db", "database")),
        ("/db:/web/database", ("db", "database")),
    ],
)
def test_a_link_is_a_container_and_an_alias(text: str, meant: tuple[str, str]) -> None:
    assert parse_link(text) == meant


@pytest.mark.parametrize("text", ["", "db:", ":database", "a:b:c"])
def test_invalid_links_are_refused(text: str) -> None:
    with pytest.raises(Rejected, match="links"):
        parse_link(text)


def test_variables_describe_ports_and_environment() -> None:
    """TCP first, each port separately, without HOME and PATH."""
    environment = variables("/web/my-db", "172.17.0.2", ("PATH=/bin", "PASS=a=b", "FLAG"), ("53/udp", "5432/tcp"))
    assert environment == (
        "MY_DB_PORT=tcp://172.17.0.2:5432",
        "MY_DB_PORT_5432_TCP=tcp://172.17.0.2:5432",
        "MY_DB_PORT_5432_TCP_ADDR=172.17.0.2",
        "MY_DB_PORT_5432_TCP_PORT=5432",
        "MY_DB_PORT_5432_TCP_PROTO=tcp",
        "MY_DB_PORT_53_UDP=udp://172.17.0.2:53",
        "MY_DB_PORT_53_UDP_ADDR=172.17.0.2",
        "MY_DB_PORT_53_UDP_PORT=53",
        "MY_DB_PORT_53_UDP_PROTO=udp",
        "MY_DB_NAME=/web/my-db",
        "MY_DB_ENV_PASS=a=b",
    )


def test_consecutive_ports_are_also_listed_as_a_range() -> None:
    environment = variables("/web/db", "10.0.0.1", (), ("82/tcp", "80/tcp", "81/tcp", "90/tcp"))
    assert "DB_PORT=tcp://10.0.0.1:80" in environment
    assert "DB_PORT_80_TCP_START=tcp://10.0.0.1:80" in environment
    assert "DB_PORT_80_TCP_PORT_END=82" in environment
    assert not any("90_TCP_START" in variable for variable in environment)


def test_a_link_without_ports_sets_only_the_name_variable() -> None:
    assert variables("/web/db", "10.0.0.1", (), ()) == ("DB_NAME=/web/db",)


def test_a_new_address_takes_the_place_of_the_old_one_and_nothing_else_changes() -> None:
    """Lines that the engine did not write are kept, even with the same name."""
    text = hosts(
        hostname="web",
        addresses=["172.17.0.3"],
        extra_hosts=["database:10.9.9.9"],
        linked=[("172.17.0.2", "database 0123 db"), ("fd00::2", "database 0123 db")],
    )
    moved = relinked(text, "database", [("172.17.0.7", "database 0123 db")])
    assert moved == text.replace("172.17.0.2\t", "172.17.0.7\t").replace("fd00::2\tdatabase 0123 db\n", "")
    assert relinked("# mine\n", "database", [("172.17.0.7", "database 0123 db")]) == (
        "# mine\n172.17.0.7\tdatabase 0123 db\n"
    )
