"""Networks and addresses from a plugin. After each test, the plugin must have got everything back."""

import socket
import sqlite3
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.e2e.conftest import clear
from tests.support.commands.errors import error_of, refusal
from tests.support.engine import Engine, running_engine
from tests.support.images import layer_of
from tests.support.plugins.network import Wire
from tests.support.plugins.servers import Stub
from tests.support.servers.log_servers import socket_in
from tests.support.services import container, create, running

pytestmark = [pytest.mark.root, pytest.mark.core]
CREATE = ("network", "create", "-d", "wire", "--ipam-driver=wire", "net")
WEB = ("run", "-d", "--name=web", "--network=net")
SERVE = ("busybox", "httpd", "-f", "-h", "/etc")


@pytest.fixture(scope="module")
def address() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder, "wire.sock")


@pytest.fixture(scope="module")
def module_engine(address: Path) -> Iterator[Engine]:
    with running_engine(f"--plugin-dir={address.parent}") as engine:
        engine.add_uplink()
        yield engine


@pytest.fixture
def wire(engine: Engine, address: Path) -> Iterator[Wire]:
    with Wire(engine).serving(address) as plugin:
        yield plugin
        clear(engine)
        engine.wait_for(lambda: not plugin.kept, 60)


@pytest.mark.slow
def test_containers_talk_over_a_plugins_network_with_a_plugins_addresses(engine: Engine, wire: Wire) -> None:
    """The first pool that the plugin offers overlaps the default bridge."""
    engine.cli(*CREATE, "-o", "colour=red")
    assert wire.asked("CreateNetwork")[0]["Options"]["com.docker.network.generic"] == {"colour": "red"}
    assert engine.json("/networks/net")["IPAM"]["Config"] == [{"Subnet": "10.77.0.0/24", "Gateway": "10.77.0.100"}]
    assert list(wire.pools.values()) == ["10.77.0.0/24"]
    assert "wire" in engine.json("/info")["Plugins"]["Network"]
    routes = [{"Destination": "10.5.0.0/16", "NextHop": "10.4.0.1"}, {"Destination": "10.4.0.1/32", "RouteType": 1}]
    wire.joined = {"StaticRoutes": routes}
    engine.cli(*WEB, "--ip=10.77.0.7", "-p8080:80", *SERVE)
    (port,) = wire.asked("ProgramExternalConnectivity")[0]["Options"]["com.docker.network.portmap"]
    assert (port["Proto"], port["Port"], port["HostIP"], port["HostPort"]) == (6, 80, "", 8080)
    engine.cli("restart", "-t0", "web")
    seen = engine.out("run", "--rm", "--network=net", "busybox", "sh", "-c", "ip route; ping -c1 web")
    assert "default via 10.77.0.100" in seen
    assert "10.5.0.0/16 via 10.4.0.1" in seen
    assert "from 10.77.0.7" in seen
    assert "address 10.77.0.7 exists" in refusal(engine, "run", "--network=net", "--ip=10.77.0.7", "busybox")
    assert "10.77.0.7" in engine.replay("log", "net").stdout


def files_with(engine: Engine, secret: str) -> list[Path]:
    paths = (*engine.data_root.glob("*.db*"), *engine.data_root.glob("cluster/**/*"), engine.log)
    return [path for path in paths if path.is_file() and secret.encode() in path.read_bytes()]


