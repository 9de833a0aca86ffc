"""Finds programs of the host that would keep a container from publishing its ports."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import islice

from engine.operations.context import EngineContext

PORTS_CHECKED_MAX = 64
"""Of larger ranges, only the first ports are looked up."""


async def port_conflicts(context: EngineContext, needed: Mapping[tuple[str, int, str], Collection[str]]) -> list[str]:
    """Return a sentence for each port on which a program listens.

    Args:
        context: The engine's shared components.
        needed: The host's addresses by (container, port, protocol). The container is given as a message names it.
    """
    return [
        f"{container} could not run: port {number}/{protocol} is in use by {program or 'a program of the host'}"
        for (container, number, protocol), addresses in islice(needed.items(), PORTS_CHECKED_MAX)
        if (program := await context.drivers.process_table.port_program(number, protocol, addresses)) is not None
    ]
