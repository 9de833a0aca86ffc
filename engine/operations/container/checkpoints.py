"""Checkpoints of containers, in experimental mode. Source: moby daemon/checkpoint.go."""

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.checkpoints import exists_already
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.container.checkpoint import checked
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.reactors.container.checkpoint import CheckpointHandler
from engine.reactors.retention import RetentionPolicy
from engine.reactors.settings import LiveSettings

EXPERIMENTAL = (
    "This experimental feature is disabled by default. "
    "Start the Docker daemon in experimental mode in order to enable it."
)


class CheckpointOperations:
    """Creates, lists and removes checkpoints. Methods raise Rejected and DriverError."""

    def __init__(
        self, store: StateStore, settings: LiveSettings, handler: CheckpointHandler, retention: RetentionPolicy
    ) -> None:
        self._store = store
        self._settings = settings
        self._handler = handler
        self._retention = retention

    def check_enabled(self) -> None:
        if not self._settings.config.experimental:
            raise Rejected(Reason.NOT_IMPLEMENTED, EXPERIMENTAL)

    def names(self, container: str, directory: str) -> list[str]:
        """Return the names of a container's checkpoints in a directory; "" is the container's own folder."""
        checkpoints = self._store.views.containers.find(container).checkpoints
        return [checkpoint.name for checkpoint in checkpoints if checkpoint.directory == directory.rstrip("/")]

    async def create(self, container: str, name: str, directory: str, cause: Cause, *, exits: bool) -> None:
        """Checkpoint a container. With `exits`, the container then stops, and this waits for its exit."""
        store = self._store
        checkpoint = checked(name, directory)
        state = store.views.containers.find(container)
        self._check_runtime(state)
        if await self._handler.exists(state.container_id, checkpoint):
            raise exists_already(state, checkpoint.name)
        command = c.CheckpointContainer(container_id=state.container_id, checkpoint=checkpoint, exits=exits)
        await store.log.execute(command, cause=cause)
        after = await store.pump.outcome(CONTAINER, state.container_id, lambda now: now.checkpointing is None)
        if checkpoint not in after.checkpoints:
            raise Rejected(Reason.SYSTEM, f"Cannot checkpoint container {container}: {after.checkpoint_error}")
        if exits:
            await store.pump.outcome(CONTAINER, state.container_id, lambda now: now.exits > state.exits)

    async def remove(self, container: str, name: str, directory: str, cause: Cause) -> None:
        self.check_enabled()
        checkpoint = checked(name, directory)
        state = self._store.views.containers.find(container)
        # Outside the container's folder, the engine deletes only what it has made.
        if checkpoint not in state.checkpoints and (
            checkpoint.directory or not await self._handler.exists(state.container_id, checkpoint)
        ):
            raise _not_found(state, name)
        await self._handler.remove(state.container_id, checkpoint, cause)
        await self._retention.note_removal(ObjectKind.CHECKPOINT, name, cause)

    async def to_restore(self, container: str, name: str, directory: str) -> str:
        """Check that a container can be started from the checkpoint `name`, and return the name; "" if none is given.

        The checkpoint need not be in the event log, because a user may have copied its folder from another container.
        """
        if name and not self._settings.config.experimental:
            raise Rejected(Reason.INVALID, "checkpoint is only supported in experimental mode")
        if directory:
            raise Rejected(Reason.FORBIDDEN, "custom checkpointdir is not supported")
        if not name:
            return ""
        checkpoint = checked(name)
        state = self._store.views.containers.find(container)
        self._check_runtime(state)
        if not await self._handler.exists(state.container_id, checkpoint):
            raise _not_found(state, checkpoint.name)
        return checkpoint.name

    def _check_runtime(self, state: ContainerState) -> None:
        config = self._settings.config
        if config.rootless:
            raise Rejected(Reason.NOT_IMPLEMENTED, "a rootless engine does not support checkpoints")
        if state.runtime not in config.runtimes:
            remedy = "start the engine with --add-runtime runc=runc, and the container with --runtime runc"
            raise Rejected(Reason.NOT_IMPLEMENTED, f"the native runtime does not support checkpoints: {remedy}")


def _not_found(state: ContainerState, name: str) -> Rejected:
    return Rejected(Reason.NOT_FOUND, f"checkpoint {name} does not exist for container {state.name}")
