"""Sends the messages of `/events` to a URL: in order, in batches, and at least once (WIN-18).

A webhook is the reader of a named cursor. The cursor moves after the receiver has answered, so neither its outage nor a
crash of the engine loses a message.
"""

from __future__ import annotations

import hmac
from functools import partial

import httpx
import msgspec
import trio

from engine.aggregates.catalog import CURSOR
from engine.aggregates.cursor import OF_WEBHOOK, MoveCursor
from engine.api.filters import Filters
from engine.api.http.versions import API_VERSION_MAX
from engine.api.shapes import events as shapes
from engine.config.daemon import Webhook
from engine.monitoring.posting import post
from engine.reactors.base import ReactorContext
from engine.reactors.tasks import retry_until_done

NAME = "webhooks"
BATCH_S = 0.5
"""The pause after a batch, because each batch appends an event."""


async def subscribe(context: ReactorContext, hook: Webhook) -> None:
    """Let a new webhook begin with the next message. Raises PortError."""
    if not context.application.state(CURSOR, OF_WEBHOOK + hook.name).exists:
        await context.report(
            NAME, hook.name, MoveCursor(name=OF_WEBHOOK + hook.name, after=context.views.events.cursor)
        )


async def deliver(context: ReactorContext, hook: Webhook) -> None:
    """Send messages until cancelled."""
    await subscribe(context, hook)
    after, filters = context.application.state(CURSOR, OF_WEBHOOK + hook.name).after, Filters(hook.filters)
    async with httpx.AsyncClient() as client:
        while True:
            messages = await context.views.events.next_messages(after)
            after = messages[-1].cursor
            wanted = [each for each in messages if shapes.wanted(each, filters, API_VERSION_MAX)]
            if not wanted:
                await trio.lowlevel.checkpoint()
                continue
            batch = [{**shapes.message(each, API_VERSION_MAX), "cursor": each.cursor} for each in wanted]
            body = msgspec.json.encode(batch)
            signature = hmac.new(hook.secret.encode(), body, "sha256").hexdigest()
            headers = {"X-Hub-Signature-256": f"sha256={signature}"} if hook.secret else {}
            await retry_until_done(partial(post, client, hook.url, body, headers), f"webhook {hook.name}")
            await context.report_with_retry(NAME, hook.name, MoveCursor(name=OF_WEBHOOK + hook.name, after=after))
            await trio.sleep(BATCH_S)
