"""Measures how a container's start and removal grow with its ports, networks, mounts, variables, labels and hosts, with
any engines that have the image `busybox`. As root:

    python -m benchmarks.slopes unix:///var/run/docker.sock [unix:///other.sock ...]

Prints the milliseconds from creation to removal (the fastest of three) with one, some and many of each, and the cost of
one more on both stretches. Equal costs mean linear growth.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

from benchmarks.networks import Peer

Body = dict[str, Any]
NETWORKS = [f"slope-{number}" for number in range(12)]


def ports(protocol: str) -> Callable[[int], Body]:
    def body(count: int) -> Body:
        bound = {f"{10000 + n}/{protocol}": [{"HostPort": str(10000 + n)}] for n in range(count)}
        return {"ExposedPorts": {port: {} for port in bound}, "HostConfig": {"PortBindings": bound}}

    return body


KINDS: dict[str, tuple[int, Callable[[int], Body]]] = {
    "TCP ports": (48, ports("tcp")),
    "UDP ports": (48, ports("udp")),
    "networks": (len(NETWORKS), lambda count: {}),
    "mounts": (400, lambda count: {"HostConfig": {"Binds": [f"/usr/share:/m/{n}:ro" for n in range(count)]}}),
    "variables": (4000, lambda count: {"Env": [f"V{n}={n}" for n in range(count)]}),
    "labels": (20000, lambda count: {"Labels": {f"l{n}": str(n) for n in range(count)}}),
    "extra hosts": (8000, lambda count: {"HostConfig": {"ExtraHosts": [f"h{n}:10.0.0.1" for n in range(count)]}}),
}


def life_ms(peer: Peer, kind: str, count: int) -> float:
    body = {"Image": "busybox", "Cmd": ["sleep", "999"], **KINDS[kind][1](count)}
    begun = time.perf_counter()
    container = peer.ask("POST", "/containers/create", body)["Id"]
    for network in NETWORKS[: count if kind == "networks" else 0]:
        peer.ask("POST", f"/networks/{network}/connect", {"Container": container})
    peer.ask("POST", f"/containers/{container}/start")
    peer.ask("DELETE", f"/containers/{container}?force=1")
    return (time.perf_counter() - begun) * 1e3


def main(hosts: list[str]) -> None:
    for peer in map(Peer, hosts):
        print(peer.host)
        for network in NETWORKS:
            peer.ask("POST", "/networks/create", {"Name": network})
        for kind, (many, _) in KINDS.items():
            some = many // 4
            a, b, c = (min(life_ms(peer, kind, count) for _ in range(3)) for count in (1, some, many))
            slopes = f"{(b - a) / (some - 1):.4f}, {(c - b) / (many - some):.4f}"
            print(f"  {kind:12} 1: {a:.0f}  {some}: {b:.0f}  {many}: {c:.0f}  one more: {slopes}", flush=True)
        for network in NETWORKS:
            peer.ask("DELETE", f"/networks/{network}")


if __name__ == "__main__":
    main(sys.argv[1:])
