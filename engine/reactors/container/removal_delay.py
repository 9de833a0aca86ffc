"""Delays the automatic removal of a container that has ended by itself.

Clients such as docker-py start a container with `AutoRemove`, and only then ask for its logs and wait for its exit.
They win this race against dockerd, which is slow. So the container stays until a second after its exit, unless a
client waits for the removal or needs the name.
"""

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore

DELAY_S = 1.0
NAME_WAIT_S = 10.0
"""If the removal takes longer, the request for the name gets the usual conflict."""


class RemovalDelay:
    """Keeps a `--rm` container that has ended by itself for up to a second, so that clients can still read its logs.

    The container reactor calls `wait` before a removal and `forget` after it. The API calls the other methods.
    """

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._skipped: dict[ContainerID, trio.Event] = {}

    async def wait(self, state: ContainerState) -> None:
        age_s = (self._store.clock.now_ns() - state.finished_at) / 1e9
        if state.removes_itself and age_s < DELAY_S:
            with trio.move_on_after(DELAY_S - max(age_s, 0)):
                await self._event(state.container_id).wait()
        self.skip(state.container_id)

    def is_delayed(self, state: ContainerState) -> bool:
        """Whether the container is marked for removal, but still has all its files."""
        return state.removes_itself and not self._event(state.container_id).is_set()

    def forget(self, container_id: ContainerID) -> None:
        self._skipped.pop(container_id, None)

    def skip(self, container_id: ContainerID) -> None:
        """Remove the container without a delay, now or when it ends."""
        state = self._store.views.containers.get(container_id)
        if state is not None and state.host.auto_remove:
            self._event(container_id).set()

    async def release_name(self, name: str) -> None:
        """Free a name that a `--rm` container still has after ending by itself, by removing that container at once.

        This waits for the removal, but at most `NAME_WAIT_S` seconds.
        """
        state = self._store.views.containers.named(name)
        if state is not None and state.removes_itself:
            self.skip(state.container_id)
            with trio.move_on_after(NAME_WAIT_S):
                await self._store.pump.until(
                    CONTAINER, state.container_id, lambda now: now.status is not Status.REMOVING
                )

    def _event(self, container_id: ContainerID) -> trio.Event:
        return self._skipped.setdefault(container_id, trio.Event())
