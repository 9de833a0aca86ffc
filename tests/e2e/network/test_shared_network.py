"""Containers that share the network of a VPN's container, which is restarted or replaced."""

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


def test_a_lost_network_is_reported_and_a_labelled_container_gets_it_back(engine: Engine) -> None:
    def run(name: str, *options: str) -> None:
        assert not engine.cli(
            "run", "-d", "--stop-timeout=0", "--name", name, *options, "busybox", "sleep", "999"
        ).stderr

    def warnings() -> str:
        return " ".join(engine.json("/info")["Warnings"] or ())

    def has_network(name: str) -> bool:
        return "eth0" in engine.cli("exec", name, "cat", "/proc/net/dev", check=False).stdout

    run("vpn")
    run("plain", "--network=container:vpn")
    run("labelled", "--network=container:vpn", "--label=ishmael.on-unhealthy=restart")
    engine.cli("restart", "vpn")
    engine.wait_for(lambda: engine.json("/containers/labelled/json")["RestartCount"] == 1 and has_network("labelled"))
    engine.wait_for(lambda: "container plain has had no network since vpn stopped" in warnings())
    engine.wait_for(lambda: not has_network("plain"))
    assert "labelled" not in warnings()
    assert "it lost its network" in " ".join(engine.replay("why", "plain").stdout.split())
    assert "it had lost its network" in " ".join(engine.replay("why", "labelled").stdout.split())
    engine.cli("restart", "plain")
    assert "no network" not in warnings()

    engine.cli("rm", "-f", "vpn")
    run("vpn")
    engine.wait_for(lambda: "Create labelled again" in warnings())
    assert engine.json("/containers/labelled/json")["State"]["Running"]
