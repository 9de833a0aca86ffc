"""Gives a subscriber of `/events` the real values of containers' labels, which the feed has only as placeholders."""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.values.container.secrets import ConfigSecrets
from engine.aggregates.values.encrypted import PLACEHOLDER, EncryptedValue
from engine.eventlog.store import StateStore
from engine.lib.concurrency.caches import Cache
from engine.lib.errors import DriverError
from engine.projections.events.messages import FeedMessage

ERASED_BYTES_MAX = 4 << 20


class LabelDecryptor:
    """Decrypts the labels in the messages of one subscriber, who has read the feed up to the cursor `after`.

    The key of a removed container can be erased before a slow subscriber has got its `destroy`. Its labels then stay in
    memory, for this subscriber only. Whoever subscribes after the erasure sees the placeholders.
    """

    def __init__(self, store: StateStore, after: int) -> None:
        self._store = store
        self._after = after
        self._erased = Cache[str, Mapping[str, str]](ERASED_BYTES_MAX)
        store.vault.watchers.add(self)

    def __call__(self, message: FeedMessage) -> FeedMessage:
        """Return a message with its real labels, or the same object if it needs or gets none. Call it in order."""
        secret = None
        if message.type == "container" and PLACEHOLDER in message.labels.values.values():
            secret = self._decrypted(message.actor_id) or self._erased.get(message.actor_id)
        self._after = message.cursor
        if self._after >= self._store.views.events.cursor:
            self._erased.clear()
        if not secret:
            return message
        return replace(message, labels=replace(message.labels, values={**message.labels.values, **secret}))

    def before_erasure(self, owner: str) -> None:
        kind, _, container_id = owner.partition(":")
        is_behind = self._after < self._store.views.events.cursor
        if is_behind and kind == CONTAINER.name and (secret := self._decrypted(container_id)):
            self._erased.add(container_id, secret, len(msgspec.json.encode(secret)))

    def _decrypted(self, container_id: str) -> Mapping[str, str]:
        if (encrypted := self._encrypted(container_id)) is None:
            return {}
        try:
            return msgspec.json.decode(self._store.vault.decrypt(encrypted), type=ConfigSecrets).labels
        except DriverError:
            return {}

    def _encrypted(self, container_id: str) -> EncryptedValue | None:
        """Return the secrets of a container that exists, was removed a short time ago, or is kept for `docker undo`."""
        kept = self._store.views.kept.of_container(container_id)
        if kept is not None and kept.removed.container is not None:
            return kept.removed.container.config_secrets
        return self._store.container(container_id).config_secrets
