"""Erases the encryption keys of removed containers, volumes and networks.

This makes their encrypted values in the event log, such as environment variables, unreadable. Each erasure needs an
fsync of the key store and nothing waits for it, so erasures are batched for a second. After a crash, the next engine
erases the keys that were left behind. If `docker undo` can restore an object, kept_files.py erases its key later.
"""

import logging

import trio

from engine.aggregates.container.events import ContainerRemoved
from engine.aggregates.decider import Recorded
from engine.aggregates.kept import KeptStatus
from engine.aggregates.network.network import (
    NetworkCreateFailed,
    NetworkCreateRequested,
    NetworkRemoved,
    NetworkState,
    NetworkStatus,
)
from engine.aggregates.volume import VolumeCreated, VolumeRemoved
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.backoff import Backoff
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError
from engine.projections.views import Views

logger = logging.getLogger("ishmael.keys")
BATCH_S = 1.0


class KeyReactor:
    """Erases the encryption keys of removed containers, volumes and networks that `docker undo` cannot restore."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._unused_owners: set[str] = set()
        self._scheduled = Notifier()
        self._volume_owners: dict[str, str] = {}
        """The owner of the key of each volume that has one."""
        self._network_owners: dict[str, str] = {}

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Erase unused encryption keys that the previous engine left, then those of objects removed after `after`."""
        self._volume_owners = {state.name: state.secrets.owner for state in self._store.views.volumes if state.secrets}
        self._network_owners = {
            state.network_id: owner for state in self._store.views.networks if (owner := _key_owner(state))
        }
        self._unused_owners |= {
            owner for owner in self._store.vault.owners() if not owner.startswith("plugin:")
        } - keys_in_use(self._store.views)
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "key erasures", self._erase_forever)
            task_status.started()
            topics = (ContainerRemoved.NAME, VolumeCreated.NAME, VolumeRemoved.NAME)
            network_topics = (NetworkCreateRequested.NAME, NetworkCreateFailed.NAME, NetworkRemoved.NAME)
            await follow_log(self._store, "keys", after, *topics, *network_topics, handle=self._handle)

    def _handle(self, recorded: Recorded) -> None:
        match recorded.event:
            case ContainerRemoved():
                self._schedule_erasure(recorded.stream)
            case VolumeCreated(secrets=secrets) if secrets is not None:
                self._volume_owners[recorded.key] = secrets.owner
            case VolumeRemoved() if recorded.key in self._volume_owners:
                # At the start, the owners may be newer than the event, and be those of the name's next volume.
                volume = self._store.views.volumes.get(recorded.key)
                if (
                    volume is None
                    or volume.secrets is None
                    or volume.secrets.owner != self._volume_owners[recorded.key]
                ):
                    self._schedule_erasure(self._volume_owners.pop(recorded.key))
            case NetworkCreateRequested(settings=settings) if settings.secrets is not None:
                self._network_owners[recorded.key] = settings.secrets.owner
            case NetworkCreateFailed() | NetworkRemoved() if recorded.key in self._network_owners:
                # As above: a node's copy of a swarm's network can return with the same id.
                if _key_owner(self._store.views.networks.get(recorded.key)) != self._network_owners[recorded.key]:
                    self._schedule_erasure(self._network_owners.pop(recorded.key))

    def _schedule_erasure(self, owner: str) -> None:
        self._unused_owners.add(owner)
        self._scheduled.notify()

    async def _erase_forever(self) -> None:
        while True:
            while not self._unused_owners:
                await self._scheduled.next.wait()
            await trio.sleep(BATCH_S)
            with self._store.working_on("keys"), Backoff() as backoff:
                while error := await self._erase_unused():  # noqa: ASYNC110 - the delay of a retry
                    await trio.sleep_until(backoff.next_attempt_at(error))

    async def _erase_unused(self) -> Exception | None:
        """Erase the scheduled keys. After a failure they stay scheduled, and the error is returned."""
        owners, self._unused_owners = self._unused_owners - keys_in_use(self._store.views), set()
        try:
            await self._store.vault.erase(*owners)
        except Exception as error:
            logger.warning("%d keys could not be erased: %s; retrying", len(owners), error)
            if not isinstance(error, DriverError):
                logger.exception("an erasure failed unexpectedly")
            self._unused_owners |= owners
            return error
        return None


def keys_in_use(views: Views) -> set[str]:
    """Return the owner names, such as `container:ID`, of the encryption keys that are still needed.

    These keys belong to existing containers, volumes and networks, or to removed ones that `docker undo` can restore.
    The keys of plugins are not included.
    """
    owners = {f"container:{state.container_id}" for state in views.containers}
    owners.update(state.secrets.owner for state in views.volumes if state.secrets)
    owners.update(map(_key_owner, views.networks))
    for record in views.kept:
        # A network whose creation fails is kept again.
        if record.is_intact or (record.status is KeptStatus.RESTORING and record.removed.network is not None):
            owners.add(record.removed.key_owner)
    return owners


def _key_owner(network: NetworkState | None) -> str:
    """Return the owner of the key that a network still needs, or ""."""
    if network is None or network.status is NetworkStatus.FAILED or network.settings.secrets is None:
        return ""
    return network.settings.secrets.owner
