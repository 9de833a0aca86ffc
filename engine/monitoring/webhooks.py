"""Sends the messages of `/events` to a URL or a file: in order, in batches, and at least once (WIN-18).

A webhook is the reader of a named cursor. The cursor moves after the receiver has answered, so neither its outage nor a
crash of the engine loses a message.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Sequence
from functools import partial

import httpx
import msgspec
import trio

from engine.aggregates.catalog import CURSOR
from engine.aggregates.system.cursor import OF_WEBHOOK, MoveCursor
from engine.api.filters import Filters
from engine.api.serializers import events as shapes
from engine.concurrency.keyed_tasks import retry_until_done
from engine.config.daemon import Webhook
from engine.errors import DriverError
from engine.monitoring.posting import post
from engine.operations.context import EngineContext
from engine.sockets.http_transport import HttpTransport
from engine.version import API_VERSION_MAX

NAME = "webhooks"
BATCH_S = 0.5
"""The pause after a batch, because each batch appends an event."""


async def subscribe(context: EngineContext, hook: Webhook) -> None:
    """Let a new webhook begin with the next message. Raises DriverError."""
    if not context.application.state(CURSOR, OF_WEBHOOK + hook.name).exists:
        await context.report(
            NAME, hook.name, MoveCursor(name=OF_WEBHOOK + hook.name, after=context.views.events.cursor)
        )


async def deliver(context: EngineContext, hook: Webhook) -> None:
    """Send messages until cancelled."""
    await subscribe(context, hook)
    after, filters = context.application.state(CURSOR, OF_WEBHOOK + hook.name).after, Filters(hook.filters)
    async with httpx.AsyncClient(transport=HttpTransport()) as client:
        while True:
            messages = await context.views.events.next_messages(after)
            after = messages[-1].cursor
            wanted = [each for each in messages if shapes.wanted(each, filters, API_VERSION_MAX)]
            if not wanted:
                await trio.lowlevel.checkpoint()
                continue
            batch = [{**shapes.message(each, API_VERSION_MAX), "cursor": each.cursor} for each in wanted]
            await retry_until_done(partial(_send, client, hook, batch), f"webhook {hook.name}")
            await context.report_with_retry(NAME, hook.name, MoveCursor(name=OF_WEBHOOK + hook.name, after=after))
            await trio.sleep(BATCH_S)


async def _send(client: httpx.AsyncClient, hook: Webhook, batch: Sequence[object]) -> None:
    if hook.url.startswith("file://"):
        lines = msgspec.json.Encoder().encode_lines(batch)
        await trio.to_thread.run_sync(_append, hook.url.removeprefix("file://"), lines, abandon_on_cancel=True)
        return
    body = msgspec.json.encode(batch)
    signature = hmac.new(hook.secret.encode(), body, "sha256").hexdigest()
    await post(client, hook.url, body, {"X-Hub-Signature-256": f"sha256={signature}"} if hook.secret else {})


def _append(path: str, lines: bytes) -> None:
    """Open the file anew, because it may have been rotated. Blocks; raises DriverError."""
    try:
        with open(os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, 0o600), "ab") as file:
            if os.fstat(file.fileno()).st_uid != os.geteuid():
                raise DriverError("append", f"{path} belongs to another user", retriable=True)
            is_torn = os.pread(file.fileno(), 1, max(file.tell() - 1, 0)) not in (b"", b"\n")
            file.write(b"\n" + lines if is_torn else lines)
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise DriverError("append", f"{path}: {error.strerror}", retriable=True) from error
