"""IPv6 with IPv4, and alone."""

from typing import Any

import pytest

from tests.support.engine import Engine
from tests.support.network.neighbour_host import neighbour

pytestmark = [pytest.mark.root, pytest.mark.slow]
SERVE = "mkdir /www; echo page of $(hostname) > /www/index.html; httpd -f -p [::]:80 -h /www"
PAGE = "page of web\n"
HOST6, OUTSIDE6 = "2001:db8:77::1", "2001:db8:77::2"


def serve(engine: Engine, network: str, *options: str) -> None:
    place = ("--name", "web", "--hostname", "web", "--network", network)
    engine.cli("run", "-d", *place, *options, "busybox", "sh", "-c", SERVE)
    engine.wait_for(lambda: engine.cli("exec", "web", "wget", "-qO-", "http://[::1]/", check=False).returncode == 0)


def endpoint(engine: Engine, network: str) -> dict[str, Any]:
    settings = engine.json("/containers/web/json")["NetworkSettings"]["Networks"][network]
    assert isinstance(settings, dict)
    return settings


def test_a_network_can_have_ipv4_and_ipv6(engine: Engine) -> None:
    """A subnet from the host's own range, a static address, names in both families."""
    engine.cli("network", "create", "--ipv6", "dual")
    pools = [config["Subnet"] for config in engine.json("/networks/dual")["IPAM"]["Config"]]
    assert [":" in subnet for subnet in pools] == [False, True]
    assert pools[1].startswith("fd")
    expected = pools[1].replace("::/64", "::77")
    serve(engine, "dual", "--ip6", expected)
    settings = endpoint(engine, "dual")
    assert (settings["GlobalIPv6Address"], settings["GlobalIPv6PrefixLen"]) == (expected, 64)
    client = ("run", "--rm", "--network", "dual", "busybox")
    assert settings["IPAddress"] in engine.out(*client, "nslookup", "-type=a", "web")
    assert expected in engine.out(*client, "nslookup", "-type=aaaa", "web")
    for host in (settings["IPAddress"], f"[{expected}]"):
        assert engine.out(*client, "wget", "-qO-", f"http://{host}/") + "\n" == PAGE
    refused = engine.cli("run", "--rm", "--network", "dual", "--ip6", expected, "busybox", "true", check=False)
    assert "Address already in use" in refused.stderr


def test_a_network_can_be_ipv6_only(engine: Engine) -> None:
    """There are no IPv4 addresses; names, the default route and published ports work."""
    subnet = "2001:db8:6::/64"
    body = {"Name": "six", "EnableIPv4": False, "EnableIPv6": True, "IPAM": {"Config": [{"Subnet": subnet}]}}
    assert engine.request("POST", "/networks/create", body)[0] == 201
    serve(engine, "six", "-p", "8091:80")
    settings = endpoint(engine, "six")
    assert (settings["IPAddress"], settings["GlobalIPv6Address"]) == ("", "2001:db8:6::2")
    assert "inet " not in engine.out("exec", "web", "ip", "addr", "show", "eth0")
    assert "default via 2001:db8:6::1" in engine.out("exec", "web", "ip", "-6", "route")
    client = ("run", "--rm", "--network", "six", "busybox")
    assert "2001:db8:6::2" in engine.out(*client, "nslookup", "-type=aaaa", "web")
    local = ("http://[::1]:8091/", "http://127.0.0.1:8091/")
    for url in local:
        assert engine.in_namespace("busybox", "wget", "-qO-", url).stdout == PAGE
    engine.kill()
    engine.start()
    for url in local:
        assert engine.in_namespace("busybox", "wget", "-qO-", url).stdout == PAGE


def test_ipv6_ports_are_published_and_outgoing_traffic_is_masqueraded(engine: Engine) -> None:
    """Source addresses are not changed for published ports; outgoing packets are masqueraded."""
    # The first connection must not wait for duplicate address detection on the bridge.
    detections = "/proc/sys/net/ipv6/conf/default/dad_transmits"
    engine.in_namespace("sh", "-c", f"echo 1000 > {detections}")
    engine.cli("network", "create", "--ipv6", "dual")
    engine.in_namespace("sh", "-c", f"echo 1 > {detections}")
    with neighbour(engine) as outside:
        for namespace, link, address in ((engine.name, "cable0", HOST6), (outside.name, "cable1", OUTSIDE6)):
            command = ("ip", "-n", namespace, "-6", "addr", "add", f"{address}/64", "dev", link, "nodad")
            engine.in_namespace(*command)
        serve(engine, "dual", "-p", "8092:80")
        assert outside.fetch(f"http://[{HOST6}]:8092/") == PAGE
        with outside.listening(OUTSIDE6, 9000) as clients:
            engine.cli("exec", "-d", "web", "timeout", "5", "nc", OUTSIDE6, "9000")
            assert clients() == [HOST6]
