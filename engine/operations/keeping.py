"""Gives a removal the terms under which its object is kept."""

from __future__ import annotations

from contextlib import suppress

from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.ids import KeptID
from engine.config.undo import MIN_FREE
from engine.errors import DriverError
from engine.operations.context import EngineContext
from engine.planning.undo import keeping, limits
from engine.planning.undo.actors import program_of

NAME_LENGTH_MAX = 256


async def terms_for(context: EngineContext, cause: Cause) -> keeping.Terms | None:
    """Return the terms for one object; None if undo is turned off, or if an orchestrator removes it."""
    config = context.config.undo
    if not config.enabled or program_of(cause.actor) in keeping.ORCHESTRATORS:
        return None
    no_room = no_room_for_images = ""
    with suppress(DriverError):  # The undo reactor applies the limits in any case.
        disk = await context.drivers.kept_files.disk()
        no_room = limits.no_room(config.min_free or context.config.disk.keep_free or MIN_FREE, disk)
        no_room_for_images = limits.no_room(config.min_free_for_images, disk)
    now_ns = context.clock.now_ns()
    return keeping.Terms(
        kept_id=KeptID(context.entropy.hex_id()),
        by=Cause(actor=cause.actor, correlation=cause.correlation),
        at=now_ns,
        until=now_ns + config.keep_for_ns,
        no_room=no_room,
        no_room_for_images=no_room_for_images,
    )


async def note_swarm_removal(context: EngineContext, kind: ObjectKind, name: str, cause: Cause) -> None:
    """List an object that the swarm has removed as not kept. A failure does not fail that removal."""
    commands = keeping.swarm_object(await terms_for(context, cause), kind, name[:NAME_LENGTH_MAX])
    with suppress(DriverError):
        await context.application.execute(*commands, cause=cause)
