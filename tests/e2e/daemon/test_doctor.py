"""`ishmaeld doctor` finds and repairs damage, with a running and with a stopped engine. A running engine
repairs its network by itself."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from engine.aggregates.values.ids import scratch_id
from tests.support.audit import events_of
from tests.support.commands.doctor import doctor, found, mended
from tests.support.engine import Engine, UnixConnection, running_engine
from tests.support.network.neighbour_host import fetch_locally

pytestmark = [pytest.mark.root, pytest.mark.core]
STRAY_BRIDGE = "br-0123456789ab"
PAGE = "page of web\n"
SERVE = f"mkdir /www; echo {PAGE.strip()} > /www/index.html; httpd -f -h /www"


def mend(engine: Engine) -> None:
    """Repair, and check that each repair is an event and nothing is left."""
    before = len(mended(engine))
    status, outcomes = doctor(engine, "--repair")
    assert (status, {outcome["error"] for outcome in outcomes}) == (engine.process is None, {""}), outcomes
    assert len(mended(engine)) == before + len(outcomes)
    assert found(engine) == set()


@contextmanager
def repaired_unasked(engine: Engine, *expected: tuple[str, str]) -> Iterator[None]:
    """Expect the engine to notice the damage of the block, repair it, and record exactly these (kind, deviation)."""

    def repairs() -> list[tuple[str, str]]:
        differences = [item.event.difference for item in events_of(engine) if item.event.NAME == "drift.mended"]
        return [(difference.kind, difference.deviation.value) for difference in differences]

    assert engine.process is not None
    earlier = len(repairs())
    engine.process.send_signal(signal.SIGSTOP)  # It must see all of the damage at once.
    try:
        yield
    finally:
        engine.process.send_signal(signal.SIGCONT)
    engine.wait_for(lambda: set(repairs()[earlier:]) >= set(expected))
    assert found(engine) == set()
    assert set(repairs()[earlier:]) == set(expected)


def serve(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "web", "-p", "8080:80", "busybox", "sh", "-c", SERVE)
    engine.wait_for(lambda: fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE)


def veth(engine: Engine) -> str:
    endpoint = engine.json("/containers/web/json")["NetworkSettings"]["Networks"]["bridge"]["EndpointID"]
    return f"veth{endpoint[:7]}"


def nft(engine: Engine, command: str) -> None:
    engine.in_namespace("nft", command)


@pytest.mark.slow
def test_the_doctor_finds_no_drift_while_containers_run(engine: Engine) -> None:
    serve(engine)
    engine.cli("network", "create", "--internal", "yard")
    engine.cli("volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "scratch")
    engine.cli("run", "-d", "--network", "yard", "-v", "scratch:/s", "busybox", "sleep", "1000")
    assert found(engine) == set()


@pytest.mark.slow
def test_a_link_needs_no_rule_if_containers_may_communicate(engine: Engine) -> None:
    serve(engine)
    engine.cli("run", "-d", "--link", "web", "busybox", "sleep", "1000")
    assert found(engine) == set()


def test_a_removed_veth_is_made_again(engine: Engine) -> None:
    """The container can be reached again, without a restart."""
    serve(engine)
    pid = engine.json("/containers/web/json")["State"]["Pid"]
    name = veth(engine)
    with repaired_unasked(engine, ("veth", "missing")):
        engine.in_namespace("ip", "link", "delete", name)
        assert fetch_locally(engine, "http://127.0.0.1:8080/") == ""
    assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE
    assert engine.json("/containers/web/json")["State"]["Pid"] == pid


def test_a_veth_that_left_its_bridge_is_brought_back(engine: Engine) -> None:
    serve(engine)
    name = veth(engine)
    with repaired_unasked(engine, ("veth", "wrong")):
        engine.in_namespace("ip", "link", "set", name, "nomaster")
    assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE


def test_a_removed_bridge_is_made_again_with_its_containers(engine: Engine) -> None:
    serve(engine)
    with repaired_unasked(engine, ("bridge", "missing"), ("veth", "wrong")):
        engine.in_namespace("ip", "link", "delete", "docker0")
    assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE


def test_a_bridge_without_its_address_gets_it_again(engine: Engine) -> None:
    with repaired_unasked(engine, ("bridge address", "missing")):
        engine.in_namespace("ip", "addr", "flush", "dev", "docker0")


def test_a_bridge_without_its_route_gets_it_again(engine: Engine) -> None:
    serve(engine)
    with repaired_unasked(engine, ("bridge route", "missing")):
        engine.in_namespace("ip", "route", "flush", "dev", "docker0")
    assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE


@pytest.mark.slow
def test_a_bridge_gets_its_route_back_from_a_vpn_that_has_replaced_it(engine: Engine) -> None:
    serve(engine)
    subnet = engine.json("/networks/bridge")["IPAM"]["Config"][0]["Subnet"]
    engine.in_namespace("ip", "link", "add", "tun9", "up", "type", "bridge")
    engine.in_namespace("ip", "route", "replace", subnet, "dev", "tun9")
    assert engine.json("/drift") == [], "the engine leaves the VPN's route alone"
    engine.in_namespace("ip", "link", "delete", "tun9")
    engine.wait_for(lambda: "docker0" in engine.in_namespace("ip", "route", "show", subnet).stdout)
    assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE
    # A periodic check may have seen the VPN's route. Its condition lasts until the next one.
    engine.wait_for(lambda: doctor(engine) == (0, []))


@pytest.mark.slow
def test_firewall_rules_and_set_elements_are_repaired(engine: Engine) -> None:
    """A deleted element, a deleted rule, an additional rule, and a whole table."""
    serve(engine)
    element, rule = "firewall element", "firewall rule"
    with repaired_unasked(engine, (element, "missing"), (element, "stray"), (rule, "stray")):
        nft(engine, 'delete element ip ishmael bridges { "docker0" }')
        nft(engine, 'add element ip ishmael internal { "docker0" }')
        nft(engine, "insert rule ip ishmael forward drop")
    with repaired_unasked(engine, (rule, "missing"), ("firewall part", "stray")):
        nft(engine, "flush chain ip ishmael publish")
        nft(engine, "add chain ip ishmael mine")
    with repaired_unasked(engine, ("firewall table", "missing"), ("published port", "missing")):
        nft(engine, "delete table ip ishmael")
    assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE


@pytest.mark.slow
def test_published_ports_are_repaired_to_match_the_log(engine: Engine) -> None:
    """A missing port, one without a target, and one with a wrong target (moby#32048)."""
    serve(engine)
    with repaired_unasked(engine, ("published port", "missing"), ("published port", "stray")):
        nft(engine, "delete element ip ishmael published_any { tcp . 8080 }")
        nft(engine, "add element ip ishmael published_any { tcp . 8099 : 172.17.0.99 . 80 }")
    with repaired_unasked(engine, ("published port", "wrong")):
        nft(engine, "delete element ip ishmael published_any { tcp . 8080 }")
        nft(engine, "add element ip ishmael published_any { tcp . 8080 : 172.17.0.99 . 80 }")
    assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE


@pytest.mark.slow
def test_the_tables_of_a_swarm_and_of_links_are_restored() -> None:
    with running_engine("--icc=false") as engine:
        serve(engine)
        engine.cli("run", "-d", "--link", "web", "busybox", "sleep", "1000")
        with repaired_unasked(engine, ("link opening", "missing")):
            nft(engine, "delete table bridge ishmael")
        engine.add_uplink()
        engine.cli("swarm", "init", "--advertise-addr", "192.0.2.2")
        options = ("--no-resolve-image", "--stop-signal", "KILL", "-p", "8090:80")
        engine.cli("service", "create", "-d", *options, "busybox", "sh", "-c", SERVE)
        engine.wait_for(lambda: fetch_locally(engine, "http://192.0.2.2:8090/") == PAGE)
        with repaired_unasked(engine, ("swarm firewall table", "wrong")):
            nft(engine, "flush table ip ishmael_mesh")
        assert fetch_locally(engine, "http://192.0.2.2:8090/") == PAGE


@pytest.mark.slow
def test_stray_interfaces_are_deleted_unless_another_program_may_own_them(engine: Engine) -> None:
    """Only bridges with the engine's mark are deleted, because dockerd uses the same names."""
    add_stray_bridge(engine)
    engine.in_namespace("ip", "link", "add", "veth0123456", "type", "veth", "peer", "name", "peer0")
    engine.in_namespace("ip", "link", "set", "veth0123456", "master", "docker0")
    assert found(engine) == {("bridge", "stray"), ("veth", "stray")}
    mend(engine)
    engine.in_namespace("ip", "link", "add", STRAY_BRIDGE, "type", "bridge")
    assert doctor(engine, "--repair") == (0, [])
    for mark in (f"ishmael:{'a' * 64}", f"ishmael:{'a' * 64}:00000000-0000-0000-0000-000000000000"):
        engine.in_namespace("ip", "link", "set", STRAY_BRIDGE, "alias", mark)
        assert doctor(engine, "--repair") == (0, [])
    engine.in_namespace("ip", "link", "delete", STRAY_BRIDGE)


def add_stray_bridge(engine: Engine) -> None:
    engine.in_namespace("ip", "link", "add", STRAY_BRIDGE, "type", "bridge")
    engine_id = (engine.data_root / "engine-id").read_text()
    engine.in_namespace("ip", "link", "set", STRAY_BRIDGE, "alias", f"ishmael:{'0123456789ab' * 5}0123:{engine_id}")


@pytest.mark.slow
def test_leftovers_of_the_engine_are_deleted_without_being_named(engine: Engine) -> None:
    """They belong to a container that was removed, or to a process that was none."""
    removed = engine.out("create", "busybox")
    engine.cli("rm", removed)
    engine.forget()
    leftovers = [engine.data_root / "rootfs" / removed, engine.data_root / "containers" / scratch_id("a" * 64)]
    for leftover in leftovers:
        leftover.mkdir(parents=True)
    assert found(engine) == {("read-write layer", "stray"), ("container folder", "stray")}
    mend(engine)
    assert not any(leftover.exists() for leftover in leftovers)


@pytest.mark.slow
def test_an_engine_that_does_not_run_is_examined_and_repaired() -> None:
    """A check changes nothing; the repair is the recovery of every start."""
    with running_engine() as engine:
        serve(engine)
        engine.stop()
        assert found(engine) == set()
        engine.in_namespace("ip", "link", "delete", veth_of_log(engine))
        nft(engine, 'delete element ip ishmael bridges { "docker0" }')
        nft(engine, "insert rule ip ishmael forward drop")
        add_stray_bridge(engine)
        damage = {
            ("veth", "missing"),
            ("firewall element", "missing"),
            ("firewall rule", "stray"),
            ("bridge", "stray"),
        }
        assert found(engine) == damage
        assert found(engine) == damage, "a look changed something"
        mend(engine)
        engine.in_namespace("ip", "link", "delete", veth_of_log(engine))
        nft(engine, 'delete element ip ishmael bridges { "docker0" }')
        repairs_before = len(mended(engine))
        engine.start()
        assert len(mended(engine)) == repairs_before + 2, "the start told what it mended"
        assert found(engine) == set()
        assert fetch_locally(engine, "http://127.0.0.1:8080/") == PAGE


def veth_of_log(engine: Engine) -> str:
    joined = [e.event.endpoint.endpoint_id for e in events_of(engine) if e.event.NAME == "network.endpoint_allocated"]
    return f"veth{joined[-1][:7]}"


def test_the_doctor_reports_a_host_on_which_no_container_can_start(tmp_path: Path) -> None:
    (profile := tmp_path / "seccomp.json").write_text(
        '{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["capset"], "action": "SCMP_ACT_ERRNO"}]}'
    )
    with running_engine(f"--seccomp-profile={profile}") as engine:
        assert engine.cli("run", "--rm", "busybox", "true", check=False).returncode
        assert found(engine) == {("container", "wrong")}
        assert engine.json("/drift?start=1") == [], "a GET starts nothing"


@pytest.mark.slow
def test_a_deleted_socket_is_a_condition() -> None:
    with running_engine() as engine:
        engine.wait_for(lambda: engine.request("GET", "/health")[0] == 200)
        engine.socket.rename(moved := engine.socket.with_suffix(".moved"))

        def kinds() -> list[str]:
            with closing(UnixConnection(str(moved))) as connection:
                connection.request("GET", "/health")
                return [row["Kind"] for row in json.load(connection.getresponse())["Conditions"]]

        engine.wait_for(lambda: kinds() == ["listener"])
        moved.rename(engine.socket)
        engine.wait_for(lambda: engine.request("GET", "/health")[0] == 200)


@pytest.mark.slow
def test_a_leftover_bridge_and_a_second_daemon_are_conditions(engine: Engine) -> None:
    def causes() -> str:
        return " ".join(row["Cause"] for row in json.loads(engine.request("GET", "/health")[1])["Conditions"])

    engine.in_namespace("sh", "-ec", "ip link add old up type bridge; ip address add 10.77.0.1/24 dev old")
    engine.cli("network", "create", "--subnet=10.77.0.0/24", "shop")
    warning = "network shop is cut off, because the host routes its subnet to old"
    warnings = engine.cli("run", "--rm", "--network=shop", "busybox", "true").stderr
    assert warning in warnings
    assert "ip link delete" not in warnings, "the interface may be the host's uplink"
    # It binds the same path in a mount namespace of its own, so that the test still reaches the engine.
    listen = "import socket, sys; s = socket.create_server(sys.argv[1], family=socket.AF_UNIX); sys.stdin.read()"
    script = f'mount -t tmpfs none {engine.root}; exec "$0" -c "$1" {engine.socket}'
    command = [
        "nsenter",
        f"--net=/run/netns/{engine.name}",
        "unshare",
        "-m",
        "sh",
        "-ec",
        script,
        sys.executable,
        listen,
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        engine.wait_for(lambda: warning in causes() and "another daemon listens" in causes())
    engine.in_namespace("ip", "link", "delete", "old")
    engine.wait_for(lambda: not causes())


@pytest.mark.slow
def test_a_start_warns_of_a_leftover_bridge_with_the_ipv6_subnet(engine: Engine) -> None:
    engine.in_namespace("sh", "-ec", "ip link add old6 up type bridge; ip address add fd77::1/64 dev old6 nodad")
    engine.cli("network", "create", "--ipv6", "--subnet=fd77::/64", "shop6")
    engine.cli("network", "create", "--ipv6", "--subnet=fd78::/64", "sound")
    warning = "network shop6 is cut off, because the host routes its subnet to old6"
    assert warning in engine.cli("create", "--name=late", "--network=shop6", "busybox", "true").stderr
    engine.cli("start", "late")
    engine.wait_for(lambda: f"container late starts, but {warning}" in engine.log.read_text())
    assert "cut off" not in engine.cli("run", "--rm", "--network=sound", "busybox", "true").stderr
    engine.in_namespace("ip", "link", "delete", "old6")
    engine.wait_for(lambda: engine.request("GET", "/health")[0] == 200)
