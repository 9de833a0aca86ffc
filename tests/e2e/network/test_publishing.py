"""Published ports between hosts, networks and containers, and firewall rules of other programs."""

import json
import re

import pytest

from tests.support.engine import Engine
from tests.support.network.neighbour_host import HOST_ADDRESS, OUTSIDE_ADDRESS, Neighbour, fetch_locally, neighbour

pytestmark = [pytest.mark.root, pytest.mark.core]
SERVE = "mkdir /www; echo page of $(hostname) > /www/index.html; httpd -f -h /www"
PAGE = "page of web\n"


def serve(engine: Engine, *options: str, name: str = "web", command: str = SERVE) -> None:
    engine.cli("run", "-d", "--name", name, "--hostname", name, *options, "busybox", "sh", "-c", command)


def answers(engine: Engine, outside: Neighbour, port: int) -> None:
    engine.wait_for(lambda: outside.fetch(f"http://{HOST_ADDRESS}:{port}/") == PAGE)


def test_a_range_is_published_port_by_port(engine: Engine) -> None:
    """Ranges on both sides, and one port from a range of the host."""
    serve(engine, "-p", "8100-8102:80-82")
    bindings = {line for line in engine.out("port", "web").splitlines() if "[::]" not in line}
    assert bindings == {f"{80 + n}/tcp -> 0.0.0.0:{8100 + n}" for n in range(3)}
    serve(engine, "-p", "8100-8105:80", name="next")
    assert engine.out("port", "next", "80").splitlines()[0] == "0.0.0.0:8103"
    assert fetch_locally(engine, "http://127.0.0.1:8103/") == "page of next\n"


@pytest.mark.slow
def test_a_published_port_is_reachable_by_all_permitted_clients(engine: Engine) -> None:
    """From outside, from loopback, from the same and another network, and from the container itself; an
    internal network cannot reach it. All of this also after a kill -9 of the engine."""
    engine.cli("network", "create", "other")
    engine.cli("network", "create", "--internal", "inner")
    serve(engine, "-p", "8110:80")
    url = f"http://{HOST_ADDRESS}:8110/"
    with neighbour(engine) as outside:
        for _ in range(2):
            answers(engine, outside, 8110)
            assert fetch_locally(engine, "http://127.0.0.1:8110/") == PAGE
            for network in ("bridge", "other"):
                assert engine.out("run", "--rm", "--network", network, "busybox", "wget", "-qO-", url) + "\n" == PAGE
            assert engine.out("exec", "web", "wget", "-qO-", url) + "\n" == PAGE
            inner = ("run", "--rm", "--network", "inner", "busybox", "timeout", "2", "wget", "-qO-", url)
            assert engine.cli(*inner, check=False).returncode != 0
            engine.kill()
            engine.start()


def test_the_host_can_redirect_another_port_to_a_published_one(engine: Engine) -> None:
    serve(engine, "-p", "8117:80")
    chain = "chain redirects { type nat hook prerouting priority dstnat; tcp dport 8118 redirect to 8117; }"
    engine.in_namespace("nft", f"table ip administrator {{ {chain}; }}")
    try:
        with neighbour(engine) as outside:
            answers(engine, outside, 8118)
    finally:
        engine.in_namespace("nft", "delete table ip administrator")


def test_the_container_sees_the_clients_source_address(engine: Engine) -> None:
    """The address of another host is not changed."""
    serve(engine, "-p", "8111:80", command=SERVE.replace("httpd -f", "httpd -f -vv"))
    with neighbour(engine) as outside:
        answers(engine, outside, 8111)
        assert OUTSIDE_ADDRESS in engine.cli("logs", "web").stderr


def test_connections_live_on_when_the_engine_is_killed(engine: Engine) -> None:
    """A connection that was opened before still works afterwards."""
    serve(engine, "-p", "8112:7", command="nc -ll -p 7 -e cat")
    with neighbour(engine) as outside:
        with outside.connected(HOST_ADDRESS, 8112) as connection:
            connection.sendall(b"before\n")
            assert connection.recv(100) == b"before\n"
            engine.kill()
            connection.sendall(b"meanwhile\n")
            assert connection.recv(100) == b"meanwhile\n"
            engine.start()
            connection.sendall(b"after\n")
            assert connection.recv(100) == b"after\n"


def test_a_refused_start_leaves_nothing_published(engine: Engine) -> None:
    """If one of several ports is in use, none is published in the kernel or in the log."""
    serve(engine, "-p", "8121:80", name="first")
    before = engine.in_namespace("nft", "list", "ruleset").stdout
    engine.cli("create", "--name", "second", "-p", "8120:80", "-p", "8121:81", "busybox", "sleep", "1000")
    status, body = engine.request("POST", "/containers/second/start")
    assert (status, "port is already allocated" in json.loads(body)["message"]) == (500, True)
    assert engine.in_namespace("nft", "list", "ruleset").stdout == before
    serve(engine, "-p", "8120:80")
    engine.wait_for(lambda: fetch_locally(engine, "http://127.0.0.1:8120/") == PAGE)  # its server must start, too