@pytest.mark.slow
def test_options_for_plugins_are_encrypted_until_their_network_is_removed(engine: Engine, wire: Wire) -> None:
    def network_keys() -> list[object]:
        with closing(sqlite3.connect(engine.data_root / "keys.db")) as keys:
            return keys.execute("SELECT owner FROM keys WHERE owner LIKE 'network:%'").fetchall()

    options = ("--ipam-driver=wire", "-o", "token=swordfish1", "--ipam-opt", "token=swordfish2")
    engine.cli("network", "create", "--config-only", *options, "template")
    engine.cli("network", "create", "-d", "wire", "--config-from=template", "net")
    engine.cli("create", "--name=web", "--network=name=net,driver-opt=token=swordfish3", *SERVE)
    engine.restart()
    engine.cli("start", "web")
    assert wire.asked("CreateNetwork")[0]["Options"]["com.docker.network.generic"] == {"token": "swordfish1"}
    assert wire.asked("RequestPool")[0]["Options"] == {"token": "swordfish2"}
    assert wire.asked("CreateEndpoint")[-1]["Options"]["token"] == "swordfish3"
    engine.cli("network", "disconnect", "net", "web")
    engine.cli("network", "connect", "--driver-opt=token=swordfish4", "net", "web")
    assert wire.asked("CreateEndpoint")[-1]["Options"]["token"] == "swordfish4"
    network, endpoints = (
        engine.json("/networks/net"),
        engine.json("/containers/web/json")["NetworkSettings"]["Networks"],
    )
    visible = (network["Options"], network["IPAM"]["Options"], endpoints["net"]["DriverOpts"])
    assert [options["token"] for options in visible] == ["swordfish1", "swordfish2", "swordfish4"]
    assert files_with(engine, "swordfish") == []
    engine.cli("rm", "-f", "web")
    engine.cli("network", "rm", "net")
    engine.cli("network", "rm", "template")
    engine.forget()
    engine.wait_for(lambda: not network_keys())


def test_a_bridge_takes_both_families_from_a_plugin(engine: Engine, wire: Wire) -> None:
    assert "overlaps" in refusal(engine, "network", "create", "--ipam-driver=wire", "--subnet=172.17.5.0/24", "net")
    engine.cli("network", "create", "--ipam-driver=wire", "--ipv6", "net")
    engine.cli(*WEB, "-p8080:80", *SERVE)
    joined = engine.json("/containers/web/json")["NetworkSettings"]["Networks"]["net"]
    assert (joined["IPAddress"], joined["GlobalIPv6Address"]) == ("10.77.0.101", "fd77::65")
    assert joined["MacAddress"] in wire.asked("RequestAddress")[-1]["Options"].values()
    engine.wait_for(lambda: is_published(engine))


def is_published(engine: Engine) -> bool:
    return "root" in engine.in_namespace("busybox", "wget", "-qO-", "http://127.0.0.1:8080/passwd", check=False).stdout


@pytest.mark.slow
def test_a_driver_can_assign_its_own_addresses_while_the_engine_provides_the_gateway(
    engine: Engine, wire: Wire
) -> None:
    engine.cli("network", "create", "-d", "wire", "--ipam-driver=null", "net")
    engine.cli(*WEB, "-p8080:80", *SERVE)
    seen = engine.out("exec", "web", "ip", "address", "show", "eth0")
    assert "10.99.0.9/24" in seen
    assert "02:00:00:00:00:09" in seen
    engine.wait_for(lambda: is_published(engine))
    assert "10.99.0.9 twice" in refusal(engine, "run", "--network=net", "busybox")
    engine.cli("network", "disconnect", "net", "web")
    assert engine.out("exec", "web", "ls", "/sys/class/net") == "lo"


def built(engine: Engine, script: str) -> str:
    """Return the output of a build on the network `net`."""
    context = layer_of({"Dockerfile": f"FROM busybox\nRUN {script}".encode()})
    return engine.request("POST", "/build?networkmode=net&nocache=1", context)[1].decode()


def test_a_build_runs_on_a_plugins_network_and_gives_everything_back(engine: Engine, wire: Wire) -> None:
    """With the plugin's gateway, with the engine's, and when the plugin fails."""
    engine.cli(*CREATE)
    engine.cli(*WEB, "--ip=10.77.0.7", *SERVE)
    grants = set(wire.kept)
    seen = built(engine, "ip route; ping -c1 web")
    assert "default via 10.77.0.100" in seen
    assert "from 10.77.0.7" in seen
    assert "Successfully built" in seen
    wire.joined = {"Gateway": ""}
    assert "default via 172." in built(engine, "ip route; false")
    wire.methods["Join"] = lambda _: {"Err": "no cable"}
    assert "no cable" in built(engine, "true")
    engine.wait_for(lambda: wire.kept == grants)
    engine.cli("network", "rm", "docker_gwbridge")


