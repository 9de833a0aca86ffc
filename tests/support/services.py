"""Services on real engines: a small web server, clients for it, and what must be gone after a service."""

import contextlib
import json
import re
import socket
import subprocess
import time
from typing import Any
from urllib.parse import quote

from engine.swarm.agent.executor import WITHDRAWAL_S
from tests.deadlines import PATIENCE
from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.swarm import Hosts

WEB = r"""mkdir -p /tmp/cgi-bin; cd /tmp
printf '#!/bin/sh\necho; echo %s ${VERSION:-1} $REMOTE_ADDR\n' $(hostname) > cgi-bin/index.cgi; chmod +x cgi-bin/*
httpd -p 0.0.0.0:80; touch /tmp/up; echo serving; trap exit TERM; sleep 9999 & wait"""
"""Answers with its hostname, $VERSION, and the client's address."""
HEALTHY = ("--health-cmd", "test -e /tmp/up", "--health-start-period", "10m", "--health-start-interval", "100ms")
WEB6 = WEB.replace("0.0.0.0:80", "80")
"""Listens on both families, and writes addresses in brackets."""
OUTSIDE, OUTSIDE6 = "10.99.7.200", "2001:db8:7::200"
REMOVAL_S = WITHDRAWAL_S + 40
"""A task may wait for the other nodes to withdraw it, and then use up its grace period of 10 s."""


def create(engine: Engine, name: str, *flags: str, script: str = WEB) -> str:
    return engine.out(
        "service", "create", "-d", "--no-resolve-image", "--name", name, *flags, "busybox", "sh", "-c", script
    )


def tasks(engine: Engine, service: str, state: str = "") -> list[dict[str, Any]]:
    tasks = engine.json("/tasks?filters=" + quote(json.dumps({"service": [service]})))
    return [task for task in tasks if state in ("", task["Status"]["State"])]


def running(engine: Engine, service: str, count: int, without: str = "") -> list[dict[str, Any]]:
    """Wait until this many tasks run and should run, none of them on the node `without`. Return them."""

    def current_tasks() -> list[dict[str, Any]]:
        time.sleep(0.05)
        now = [task for task in tasks(engine, service, "running") if task["DesiredState"] == "running"]
        return now if len(now) == count and all(task["NodeID"] != without for task in now) else []

    try:
        return engine.wait_for(current_tasks, 60)
    except AssertionError as error:
        raise AssertionError(engine.out("service", "ps", "--no-trunc", service) + engine.log_tails()) from error


def container(task: dict[str, Any]) -> str:
    return task["Status"]["ContainerStatus"]["ContainerID"]


def add_client(hosts: Hosts) -> None:
    """Give the switch the address OUTSIDE, which no node has."""
    subprocess.run(["ip", "-n", hosts.switch, "address", "replace", f"{OUTSIDE}/24", "dev", "br0"], check=True)


def add_ipv6(hosts: Hosts) -> None:
    """Give each host its `address6`, and the switch OUTSIDE6."""
    places = [(engine.name, address6(hosts, engine), "eth0") for engine in hosts.engines]
    for namespace, address, link in (*places, (hosts.switch, OUTSIDE6, "br0")):
        subprocess.run(["ip", "-n", namespace, "address", "add", f"{address}/64", "dev", link, "nodad"], check=True)


def address6(hosts: Hosts, engine: Engine) -> str:
    return f"2001:db8:7::{hosts.engines.index(engine) + 1}"


def ask(namespace: str, address: str, port: int, path: str = "/") -> list[str]:
    """Return the words of the answer of WEB; none if the request fails."""
    with standing_in(namespace):
        client = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    with client, contextlib.suppress(OSError):
        client.settimeout(3 * PATIENCE)
        client.connect((address, port))
        client.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        return b"".join(iter(lambda: client.recv(4096), b"")).decode().strip().rpartition("\n")[2].split()
    return []


def leftovers(engine: Engine) -> list[str]:
    """Return the containers, devices, rules and files of services on a node."""
    kernel = engine.in_namespace("sh", "-c", "ip -br link; ip rule; ip -6 rule; ip -6 route; nft list tables").stdout
    return [
        *(row["Names"][0] for row in engine.json("/containers/json?all=1")),
        *re.findall(r"^(?:vx|ob|wg)-\w+|^fd5c:\S+|lookup 4789|ishmael_\w+", kernel, re.MULTILINE),
        *map(str, engine.exec_root.glob("tasks")),
    ]


def remove_all(manager: Engine, *engines: Engine) -> None:
    """Remove all services, and check that they leave nothing on any of the engines."""
    for service in manager.json("/services"):
        # While the managers have no majority, a removal can fail, or take effect although it has failed.
        manager.wait_for(lambda: manager.request("DELETE", f"/services/{service['ID']}")[0] in (200, 404))
    for engine in engines:
        with contextlib.suppress(AssertionError):
            engine.wait_for(lambda: not leftovers(engine), REMOVAL_S)
        assert not (left := leftovers(engine)), f"{left}\n{engine.log_tails()}"
        assert "Traceback" not in engine.log.read_text(), engine.log_tails()
    manager.wait_for(lambda: not manager.json("/tasks"))
