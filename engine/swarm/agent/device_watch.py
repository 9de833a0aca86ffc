"""Looks for the devices that services ask for, so that the scheduler knows which nodes have them."""

import math
from collections.abc import Callable

import trio

from engine.lib.errors import DriverError, Rejected
from engine.planning.swarm.devices import settings_of
from engine.reactors.container.devices import ContainerDevices
from engine.swarm.agent.condition import NodeCondition

CHECK_S = 5.0
"""A device may be plugged in at any time."""


async def watch_devices(devices: ContainerDevices, condition: NodeCondition, report: Callable[[], None]) -> None:
    """Keep `condition.devices` up to date, and call `report` after each change. Runs until cancelled."""
    while True:
        changed = condition.wanted_devices_changed.next
        found = tuple([name for name in condition.wanted_devices if await _exists(devices, name)])
        if found != condition.devices:
            condition.devices = found
            report()
        with trio.move_on_after(CHECK_S if condition.wanted_devices else math.inf):
            await changed.wait()


async def _exists(devices: ContainerDevices, name: str) -> bool:
    try:
        await devices.check(settings_of([name]))
    except DriverError, Rejected:
        return False
    return True