@pytest.mark.slow
def test_a_failure_at_any_call_fails_only_its_request(engine: Engine, wire: Wire) -> None:
    engine.cli("network", "create", "-d", "wire", "a")
    engine.cli("run", "-d", "--name=web", *SERVE)
    before = engine.out("exec", "web", "ip", "route")
    for method in ("CreateEndpoint", "Join", "ProgramExternalConnectivity"):
        ordinary, wire.methods[method] = wire.methods[method], lambda _: {"Err": "no cable"}
        assert "no cable" in refusal(engine, "run", "--network=a", "busybox")
        assert "no cable" in refusal(engine, "network", "connect", "a", "web")
        wire.methods[method] = ordinary
    for wire.joined in ({"Gateway": "::"}, {"Gateway": "9.9.9.9"}, {"InterfaceName": {"SrcName": "missing"}}):
        refusal(engine, "network", "connect", "a", "web")
    assert engine.out("exec", "web", "ip", "route") == before
    engine.wait_for(lambda: [kind for kind, _ in set(wire.kept)] == ["network"])


@pytest.mark.slow
def test_the_engine_recovers_from_a_crash_during_a_plugin_call(engine: Engine, wire: Wire) -> None:
    def crashing(method: str, *arguments: str) -> None:
        killed = wire.kill_engine_after(method)
        engine.cli(*arguments, check=False)
        assert killed.wait(60)
        engine.start()

    def address_of(name: str) -> str:
        return engine.json(f"/containers/{name}/json")["NetworkSettings"]["Networks"].get("net", {}).get("IPAddress")

    crashing("CreateNetwork", *CREATE)
    engine.wait_for(lambda: "net" in [network["Name"] for network in engine.json("/networks")])
    crashing("Join", *WEB, *SERVE)
    engine.wait_for(lambda: address_of("web"))
    engine.cli("network", "create", "other")
    engine.cli("run", "-d", "--name=late", "--network=other", *SERVE)
    crashing("ProgramExternalConnectivity", "network", "connect", "net", "late")
    engine.wait_for(lambda: address_of("late"))
    engine.cli("exec", "late", "ping", "-c1", "-Ieth1", address_of("web"))
    crashing("Leave", "kill", "web")


@pytest.mark.slow
def test_an_address_whose_answer_is_lost_is_released_or_reported(engine: Engine, wire: Wire) -> None:
    """Only an address that the user has chosen can be named to the plugin, and never another container's."""
    engine.cli("network", "create", "--ipam-driver=wire", "net")
    killed = wire.kill_engine_after("RequestAddress")
    engine.cli(*WEB, "--ip=10.77.0.7", *SERVE, check=False)
    assert killed.wait(60)
    engine.start()
    engine.wait_for(lambda: engine.json("/containers/web/json")["State"]["Running"])
    ordinary, grants = wire.methods["RequestAddress"], set(wire.kept)
    wire.methods["RequestAddress"] = lambda request: ordinary(request) and b""
    for flags in (["--ip=10.77.0.7"], ["--ip=10.77.0.8"], []):
        refusal(engine, "run", "--network=net", *flags, "busybox")
    wire.kept.remove(("address", "10.77.0.101"))
    assert wire.kept == grants
    assert engine.replay("log", "net").stdout.count("may have leaked one address") == 1


@pytest.mark.slow
def test_a_plugin_that_was_down_receives_the_calls_that_it_missed(engine: Engine, wire: Wire, address: Path) -> None:
    """The plugin forgets its addresses, and a container and a network end without it."""
    engine.cli("network", "create", "--ipam-driver=wire", "net")
    engine.cli(*WEB, *SERVE)
    grants = set(wire.kept)
    engine.cli("network", "create", "-d", "wire", "gone")
    engine.cli("run", "-d", "--name=gone", "--network=gone", *SERVE)
    inner = f"in{wire.asked('Join')[0]['EndpointID'][:8]}"
    away = address.rename(address.with_name("away"))
    engine.restart()
    engine.cli("rm", "-f", "gone")
    engine.cli("network", "rm", "gone")
    engine.in_namespace("ip", "link", "show", inner)
    engine.kill()
    wire.kept -= grants
    wire.pools.clear()
    away.rename(address)
    engine.start()
    engine.wait_for(lambda: wire.kept == grants)
    assert engine.replay("verify").returncode == 0


