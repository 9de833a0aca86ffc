"""Kills containers for `ishmaeld restore`, without recording events.

That command replaces the event log with a backup, which would not know these containers.
"""

from collections.abc import Collection
from contextlib import suppress
from signal import SIGKILL

import trio

from engine.drivers.interfaces.runtime import Runtime
from engine.lib.errors import DriverError

DEADLINE_S = 60.0
POLL_S = 0.1


async def kill_and_wait(runtime: Runtime, container_ids: Collection[str]) -> list[str]:
    """Kill those of the given containers that are running, and return the ids of any that have not ended in time.

    The supervisor keeps the exits in its journal. So if `ishmaeld restore` does not replace the event log after all,
    the next engine still records them.
    """
    deadline = trio.current_time() + DEADLINE_S
    while True:
        inventory = await runtime.list()
        running = [process for process in inventory.running if process.container_id in container_ids]
        orphans = [container_id for container_id in inventory.orphans if container_id in container_ids]
        if not (running or orphans) or trio.current_time() >= deadline:
            return sorted({*(process.container_id for process in running), *orphans})
        for process in running:
            await runtime.signal(process.container_id, SIGKILL, exec_id=process.exec_id)
            if process.paused:  # A frozen process cannot die on cgroup v1.
                with suppress(DriverError):  # On v2 it has ended.
                    await runtime.thaw(process.container_id)
        for container_id in orphans:  # Its supervisor has died.
            await runtime.forget(container_id, 0)
        await trio.sleep(POLL_S)