def test_publishing_on_an_address_that_the_host_lacks_fails(engine: Engine) -> None:
    engine.cli("create", "--name", "web", "-p", "192.0.2.77:8130:80", "busybox", "sleep", "1000")
    status, body = engine.request("POST", "/containers/web/start")
    assert (status, "cannot assign requested address" in json.loads(body)["message"]) == (500, True)


def test_sctp_ports_are_published_like_tcp_and_udp_ports(engine: Engine) -> None:
    """This needs no kernel module on the host, only on machines that use SCTP."""
    serve(engine, "-p", "8131:80/sctp")
    assert engine.out("port", "web").splitlines()[0] == "80/sctp -> 0.0.0.0:8131"
    assert "sctp . 8131" in engine.in_namespace("nft", "list", "map", "ip", "ishmael", "published_any").stdout
    engine.cli("rm", "-f", "web")
    assert "8131" not in engine.in_namespace("nft", "list", "map", "ip", "ishmael", "published_any").stdout


@pytest.mark.slow
def test_the_administrators_chain_comes_first_and_stays(engine: Engine) -> None:
    """Like DOCKER-USER, its rules apply before those of the engine, also after a restart."""
    serve(engine, "-p", "8140:80")
    engine.in_namespace("nft", f"add rule ip ishmael user ip saddr {OUTSIDE_ADDRESS} drop")
    with neighbour(engine) as outside:
        engine.wait_for(lambda: fetch_locally(engine, "http://127.0.0.1:8140/") == PAGE)
        assert outside.fetch(f"http://{HOST_ADDRESS}:8140/") == ""
        engine.restart()
        assert outside.fetch(f"http://{HOST_ADDRESS}:8140/") == ""
        engine.in_namespace("nft", "flush chain ip ishmael user")
        answers(engine, outside, 8140)


FOREIGN = """
table inet firewalld {
  chain filter_FORWARD { type filter hook forward priority filter + 10; policy accept; ct state established accept; }
  chain filter_INPUT { type filter hook input priority filter + 10; policy accept; tcp dport 22 accept; }
  chain nat_POSTROUTING { type nat hook postrouting priority srcnat + 10; policy accept; }
}
table ip nat {
  chain PREROUTING { type nat hook prerouting priority dstnat; policy accept; tcp dport 8159 redirect to :8150; }
}
"""


def foreign(engine: Engine) -> str:
    """Return the other tables of the firewall, without counters."""
    listed = "".join(
        engine.in_namespace("nft", "list", "table", *table.split()).stdout for table in ("inet firewalld", "ip nat")
    )
    return re.sub(r"packets \d+ bytes \d+", "", listed)


def test_tables_of_others_are_left_alone(engine: Engine) -> None:
    """While networks and ports change, and after restarts and kills."""
    engine.in_namespace("sh", "-c", f"nft -f - <<'END'\n{FOREIGN}\nEND")
    before = foreign(engine)
    engine.cli("network", "create", "--ipv6", "yard")
    serve(engine, "--network", "yard", "-p", "8150:80")
    with neighbour(engine) as outside:
        answers(engine, outside, 8150)
        engine.kill()
        engine.start()
        answers(engine, outside, 8150)
    engine.cli("rm", "-f", "web")
    engine.cli("network", "rm", "yard")
    engine.restart()
    assert foreign(engine) == before
    engine.in_namespace("nft", "delete table inet firewalld; delete table ip nat")


@pytest.mark.slow
def test_the_rules_do_not_grow_with_ports_and_networks(engine: Engine) -> None:
    """Ports are elements. The number of rules is constant, so an additional port does not slow down packets."""

    def rules() -> int:
        listed = json.loads(engine.in_namespace("nft", "-j", "list", "ruleset").stdout)["nftables"]
        return sum("rule" in entry for entry in listed)

    before = rules()
    engine.cli("network", "create", "--ipv6", "yard")
    serve(engine, "--network", "yard", "-p", "9000-9499:9000-9499", command="exec sleep 1000")
    assert rules() == before
    assert engine.in_namespace("nft", "list", "map", "ip", "ishmael", "published_any").stdout.count("tcp . ") == 500


@pytest.mark.slow
def test_a_container_keeps_its_addresses_across_restarts(engine: Engine) -> None:
    """A new container does not take the address of a stopped one, and an old namespace does not keep answering."""

    def addresses(name: str) -> tuple[str, str]:
        endpoint = engine.json(f"/containers/{name}/json")["NetworkSettings"]["Networks"]["yard"]
        return endpoint["IPAddress"], endpoint["GlobalIPv6Address"]

    def run(name: str) -> None:
        engine.cli(
            "run", "-d", "--name", name, "--network", "yard", "--stop-signal", "KILL", "busybox", "sleep", "1000"
        )

    engine.cli("network", "create", "--ipv6", "yard")
    run("first")
    run("second")
    before = [addresses("first"), addresses("second")]
    endpoint_id = engine.json("/containers/first/json")["NetworkSettings"]["Networks"]["yard"]["EndpointID"]
    with open(f"/proc/{engine.json('/containers/first/json')['State']['Pid']}/ns/net"):
        engine.cli("stop", "first", "second")
        engine.cli("start", "first")
        assert f"veth{endpoint_id[:7]}" not in engine.in_namespace("ip", "link").stdout
    run("third")
    engine.cli("start", "second")
    assert [addresses("first"), addresses("second")] == before