@pytest.mark.slow
def test_services_run_on_networks_of_plugins_of_both_scopes(engine: Engine, wire: Wire) -> None:
    engine.cli("swarm", "init", "--advertise-addr=192.0.2.2")
    try:
        for scope, flags in (
            ("local", ("--scope=swarm", "--ipam-driver=wire")),
            ("global", ()),
            ("both", ("--ipam-driver=wire", "--subnet=10.79.0.0/24")),
        ):
            wire.methods["GetCapabilities"] = lambda _: {"Scope": scope.replace("both", "global")}
            wire.methods |= {"AllocateNetwork": lambda _: {"Options": {"vlan": "marlin7"}}, "FreeNetwork": lambda _: {}}
            engine.cli("network", "create", "-d", "wire", "--attachable", "-o", "token=marlin1", *flags, scope)
            service = (
                "--no-resolve-image",
                "--stop-signal=KILL",
                f"--name={scope}",
                f"--network=name={scope},driver-opt=token=marlin2",
            )
            engine.cli("service", "create", "-d", *service, *SERVE)
            ask = f"for i in $(seq 200); do timeout 2 wget -qO- {scope}/passwd && break; sleep 0.2; done"
            assert "root" in engine.out("run", "--rm", f"--network={scope}", "busybox", "sh", "-c", ask)
        assert wire.asked("CreateNetwork")[-1]["Options"]["com.docker.network.generic"] == {
            "vlan": "marlin7",
            "token": "marlin1",
        }
        assert wire.asked("AllocateNetwork")[-1]["Options"] == {"token": "marlin1"}
        assert "marlin2" in [request["Options"].get("token") for request in wire.asked("CreateEndpoint")]
        assert files_with(engine, "marlin") == []
        for name in ("global", "both"):
            freed = {"NetworkID": engine.json(f"/networks/{name}")["Id"]}
            engine.cli("service", "rm", name)
            engine.wait_for(lambda: engine.request("DELETE", f"/networks/{name}")[0] == 204, 60)
            engine.wait_for(lambda: freed in wire.asked("FreeNetwork"))
        assert wire.asked("AllocateNetwork")[-1]["IPv4Data"][0]["Gateway"] == "10.79.0.100/24"
        engine.wait_for(lambda: ("pool", "10.79.0.0/24") not in wire.kept)
        wire.methods["AllocateNetwork"] = lambda _: b""
        assert "AllocateNetwork" in refusal(engine, "network", "create", "-d", "wire", "unanswered")
        engine.wait_for(lambda: len(wire.asked("FreeNetwork")) == 3)

        def compete(ipam: str, length: int) -> int:
            pools = {"Driver": ipam, "Config": [{"Subnet": f"10.80.0.0/{length}"}]}
            return engine.request(
                "POST", "/networks/create", {"Name": f"n{length}", "Driver": "overlay", "IPAM": pools}
            )[0]

        with ThreadPoolExecutor() as clients:
            assert list(clients.map(compete, ("wire", "wire", "default"), (22, 23, 24))).count(201) == 1
        engine.cli("network", "rm", "-f", "n22", "n23", "n24")
        engine.wait_for(lambda: not any(name.startswith("10.80.") for _, name in set(wire.kept)))
    finally:
        engine.cli("swarm", "leave", "--force")


