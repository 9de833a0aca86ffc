"""What containers get from the host's files and from the engine's firewall options."""

import fcntl
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.commands.networks import address, serve
from tests.support.engine import Engine, running_engine
from tests.support.images import layer_of
from tests.support.network.neighbour_host import Neighbour, fetch_locally, neighbour, standing_in

pytestmark = pytest.mark.root
FLAGS = ("--allow-direct-routing", "--bridge-accept-fwmark=0x2/0x3", "--ip6tables=false")


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine(*FLAGS, "--default-cgroupns-mode=private") as engine:
        yield engine


@pytest.fixture
def outside(engine: Engine) -> Iterator[Neighbour]:
    with neighbour(engine) as host:
        host.run("ip", "route", "add", "172.16.0.0/12", "via", host.address)
        yield host


@pytest.mark.slow
def test_direct_routing_opens_published_ports_and_a_mark_opens_all(engine: Engine, outside: Neighbour) -> None:
    serve(engine, "open", "-p", "8080:80")
    serve(engine, "closed")
    assert outside.fetch(f"http://{address(engine, 'open')}/")
    closed = address(engine, "closed")
    assert outside.run("curl", "-m", "0.3", closed) != 0
    engine.in_namespace(
        "nft", "table ip mine { chain c { type filter hook prerouting priority 0; meta mark set 6; }; }"
    )
    assert outside.fetch(f"http://{closed}/")
    engine.in_namespace("nft", "delete table ip mine")


@pytest.mark.slow
def test_a_routed_network_opens_published_ports_even_if_it_is_not_the_default_gateway(
    engine: Engine, outside: Neighbour
) -> None:
    engine.cli("network", "create", "-o", "com.docker.network.bridge.gateway_mode_ipv4=routed", "routed")
    serve(engine, "web", "-p", "8080:80")
    engine.cli("network", "connect", "routed", "web")
    assert outside.fetch(f"http://{address(engine, 'web', 'routed')}/")
    engine.cli("rm", "-f", "web")
    assert "elements" not in engine.in_namespace("nft", "list set ip ishmael opened").stdout


@pytest.mark.slow
@pytest.mark.parametrize("network", ["a", "routed"])
def test_a_removal_during_a_connect_leaves_no_port(engine: Engine, network: str) -> None:
    engine.cli("network", "create", "-o", "com.docker.network.bridge.gateway_mode_ipv4=routed", network)
    with ThreadPoolExecutor() as other:
        for delay_ms in range(6):
            engine.cli("run", "-d", "--name", "web", "-p", "8080:8080", "busybox", "sleep", "99")
            connect = other.submit(engine.request, "POST", f"/networks/{network}/connect", {"Container": "web"})
            time.sleep(delay_ms / 1000)
            assert engine.request("DELETE", "/containers/web?force=1")[0] == 204
            connect.result()
    assert " 8080" not in engine.in_namespace("nft", "list table ip ishmael").stdout
    assert "Traceback" not in engine.log.read_text()


def test_a_file_lease_held_in_a_container_does_not_block_the_engine(engine: Engine) -> None:
    engine.cli("network", "create", "front")
    serve(engine, "web")
    with open(engine.json("/containers/web/json")["HostsPath"]) as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        engine.cli("network", "connect", "front", "web")
        assert address(engine, "web", "front") not in file.read()
        engine.cli("restart", "-t0", "web")
    assert address(engine, "web", "front") in engine.out("exec", "web", "cat", "/etc/hosts")


@pytest.mark.slow
def test_without_rules_for_ipv6_its_ports_are_relayed(engine: Engine) -> None:
    engine.cli("network", "create", "--ipv6", "dual")
    serve(engine, "web", "--network", "dual", "-p", "8080:80")
    assert fetch_locally(engine, "http://[::1]:8080/")
    assert "ip6" not in engine.in_namespace("nft", "list", "tables").stdout
    flags, engine.flags = engine.flags, ()
    engine.restart()
    assert "8080" in engine.in_namespace("nft", "list table ip6 ishmael").stdout
    engine.flags = flags
    engine.restart()
    assert "8080" not in engine.in_namespace("nft", "list table ip6 ishmael").stdout


def test_privileged_containers_and_old_clients_keep_the_hosts_cgroups_on_v1(engine: Engine) -> None:
    def mode(version: str, **host: bool) -> str:
        created = engine.post(
            f"/v{version}/containers/create", {"Image": "busybox", "Cmd": ["true"], "HostConfig": host}
        )
        return engine.json(f"/containers/{created['Id']}/json")["HostConfig"]["CgroupnsMode"]

    other = "host" if engine.json("/info")["CgroupVersion"] == "1" else "private"
    assert (mode("1.41"), mode("1.40"), mode("1.41", Privileged=True)) == ("private", other, other)


