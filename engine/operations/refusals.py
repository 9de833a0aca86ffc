"""Records refused requests, so that `replay why` can explain a container that was never created.

A client that is refused in a loop must neither fill the disk nor hide the refusals of others. Each client therefore has
a token bucket of its own; what exceeds it is counted in the client's next event. Recording never fails a request.
"""

import dataclasses
import logging
from collections.abc import Iterable

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.system.refusal import Refusal, ReportRefusal
from engine.aggregates.values.actor import parse_actor
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.lib.printable import printable, without_password

logger = logging.getLogger("ishmael.refusals")
BURST = 100
PER_SECOND = 0.2
CLIENTS_MAX = 1024
TEXT_LENGTH_MAX = 512
SECRET_LENGTH_MIN = 6
"""Shorter values (`1`, `true`) occur in messages by chance."""


@dataclasses.dataclass
class _Bucket:
    filled_at: float
    tokens: float = BURST
    unrecorded: int = 0


class Refusals:
    """Appends refusals to the log, at a limited rate for each client."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._buckets: dict[str, _Bucket] = {}

    async def record(self, refusal: Refusal, cause: Cause, secrets: Iterable[str] = ()) -> None:
        """Append the event, even if the client disconnects. The secrets are removed from its message."""
        bucket = self._bucket(cause.actor)
        if bucket.tokens < 1:
            bucket.unrecorded += 1
            return
        bucket.tokens -= 1
        unrecorded, bucket.unrecorded = bucket.unrecorded, 0
        message = _redact(refusal.message, secrets)
        redacted = replace(
            refusal, message=_truncate(message), subject=_truncate(refusal.subject), image=_truncate(refusal.image)
        )
        command = ReportRefusal(refusal_id=self._store.entropy.hex_id(), refusal=redacted, unrecorded=unrecorded)
        try:
            with trio.CancelScope(shield=True):
                await self._store.log.execute(command, cause=replace(cause, causation=_truncate(cause.causation)))
        except DriverError as error:
            logger.warning("cannot record a refusal: %s", error.message)

    def _bucket(self, actor: str) -> _Bucket:
        """Return the bucket of a user, a container, a certificate or an address, whatever its process or port."""
        who = parse_actor(actor)
        client = f"{who.kind.value}{who.name or who.uid}"
        if who.container:
            client = f"container {who.container}"
        elif who.is_unidentified:
            client = "unidentified"
        now = trio.current_time()
        if client not in self._buckets and len(self._buckets) >= CLIENTS_MAX:
            # Containers come and go. A bucket that has had the time to fill limits no more than a new one.
            refill_s = BURST / PER_SECOND
            self._buckets = {other: kept for other, kept in self._buckets.items() if now - kept.filled_at < refill_s}
            if len(self._buckets) >= CLIENTS_MAX:
                client = "all others"
        bucket = self._buckets.setdefault(client, _Bucket(now))
        bucket.tokens = min(BURST, bucket.tokens + (now - bucket.filled_at) * PER_SECOND)
        bucket.filled_at = now
        return bucket


def _redact(message: str, secrets: Iterable[str]) -> str:
    message = message[: 4 * TEXT_LENGTH_MAX]
    for secret in secrets:
        if len(secret) >= SECRET_LENGTH_MIN:
            message = message.replace(secret, "xxxxx")
    return without_password(message[:TEXT_LENGTH_MAX])


def _truncate(text: str) -> str:
    return printable(text[:TEXT_LENGTH_MAX])
