"""Legacy links on a default bridge that isolates its containers (`--icc=false`)."""

from collections.abc import Iterator

import pytest

from tests.support.commands.links import address, run
from tests.support.engine import Engine, running_engine

pytestmark = [pytest.mark.root, pytest.mark.slow]
SERVERS = ("busybox", "sh", "-c", "httpd -p 80 -h /etc; httpd -p 81 -h /etc; exec sleep 1000")


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine("--icc=false") as engine:
        yield engine


def reaches(engine: Engine, name: str, server: str, port: int) -> bool:
    """Whether a container gets a response from the web server of another."""
    ask = f"printf 'GET /hostname HTTP/1.0\\r\\n\\r\\n' | nc -w 1 {server} {port}"
    return "200 OK" in engine.cli("exec", name, "sh", "-c", ask, check=False).stdout


def serve(engine: Engine, name: str, *options: str) -> str:
    """Return the address of a container that listens on 80 and 81."""
    engine.cli("run", "-d", "--name", name, *options, *SERVERS)
    listening = "netstat -ltn | grep -q :81"
    engine.wait_for(lambda: engine.cli("exec", name, "sh", "-c", listening, check=False).returncode == 0)
    return address(engine, name)


def rules(engine: Engine) -> str:
    return engine.in_namespace("nft", "list", "ruleset").stdout


def test_a_link_opens_the_exposed_ports_and_nothing_else(engine: Engine) -> None:
    """From the start of the linking container until its end."""
    db = serve(engine, "db", "--expose", "80")
    stranger = serve(engine, "stranger", "--expose", "80")
    web = serve(engine, "web", "--link", "db")
    assert reaches(engine, "web", db, 80)
    for name, server, port in (
        ("web", db, 81),
        ("web", stranger, 80),
        ("db", web, 80),
        ("stranger", db, 80),
        ("stranger", web, 80),
    ):
        assert not reaches(engine, name, server, port), (name, server, port)
    assert "table bridge ishmael" in rules(engine)
    engine.cli("rm", "-f", "web")
    assert 'iifname "veth' not in rules(engine)


def test_the_rules_of_a_link_follow_the_linked_container(engine: Engine) -> None:
    """When its address changes, after a crash of the engine, and until the link is removed."""
    before = serve(engine, "db", "--expose", "80")
    run(engine, "web", "--link", "db")
    engine.cli("stop", "-t", "0", "db")
    for verb in ("disconnect", "connect"):  # Otherwise its last address would be kept for it.
        engine.cli("network", verb, "bridge", "db")
    engine.cli("rename", "db", "parked")
    run(engine, "other")
    engine.cli("rename", "parked", "db")
    engine.cli("start", "db")
    after = address(engine, "db")
    assert after != before
    engine.wait_for(lambda: reaches(engine, "web", after, 80))
    engine.kill()
    engine.start()
    assert reaches(engine, "web", after, 80)
    engine.cli("rm", "--link", "web/db")
    engine.wait_for(lambda: not reaches(engine, "web", after, 80))


def test_rules_of_a_container_that_ended_while_the_engine_was_away_are_cleared(engine: Engine) -> None:
    db = serve(engine, "db", "--expose", "80")
    run(engine, "web", "--link", "db")
    assert reaches(engine, "web", db, 80)
    pid = engine.json("/containers/web/json")["State"]["Pid"]
    engine.kill()
    engine.in_namespace("kill", "-9", str(pid))
    engine.start()
    engine.wait_for(lambda: not engine.json("/containers/web/json")["State"]["Running"])
    assert 'iifname "veth' not in rules(engine)


@pytest.mark.parametrize("filters_bridges", [0, 1])
def test_a_neighbour_reaches_a_published_port_only_at_the_hosts_address(engine: Engine, filters_bridges: int) -> None:
    """With br_netfilter the packets stay on the bridge. A kernel without it has no such setting."""
    setting = "net.bridge.bridge-nf-call-iptables"
    before = engine.in_namespace("sysctl", "-n", setting, check=False).stdout.strip()
    engine.in_namespace("sysctl", "-e", f"{setting}={filters_bridges}")
    try:
        db = serve(engine, "db", "-p", "8080:80")
        web = serve(engine, "web")
        host = engine.json("/containers/web/json")["NetworkSettings"]["Networks"]["bridge"]["Gateway"]
        assert reaches(engine, "web", host, 8080)
        assert reaches(engine, "db", host, 8080)
        assert not reaches(engine, "web", db, 80)
        assert not reaches(engine, "db", web, 80)
        engine.cli("rm", "-f", "db")
    finally:
        engine.in_namespace("sysctl", "-e", f"{setting}={before}")


@pytest.mark.parametrize("flushed", ["ruleset", "table bridge ishmael"])
@pytest.mark.parametrize("is_engine_away", [False, True])
def test_a_flush_leaves_no_published_container_open(engine: Engine, flushed: str, is_engine_away: bool) -> None:
    """Without br_netfilter, the rules for routed packets cannot make up for those of the bridge."""
    setting = "net.bridge.bridge-nf-call-iptables"
    before = engine.in_namespace("sysctl", "-n", setting, check=False).stdout.strip()
    engine.in_namespace("sysctl", "-e", f"{setting}=1")
    try:
        db = serve(engine, "db", "-p", "8080:80")
        serve(engine, "web")
        if is_engine_away:
            engine.stop()
        engine.in_namespace("sysctl", "-e", f"{setting}=0")
        engine.in_namespace("nft", f"flush {flushed}", check=False)
        if is_engine_away:
            engine.start()
        engine.wait_for(lambda: not reaches(engine, "web", db, 81))
        engine.cli("rm", "-f", "db")
    finally:
        engine.in_namespace("sysctl", "-e", f"{setting}={before}")
