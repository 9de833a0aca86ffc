"""Links between containers: legacy links on the default bridge, and names on user-defined networks."""

import pytest

from tests.support.commands.containers import ask, create
from tests.support.commands.links import SLEEP, address, run
from tests.support.engine import Engine

pytestmark = pytest.mark.root


def hosts(engine: Engine, name: str) -> dict[str, str]:
    """Return the address of each first name."""
    lines = engine.out("exec", name, "cat", "/etc/hosts").splitlines()
    return {fields[1]: fields[0] for fields in map(str.split, lines)}


def names(engine: Engine, name: str) -> list[str]:
    rows = engine.json("/containers/json?all=1")
    return next(list(row["Names"]) for row in rows if f"/{name}" in row["Names"])


@pytest.mark.slow
def test_a_linked_container_is_known_by_alias_hostname_and_name(engine: Engine) -> None:
    """/etc/hosts, and variables with ports and environment, in the process and in execs; also in inspect and
    ps."""
    run(engine, "db", "--hostname", "store", "--expose", "5432", "-e", "PASSWORD=quiet42")
    engine.cli("run", "-d", "--name", "web", "--link", "db:my-db", "-e", "MY_DB_NAME=mine", *SLEEP)
    where = address(engine, "db")
    assert f"{where}\tmy-db store db" in engine.out("exec", "web", "cat", "/etc/hosts")
    assert engine.cli("exec", "web", "ping", "-c", "1", "my-db", check=False).returncode == 0
    process = engine.out("exec", "web", "cat", "/proc/1/environ").split("\0")
    for environment in (engine.out("exec", "web", "env").splitlines(), process):
        assert f"MY_DB_PORT_5432_TCP=tcp://{where}:5432" in environment
        assert "MY_DB_ENV_PASSWORD=quiet42" in environment
        assert "MY_DB_NAME=mine" in environment, "the container's own come first"
    document = engine.json("/containers/web/json")
    assert document["HostConfig"]["Links"] == ["/db:/web/my-db"]
    assert not any("quiet42" in variable for variable in document["Config"]["Env"])
    assert names(engine, "db") == ["/db", "/web/my-db"]
    assert engine.out("ps", "--format", "{{.Image}} {{.Names}}", "--filter", "name=web/my-db") == "busybox db"
    assert engine.json("/containers/web/my-db/json")["Name"] == "/db"
    written = b"".join(file.read_bytes() for file in engine.data_root.glob("events.db*"))
    assert b"my-db" in written
    assert b"quiet42" not in written


def test_a_link_on_the_default_bridge_gives_a_warning(engine: Engine) -> None:
    run(engine, "db")
    assert "Links on the default bridge network are deprecated" in engine.cli("create", "--link=db", "busybox").stderr


def test_an_exec_needs_the_linked_container_to_run(engine: Engine) -> None:
    run(engine, "db")
    run(engine, "web", "--link", "db")
    engine.cli("kill", "db")
    assert "Cannot link to a non running container" in engine.cli("exec", "web", "true", check=False).stderr


@pytest.mark.slow
def test_etc_hosts_follows_a_linked_container_to_its_new_address(engine: Engine) -> None:
    """While the linking container runs; other lines of the file are kept."""
    run(engine, "db")
    run(engine, "web", "--link", "db")
    engine.cli("exec", "web", "sh", "-c", "echo 10.1.2.3 mine >> /etc/hosts")
    before = address(engine, "db")
    engine.cli("stop", "-t", "0", "db")
    for verb in ("disconnect", "connect"):  # Otherwise its last address would be kept for it.
        engine.cli("network", verb, "bridge", "db")
    engine.cli("rename", "db", "parked")
    run(engine, "other")
    engine.cli("rename", "parked", "db")
    engine.cli("start", "db")
    after = address(engine, "db")
    assert after != before
    assert hosts(engine, "web")["db"] == after
    assert hosts(engine, "web")["mine"] == "10.1.2.3"


def test_invalid_links_are_refused(engine: Engine) -> None:
    """Refused at create with Docker's message, and nothing is created."""
    run(engine, "shared", "--network", "host")
    for host, message in (
        ({"Links": ["nobody:x"]}, "could not get container for nobody: No such container: nobody"),
        ({"Links": ["web"]}, "could not get container for web: No such container: web"),
        ({"Links": ["a:b:c"]}, "bad format for links: a:b:c"),
        (
            {"Links": ["shared"]},
            "conflicting options: host type networking can't be used with links. This would result in undefined "
            "behavior",
        ),
        (
            {"Links": ["shared"], "NetworkMode": "host"},
            "conflicting options: host type networking can't be used with links. This would result in undefined "
            "behavior",
        ),
        (
            {"Links": ["shared"], "NetworkMode": "container:shared"},
            "conflicting options: container type network can't be used with links. This would result in undefined "
            "behavior",
        ),
    ):
        assert create(engine, "web", HostConfig=host) == (400, message)
    assert ask(engine, "GET", "/containers/web/json")[0] == 404


