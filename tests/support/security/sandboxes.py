"""Starts sandboxes, and finds their cgroups."""

import os
from collections.abc import Iterator
from pathlib import Path

from tests.support.engine import Engine
from tests.support.security.egress import Box
from tests.support.security.own_ids import OWN

SANDBOX = ("--privileged", *OWN)
IS_V2 = os.path.exists("/sys/fs/cgroup/cgroup.controllers")
MEMORY, PIDS, FREEZER = (f"/sys/fs/cgroup{'' if IS_V2 else name}" for name in ("/memory", "/pids", "/freezer"))
MEMORY_MAX = "memory.max" if IS_V2 else "memory.limit_in_bytes"
AS_AN_ENGINE = """
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir /sys/fs/cgroup/init
    for pid in 1 $$; do echo $pid > /sys/fs/cgroup/init/cgroup.procs; done
    echo +memory +pids > /sys/fs/cgroup/cgroup.subtree_control
fi
"""
"""What an engine does first on cgroup v2."""


def start(engine: Engine, name: str, *options: str) -> int:
    """Start a sandbox, and return its pid."""
    engine.cli("run", "-d", "--name", name, *SANDBOX, *options, "busybox", "sleep", "1000")
    return engine.json(f"/containers/{name}/json")["State"]["Pid"]


def inside(engine: Engine, name: str, script: str) -> list[str]:
    """Run a script that must succeed, and return the words of its output."""
    return engine.out("exec", name, "sh", "-ec", script).split()


def cgroups_of(container_id: str) -> list[Path]:
    return [path for parent in ("*/docker", "docker", "*.slice") for path in _below(f"{parent}/*{container_id}*")]


def _below(pattern: str) -> Iterator[Path]:
    return Path("/sys/fs/cgroup").glob(pattern)


def add_inner_network(engine: Engine, box: Box, name: str) -> str:
    """Start a process in a masqueraded network inside a sandbox, as an engine would. Return its pid in the sandbox."""
    engine.cli("exec", "-d", name, "unshare", "-n", "sh", "-c", "echo $$ > /inner; exec sleep 1000")
    (inner,) = engine.wait_for(lambda: inside(engine, name, "cat /inner || true"))
    box.run("ip link add outer type veth peer name inner")
    box.run("nft add table nat ; add chain nat out { type nat hook postrouting priority 100 ; }")
    box.run("nft add rule nat out oifname eth0 masquerade")
    script = f"""
        echo 1 > /proc/sys/net/ipv4/ip_forward; ip link set inner netns {inner}
        ip address add 10.1.0.1/24 dev outer; ip link set outer up
        nsenter -t {inner} -n sh -ec '
            ip address add 10.1.0.2/24 dev inner; ip link set inner up; ip route add default via 10.1.0.1'
    """
    inside(engine, name, script)
    return str(inner)
