"""Saves the processes of a container to a checkpoint, and reports the outcome."""

from engine.aggregates.container import commands as c
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.runtime import Checkpoints
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.reactors.container import plan as effects


class CheckpointHandler:
    """Saves and removes checkpoints of containers (`docker checkpoint`).

    Checkpoints are an experimental feature. Outside experimental mode `driver` is None, and the operations fail.
    """

    def __init__(self, store: StateStore, driver: Checkpoints | None) -> None:
        self._store = store
        self._driver = driver

    async def save(self, effect: effects.SaveCheckpoint, correlation: str) -> None:
        problem = ""
        try:
            await self._available().save(effect.container_id, effect.run, effect.checkpoint, exits=effect.exits)
        except DriverError as error:
            problem = error.message
        report = c.ReportCheckpointed(container_id=effect.container_id, checkpoint=effect.checkpoint, error=problem)
        await self._store.report_with_retry("lifecycle", correlation, report)

    async def exists(self, container_id: ContainerID, checkpoint: Checkpoint) -> bool:
        return await self._available().exists(container_id, checkpoint)

    async def remove(self, container_id: ContainerID, checkpoint: Checkpoint, cause: Cause) -> None:
        """Delete the files of a checkpoint, and record that. Raises DriverError."""
        await self._available().remove(container_id, checkpoint)
        report = c.ReportCheckpointRemoved(container_id=container_id, checkpoint=checkpoint)
        await self._store.log.execute(report, cause=cause)

    def _available(self) -> Checkpoints:
        if self._driver is None:
            raise DriverError("checkpoint", "the engine has left experimental mode")
        return self._driver
