"""Records actions that change no state but appear in `/events`: attach, top, export, resize, ...

A note is an event like any other (docs/internals/decisions/0007-notes.md). It never makes its request fail: not if the
container was removed meanwhile, and not if the disk is full.
"""

import logging

from engine.aggregates.container.commands import NoteContainer
from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Rejected

logger = logging.getLogger("ishmael.notes")


async def note(store: StateStore, container_id: ContainerID, cause: Cause, action: str, **attributes: str) -> None:
    """Record an action on a container."""
    command = NoteContainer(container_id=container_id, action=action, attributes=attributes)
    try:
        await store.log.execute(command, cause=cause)
    except Rejected:
        return  # the container was removed meanwhile
    except DriverError as error:
        logger.warning("cannot record an action for /events: %s", error.message)
