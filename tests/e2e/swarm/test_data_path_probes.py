"""Nodes find a blocked VXLAN port and too small an MTU between them (docs/guides/monitor.md)."""

import pytest

from tests.support.engine import Engine
from tests.support.services import create
from tests.support.swarm import node_id, nodes, running_hosts

pytestmark = pytest.mark.root
BLOCK_VXLAN = "table ip blocked { chain input { type filter hook input priority 10; udp dport 4789 drop; }; }"


def conditions(engine: Engine) -> set[tuple[str, str]]:
    return {(condition["Kind"], condition["Subject"]) for condition in engine.json("/health")["Conditions"]}


@pytest.mark.long
def test_a_blocked_port_and_a_small_mtu_are_distinguished_and_clear_after_healing() -> None:
    with running_hosts(3) as hosts:
        manager, blocked, narrow = hosts.engines
        for engine in hosts.engines:
            engine.load_busybox()
        hosts.make_swarm(1)
        manager.cli("swarm", "update", "--dispatcher-heartbeat", "2s")
        for name, engine in (("manager", manager), ("blocked", blocked), ("narrow", narrow)):
            node = manager.json(f"/nodes/{node_id(engine)}")
            manager.post(
                f"/nodes/{node['ID']}/update?version={node['Version']['Index']}", node["Spec"] | {"Name": name}
            )
        blocked.in_namespace("nft", BLOCK_VXLAN)
        narrow.in_namespace("ip", "link", "set", "eth0", "mtu", "1400")
        create(manager, "published", "--publish", "8080:80")  # The contract test has the tunnels of other networks.

        of_narrow = {("data_path", "blocked:4789"), ("mtu", "manager:4789")}
        narrow.wait_for(lambda: conditions(narrow) == of_narrow, 90)
        of_blocked = {("data_path", "manager:4789"), ("data_path", "narrow:4789")}
        blocked.wait_for(lambda: conditions(blocked) == of_blocked, 90)
        manager.wait_for(lambda: {("mtu", "narrow:4789"), ("node", "narrow mtu manager:4789")} <= conditions(manager))
        assert "packets of 1500 bytes from narrow do not reach manager" in narrow.cli("info").stderr
        closed_port = "between blocked and manager does not get through on UDP port 4789. Open this port"
        assert closed_port in manager.out("node", "inspect", "-f", "{{.Status.Message}}", node_id(blocked))
        assert closed_port in " ".join(manager.replay("why", node_id(blocked)).stdout.split())

        blocked.in_namespace("nft", "delete table ip blocked")
        narrow.in_namespace("ip", "link", "set", "eth0", "mtu", "1500")
        manager.wait_for(lambda: not any(map(conditions, hosts.engines)), 90)
        assert [node["Status"].get("Message") for node in nodes(manager)] == [None] * 3