@pytest.mark.slow
def test_the_leader_gets_the_addresses_of_an_overlay_from_a_plugin(engine: Engine, wire: Wire) -> None:
    """Also from one that refuses, gives an address twice, or has forgotten everything."""
    overlay = ("network", "create", "-d", "overlay", "--attachable", "--ipam-driver=wire", "--ipam-opt=zone=a")
    engine.cli("swarm", "init", "--advertise-addr=192.0.2.2")
    try:
        assert "overlaps" in refusal(engine, *overlay, "--subnet=10.0.0.0/16", "net")
        engine.cli(*overlay, "--subnet=10.77.0.0/24", "net")
        assert wire.asked("RequestPool")[-1]["AddressSpace"] == "all"
        ordinary, wire.methods["RequestAddress"] = (
            wire.methods["RequestAddress"],
            lambda _: {"Address": "10.77.0.100/24"},
        )
        create(engine, "web", "--network=net", "--stop-signal=KILL")
        engine.wait_for(lambda: "plugin wire: Address already in use" in error_of(engine, "web"))
        wire.methods["RequestAddress"] = ordinary
        assert "10.77.0.102/24" in engine.out("exec", container(running(engine, "web", 1)[0]), "ip", "address")
        assert engine.json("/services/web")["Endpoint"]["VirtualIPs"][0]["Addr"] == "10.77.0.101/24"
        assert wire.asked("RequestAddress")[-1]["Options"]["zone"] == "a"
        grants = set(wire.kept)
        assert ("address", "10.77.0.100") in grants

        engine.kill()
        wire.kept.clear()
        engine.start()
        engine.wait_for(lambda: wire.kept == grants, 60)
        guest = ("run", "--rm", "--network=net", "--ip=10.77.0.7", "busybox", "sh", "-c")
        assert "10.77.0.7" in engine.out(
            *guest, "for i in $(seq 200); do timeout 2 wget -qO- web && break; sleep 0.2; done"
        )
        assert "1 10.77.0.103" in built(engine, "wget -qO- web")
        engine.wait_for(lambda: wire.kept == grants)
        wire.methods["RequestAddress"] = lambda _: {"Error": "sold out"}
        assert "sold out" in refusal(engine, *guest, "true")
        engine.cli("service", "rm", "web")
        engine.wait_for(lambda: len(wire.kept) == 2)
        engine.cli("network", "rm", "net")
        engine.wait_for(lambda: not wire.kept)
    finally:
        engine.cli("swarm", "leave", "--force")


@pytest.mark.slow
def test_a_restart_policy_waits_for_plugins_and_log_servers_that_are_late(tmp_path: Path) -> None:
    """They come later than the 15 seconds that a start waits for a plugin."""
    late = {
        "volume": ("--volume-driver=nas", "-v", "data:/data"),
        "network": ("--network=net",),
        "log-plugin": ("--log-driver=diary",),
        "syslog": ("--log-driver=syslog", "--log-opt=syslog-address=tcp://127.0.0.1:5140"),
        "fluentd": ("--log-driver=fluentd", "--log-opt=fluentd-address=127.0.0.1:5140"),
    }
    flags = ("--live-restore=false", "--default-stop-timeout=0")
    with tempfile.TemporaryDirectory() as folder, running_engine(f"--plugin-dir={folder}", *flags) as engine:
        wire = Wire(engine)
        accept = dict.fromkeys(("Create", "Get", "Remove", "Unmount", "StartLogging", "StopLogging"), lambda _: {})
        stub = Stub("VolumeDriver", "LogDriver", Mount=lambda _: {"Mountpoint": str(tmp_path)}, **accept)

        @contextmanager
        def serving() -> Iterator[None]:
            with (
                wire.serving(Path(folder, "wire.sock")),
                stub.serving(Path(folder, "nas.sock")),
                stub.serving(Path(folder, "diary.sock")),
                socket_in(engine.name, socket.SOCK_STREAM, 5140) as log_server,
            ):
                log_server.listen()
                yield

        def states() -> list[dict]:
            return [engine.json(f"/containers/{name}/json")["State"] for name in late]

        with serving():
            engine.cli(*CREATE)
            for name, options in late.items():
                engine.cli("run", "-d", "--name", name, "--restart=on-failure:1", *options, "busybox", "sleep", "1000")
            engine.stop()
        engine.start()
        engine.wait_for(lambda: all(state["Error"] for state in states()), 60)
        assert [state["Status"] for state in states()] == ["restarting"] * len(late)
        with serving():
            engine.wait_for(lambda: all(state["Status"] == "running" for state in states()), 120)
            clear(engine)
            engine.wait_for(lambda: not wire.kept, 60)