@pytest.mark.slow
def test_each_start_reads_the_hosts_name_servers(engine: Engine) -> None:
    """Only the default bridge cannot use the stub of systemd-resolved, which knows the zones of a VPN."""
    hosts_file = engine.covers["/etc/resolv.conf"] = engine.root / "resolv.conf"
    hosts_file.write_text("")
    engine.restart()
    engine.cli("network", "create", "own")

    def seen(network: str) -> str:
        return engine.out("run", "--rm", "--network", network, "busybox", "cat", "/etc/resolv.conf")

    with standing_in(engine.name), socket.socket(type=socket.SOCK_DGRAM) as name_server:
        name_server.bind(("127.0.0.1", 53))  # The host's programs ask this server if the file names none.
        name_server.settimeout(60)
        engine.cli("run", "-d", "--network", "own", "busybox", "nslookup", "intranet.example")
        assert b"intranet" in name_server.recv(512)
        late = engine.out("run", "-d", "busybox", "sleep", "1000")
        engine.cli("network", "connect", "own", late)
        engine.cli("exec", "-d", late, "nslookup", "late.example")
        assert any(b"late" in name_server.recv(512) for _ in range(50))
        dockerfile = b"FROM busybox\nRUN timeout 2 nslookup packages.example || true"
        engine.request("POST", "/build?networkmode=own", layer_of({"Dockerfile": dockerfile}))
        assert any(b"packages" in name_server.recv(512) for _ in range(50))
    hosts_file.write_text("nameserver 192.0.2.7\n")
    assert "nameserver 192.0.2.7" in seen("bridge")
    hosts_file.write_text("nameserver 127.0.0.53\n")
    assert ["127.0.0.53" in seen(network) for network in ("bridge", "own", "host")] == [False, True, True]


def test_running_containers_follow_the_hosts_name_servers(engine: Engine) -> None:
    """Also a change while the engine is down. A file that was edited stays."""
    hosts_file = engine.covers["/etc/resolv.conf"] = engine.root / "resolv.conf"
    hosts_file.write_text("nameserver 192.0.2.7\n")
    engine.restart()
    engine.cli("network", "create", "own")
    for name, network in (("plain", "bridge"), ("edited", "bridge"), ("served", "own")):
        engine.cli("run", "-d", "--name", name, "--network", network, "busybox", "sleep", "1000")
    engine.cli("exec", "edited", "sh", "-c", 'text=$(sed s/2.7/2.99/ /etc/resolv.conf); echo "$text" >/etc/resolv.conf')

    def seen(name: str) -> str:
        return engine.out("exec", name, "cat", "/etc/resolv.conf")

    with standing_in(engine.name), socket.socket(type=socket.SOCK_DGRAM) as name_server:
        name_server.bind(("127.0.0.77", 53))
        name_server.settimeout(60)
        hosts_file.write_text("nameserver 127.0.0.77\nnameserver 192.0.2.8\n")
        engine.wait_for(lambda: "nameserver 192.0.2.8" in seen("plain") and "192.0.2.8" in seen("served"))
        engine.cli("exec", "-d", "served", "nslookup", "intranet.example")
        assert b"intranet" in name_server.recv(512)
    engine.kill()
    hosts_file.write_text("nameserver 192.0.2.9\n")
    engine.start()
    engine.wait_for(lambda: "nameserver 192.0.2.9" in seen("plain"))
    why = "the host's DNS settings changed (name servers 192.0.2.9); its own /etc/resolv.conf was left alone"
    engine.wait_for(lambda: why in " ".join(engine.replay("why", "edited").stdout.split()))
    assert "nameserver 192.0.2.99" in seen("edited")


@pytest.mark.slow
def test_why_names_the_servers_of_a_container_that_can_use_none_of_the_hosts(engine: Engine) -> None:
    hosts_file = engine.covers["/etc/resolv.conf"] = engine.root / "resolv.conf"
    hosts_file.write_text("nameserver 192.0.2.7\n")
    engine.restart()
    engine.cli("run", "-d", "--init", "--name", "lookup", "busybox", "sleep", "1000")

    def seen(name: str) -> str:
        return engine.out("exec", name, "cat", "/etc/resolv.conf")

    def why(name: str) -> str:
        return " ".join(engine.replay("why", name).stdout.split())

    hosts_file.write_text("nameserver 127.0.0.1\n")
    engine.wait_for(lambda: "it keeps 192.0.2.7" in why("lookup"))
    assert "nameserver 192.0.2.7" in seen("lookup")
    engine.cli("restart", "lookup")
    assert "nameserver 8.8.8.8" in seen("lookup")
    assert "8.8.8.8, 8.8.4.4. Warning:" in why("lookup")
    assert "`dns:`" in why("lookup")
    engine.cli("run", "-d", "--name", "advised", "--dns", "192.0.2.9", "busybox", "sleep", "1000")
    assert "nameserver 192.0.2.9" in seen("advised")
    assert "Warning" not in why("advised")


@pytest.mark.slow
def test_a_program_finds_its_container_in_mountinfo_also_after_older_files_were_migrated(engine: Engine) -> None:
    engine.cli("network", "create", "second")
    container_id = engine.out("run", "-d", "--init", "--name", "agent", "busybox", "sleep", "1000")

    def mounts_at_dockers_path() -> int:
        return engine.out("exec", "agent", "cat", "/proc/self/mountinfo").count(f"/docker/containers/{container_id}/")

    assert mounts_at_dockers_path() == 3
    former, present = (engine.data_root / folder / container_id for folder in ("containers", "docker/containers"))
    for file in list(present.iterdir()):  # as version 0.6 has left them; the mounts follow
        file.rename(former / file.name)
    present.rmdir()
    (engine.data_root / "version").unlink()
    engine.restart()
    engine.cli("network", "connect", "second", "agent")
    assert "127.0.0.11" in engine.out("exec", "agent", "cat", "/etc/resolv.conf")
    assert engine.json("/containers/agent/json")["HostsPath"] == f"{present}/hosts"
    shared = engine.out("run", "--rm", "--network", "container:agent", "busybox", "cat", "/etc/hosts")
    assert shared == engine.out("exec", "agent", "cat", "/etc/hosts")
    assert mounts_at_dockers_path() == 3
    assert [file.name for file in former.iterdir()] == [f"{container_id}-json.log"]
