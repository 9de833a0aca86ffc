"""The choice of subnets on a host with a VPN."""

from collections.abc import Iterator

import pytest

from tests.support.engine import Engine, running_engine

pytestmark = pytest.mark.root
GATEWAY = "via 10.8.0.1"


@pytest.fixture
def host() -> Iterator[Engine]:
    """An engine without a default bridge, which its next start creates, beside the interface of a VPN."""
    with running_engine("--bridge=none") as engine:
        ip(engine, "link add tun9 up type veth peer name tun8", "link set tun8 up", "addr add 10.8.0.2/24 dev tun9")
        engine.covers["/etc/resolv.conf"] = engine.root / "resolv.conf"
        engine.covers["/etc/resolv.conf"].write_text("nameserver 172.19.0.53\n")
        engine.flags = ()
        yield engine


def ip(engine: Engine, *commands: str) -> None:
    for command in commands:
        engine.in_namespace("ip", *command.split())


def create(engine: Engine, name: str) -> str:
    engine.post("/networks/create", {"Name": name})
    return str(engine.json(f"/networks/{name}")["IPAM"]["Config"][0]["Subnet"])


@pytest.mark.parametrize("routes", ["0.0.0.0/1 128.0.0.0/1", "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"])
def test_a_vpn_that_routes_all_pools_does_not_prevent_networks(host: Engine, routes: str) -> None:
    ip(host, *(f"route add {destination} {GATEWAY}" for destination in routes.split()))
    host.restart()
    assert host.json("/networks/bridge")["IPAM"]["Config"][0]["Subnet"] == "172.17.0.0/16"
    assert create(host, "first") == "172.18.0.0/16"
    ip(host, f"route add 172.20.5.0/24 {GATEWAY}")
    assert create(host, "second") == "172.21.0.0/16", "the name server and the narrow route stay reachable"
    ip(host, "link delete tun9")
    assert create(host, "third") == "172.20.0.0/16"


def test_an_uncovered_subnet_is_preferred_and_an_error_names_the_route(host: Engine) -> None:
    ip(host, f"route add 172.16.0.0/12 {GATEWAY}")
    assert create(host, "first").startswith("192.168.")
    ip(host, "route add 128.0.0.0/1 dev tun9")
    refused = host.cli("network", "create", "second", check=False)
    assert "the route to 128.0.0.0/1 on tun9" in refused.stderr
