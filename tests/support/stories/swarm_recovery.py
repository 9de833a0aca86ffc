"""Deploys services on a simulated swarm, and backs it up."""

from pathlib import Path

import trio

from replay.cli.main import main as replay
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import must

FOREVER = Behaviour(after_s=None)
GLOBAL = {"Global": {}}
ON_WORKER = {"Constraints": ["node.role==worker"]}


async def deploy(host: Host, name: str, mode: dict, behaviour: Behaviour = FOREVER, **task: object) -> None:
    template = {"ContainerSpec": {"Image": IMAGE, "Args": behaviour.words}, **task}
    await must(host, "POST", "/services/create", {"Name": name, "Mode": mode, "TaskTemplate": template})


async def back_up(manager: Host, *options: str) -> Path:
    await trio.sleep(1)
    folder = manager.disk.with_name(f"backup{len(options)}")
    assert replay(["--log", str(manager.disk), "backup", *options, str(folder)]) == 0
    return folder


async def listed(host: Host) -> dict[str, str]:
    """Return what `docker node ls` shows of each host."""
    rows = {}
    for node in await must(host, "GET", "/nodes"):
        reachability = node.get("ManagerStatus", {}).get("Reachability", "")
        rows[node["Description"]["Hostname"]] = f"{node['Status']['State']} {reachability}".strip()
    return rows


def recoveries(host: Host) -> list[bool]:
    history = host.engine.store.log.history("membership:self")
    return [recorded.event.recovering for recorded in history if recorded.event.NAME == "membership.recovery_changed"]


async def conditions(host: Host) -> dict[str, str]:
    return {
        condition["Kind"]: condition["Cause"] for condition in (await host.ask("GET", "/health")).json["Conditions"]
    }
