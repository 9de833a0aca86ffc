"""Changes services and nodes of a simulated swarm, and says where tasks run."""

from typing import Any

import trio

from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Swarm, must


async def create(manager: Host, body: dict[str, Any]) -> list[str]:
    answer = await must(manager, "POST", "/services/create", body)
    await trio.sleep(3)
    return answer.get("Warnings") or []


async def update(manager: Host, path: str, changes: dict[str, Any]) -> Any:
    old = await must(manager, "GET", path)
    answer = await must(manager, "POST", f"{path}/update?version={old['Version']['Index']}", old["Spec"] | changes)
    await trio.sleep(10)
    return answer


async def set_availability(manager: Host, host: Host, availability: str) -> None:
    await update(manager, f"/nodes/{host.status.node_id}", {"Availability": availability})


def places(swarm: Swarm, name: str = "db") -> list[Host | str]:
    """Return the host of each task that should run, or why it has none."""
    views = swarm.leader.manager.views
    hosts = {host.status.node_id: host for host in swarm.hosts if host.status.node_id}
    tasks = sorted(views.tasks.of(views.services.find(name).id), key=lambda task: task.slot)
    return [hosts[task.node_id] if task.is_running else task.seen.error for task in tasks if task.is_wanted]
