"""Records refused requests, so that `replay why` can explain a container that never came to be (WIN-26).

A client that is refused in a loop must neither fill the disk nor hide the refusals of others. Each client therefore has
a token bucket of its own; what exceeds it is counted in the client's next event. Recording never fails a request.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterable

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.system.refusal import Refusal, ReportRefusal
from engine.errors import DriverError
from engine.operations.context import EngineContext
from engine.printable import printable, without_password

logger = logging.getLogger("ishmael.refusals")
BURST, PER_SECOND = 100, 0.2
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
    """See the module."""

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._buckets: dict[str, _Bucket] = {}

    async def record(self, refusal: Refusal, cause: Cause, secrets: Iterable[str] = ()) -> None:
        """Append the event, even if the client disconnects. secrets: values of the request that the message may
        quote."""
        bucket = self._bucket(cause.actor)
        if bucket.tokens < 1:
            bucket.unrecorded += 1
            return
        bucket.tokens -= 1
        unrecorded, bucket.unrecorded = bucket.unrecorded, 0
        message = _without(refusal.message, secrets)
        safe = replace(refusal, message=_cut(message), subject=_cut(refusal.subject), image=_cut(refusal.image))
        command = ReportRefusal(refusal_id=self._context.entropy.hex_id(), refusal=safe, unrecorded=unrecorded)
        try:
            with trio.CancelScope(shield=True):
                await self._context.application.execute(command, cause=replace(cause, causation=_cut(cause.causation)))
        except DriverError as error:
            logger.warning("cannot record a refusal: %s", error.message)

    def _bucket(self, actor: str) -> _Bucket:
        """A client is a user, a certificate or an address, whatever its process or port."""
        client = actor.rpartition(":")[0] if actor.startswith("tcp:") else actor.partition(" gid=")[0]
        if client not in self._buckets and len(self._buckets) >= CLIENTS_MAX:
            client = "all others"
        now = trio.current_time()
        bucket = self._buckets.setdefault(client, _Bucket(now))
        bucket.tokens, bucket.filled_at = min(BURST, bucket.tokens + (now - bucket.filled_at) * PER_SECOND), now
        return bucket


def _without(message: str, secrets: Iterable[str]) -> str:
    message = message[: 4 * TEXT_LENGTH_MAX]
    for secret in secrets:
        if len(secret) >= SECRET_LENGTH_MIN:
            message = message.replace(secret, "xxxxx")
    return without_password(message[:TEXT_LENGTH_MAX])


def _cut(text: str) -> str:
    return printable(text[:TEXT_LENGTH_MAX])
