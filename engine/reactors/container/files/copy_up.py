"""Copies files from the image into the empty volumes of a new container, as `docker create` does (copy-up).

This is necessary if the image has files at a volume's mount point. The event log first records that the copy is
pending, and the client waits for the result. If the engine crashes, the next engine completes the copy. If the copy
fails, the container is removed.
"""

import logging

from engine.aggregates.container.commands import ReportVolumesFilled
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, describe_unexpected
from engine.reactors.container import plan as effects
from engine.reactors.container.files.storage import ContainerStorage

logger = logging.getLogger("ishmael.lifecycle")
NAME = "lifecycle"


class CopyUpHandler:
    """Copies the image's files into the empty volumes of a new container (the `CopyUp` effect)."""

    def __init__(self, store: StateStore, storage: ContainerStorage) -> None:
        self._store = store
        self._storage = storage

    async def copy_up(self, effect: effects.CopyUp, correlation: str) -> None:
        """Fill the volumes, and report the outcome. Never raises, because a client waits for the outcome."""
        state = self._store.container(effect.container_id)
        error = ""
        try:
            async with self._storage.mounts.mounted(state):
                await self._storage.fill_volumes(state)
        except DriverError as failure:
            error = failure.message
        except Exception as failure:
            logger.exception("filling the volumes of %s failed unexpectedly", state.container_id)
            error = describe_unexpected(failure)
        outcome = ReportVolumesFilled(container_id=state.container_id, at=self._store.clock.now_ns(), error=error)
        await self._store.report_with_retry(NAME, correlation, outcome)