@pytest.mark.slow
def test_a_start_needs_the_linked_container_to_run(engine: Engine) -> None:
    """On the default bridge; the message names a removed container by its former name."""
    engine.cli("create", "--name", "db", *SLEEP)
    engine.cli("create", "--name", "web", "--link", "db:database", *SLEEP)
    message = "Cannot link to a non running container: /db AS /web/database"
    assert ask(engine, "POST", "/containers/web/start") == (500, message)
    engine.cli("network", "create", "back")
    engine.cli("network", "connect", "back", "db")
    engine.cli("network", "disconnect", "bridge", "db")
    engine.cli("start", "db")
    message = "Cannot link to /db, as it does not belong to the default network"
    assert ask(engine, "POST", "/containers/web/start") == (500, message)
    engine.cli("rm", "-f", "db")
    message = "Cannot link to a non running container: /db AS /web/database"
    assert ask(engine, "POST", "/containers/web/start") == (500, message)
    assert engine.json("/containers/web/json")["HostConfig"]["Links"] == ["/db:/web/database"]


def test_a_link_can_be_removed_and_follows_renames(engine: Engine) -> None:
    """`rm --link`, and renaming either container; the containers are not removed."""
    run(engine, "db")
    run(engine, "web", "--link", "db:database")
    engine.cli("rename", "web", "shop")
    engine.cli("rename", "db", "store")
    assert names(engine, "store") == ["/store", "/shop/database"]
    assert engine.json("/containers/shop/json")["HostConfig"]["Links"] == ["/store:/shop/database"]
    message = "Conflict, cannot remove the default link name of the container"
    assert ask(engine, "DELETE", "/containers/store?link=1") == (500, message)
    engine.cli("rm", "--link", "/shop/database")
    engine.wait_for(lambda: "database" not in engine.out("exec", "shop", "cat", "/etc/hosts"))
    assert names(engine, "store") == ["/store"]
    assert engine.json("/containers/shop/json")["HostConfig"]["Links"] is None
    assert ask(engine, "DELETE", "/containers/shop/database?link=1")[0] == 404
    assert "no longer linked as 'database'" in engine.replay("log").stdout


@pytest.mark.slow
def test_linked_containers_are_started_first_with_the_engine(engine: Engine) -> None:
    """In any order of creation."""
    run(engine, "db", "--restart", "always")
    run(engine, "app", "--restart", "always", "--link", "db")
    run(engine, "web", "--restart", "always", "--link", "app")
    engine.kill()
    engine.end_supervisor()
    engine.start()
    engine.wait_for(lambda: all(row["State"] == "running" for row in engine.json("/containers/json?all=1")))
    assert hosts(engine, "web")["app"] == address(engine, "app")


@pytest.mark.slow
def test_links_on_a_user_defined_network_are_private_aliases(engine: Engine) -> None:
    """Only the linking container resolves them; there are no variables and no entries in hosts."""
    engine.cli("network", "create", "back")
    run(engine, "db", "--network", "back", "-e", "PASSWORD=quiet43")
    run(engine, "web", "--network", "back", "--link", "db:database")
    run(engine, "late", "--network", "back")
    assert "Address" in engine.out("exec", "web", "nslookup", "database")
    assert engine.cli("exec", "web", "ping", "-c", "1", "Database.back", check=False).returncode == 0
    assert engine.cli("exec", "late", "ping", "-c", "1", "database", check=False).returncode != 0
    assert "DATABASE" not in engine.out("exec", "web", "env")
    assert "database" not in hosts(engine, "web")
    settings = engine.json("/containers/web/json")
    assert settings["NetworkSettings"]["Networks"]["back"]["Links"] == ["db:database"]
    assert settings["HostConfig"]["Links"] is None
    engine.cli("network", "create", "front")
    run(engine, "third", "--network", "front")
    engine.cli("network", "connect", "--link", "db:store", "back", "third")
    assert engine.cli("exec", "third", "ping", "-c", "1", "store", check=False).returncode == 0
    engine.cli("restart", "-t", "0", "db")
    assert engine.cli("exec", "third", "ping", "-c", "1", "store", check=False).returncode == 0
    assert engine.cli("exec", "web", "ping", "-c", "1", "database", check=False).returncode == 0
