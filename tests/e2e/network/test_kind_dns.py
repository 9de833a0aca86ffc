"""Names resolve in a container that moves the name server to its gateway's address, as the nodes of kind do."""

import os
import signal
import subprocess

import pytest

from tests.support.engine import Engine
from tests.support.processes import resolvers
from tests.support.servers.dockerd import peer_environment

pytestmark = [pytest.mark.root, pytest.mark.slow]

GATEWAY, PEER = "10.77.0.1", "10.77.0.9"


def in_network_of(pid: int, script: str, data: str = "") -> str:
    """Run a script with this machine's programs in the network namespace of a process."""
    command = ["nsenter", f"--target={pid}", "--net", "env", *peer_environment(), "sh", "-ec", script]
    return subprocess.run(command, input=data, stdout=subprocess.PIPE, text=True, check=True).stdout


def move_name_server(pid: int) -> None:
    """Rewrite the rules for 127.0.0.11, so that they apply to the gateway's address and to forwarded packets."""
    rules = []
    for rule in in_network_of(pid, "iptables-nft-save").replace("-d 127.0.0.11", f"-d {GATEWAY}").splitlines():
        rules.append(rule)
        if rule.startswith("-A OUTPUT ") and rule.endswith(" -j DOCKER_OUTPUT"):
            rules.append(rule.replace("OUTPUT", "PREROUTING", 1))
    in_network_of(pid, "iptables-nft-restore", "\n".join(rules) + "\n")


def run(engine: Engine, name: str, *options: str) -> int:
    engine.cli("run", "-d", "--name", name, *options, "busybox", "sleep", "1000")
    return int(engine.json(f"/containers/{name}/json")["State"]["Pid"])


def resolves(engine: Engine, container: str) -> bool:
    lookup = engine.cli("exec", container, "timeout", "2", "nslookup", "-type=a", "peer.", GATEWAY, check=False)
    return f"Address: {PEER}" in lookup.stdout


def test_a_node_and_its_pod_resolve_names_at_the_gateway(engine: Engine) -> None:
    engine.cli("network", "create", "--subnet=10.77.0.0/24", "kind")
    run(engine, "peer", "--network=kind", f"--ip={PEER}")
    node, pod = run(engine, "node", "--network=kind", "--privileged"), run(engine, "pod", "--network=none")
    in_network_of(
        node,
        f"ip link add pod type veth peer name eth0 netns {pod}; ip address add 10.244.0.1/24 dev pod; "
        "ip link set pod up; sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.route_localnet=1",  # as kube-proxy
    )
    in_network_of(
        pod, "ip address add 10.244.0.2/24 dev eth0; ip link set eth0 up; ip route add default via 10.244.0.1"
    )
    assert not resolves(engine, "node"), "port 53 of the gateway belongs to the host"

    move_name_server(node)
    assert resolves(engine, "node") and resolves(engine, "pod")
    assert not resolves(engine, "peer"), "the host's port 53 is unchanged for other containers"

    engine.kill()
    for resolver in resolvers(engine.exec_root):
        os.kill(resolver, signal.SIGKILL)
    engine.start()
    engine.wait_for(lambda: resolves(engine, "pod"))
