"""Sends the messages of `/events` to a URL or a file: in order, in batches, and at least once.

Each webhook has a cursor in the event log, which marks the last message that was delivered. The cursor advances only
after the receiver has accepted a batch. So no message is lost if the receiver is down or the engine crashes.
"""

from functools import partial

import httpx
import trio

from engine.aggregates.catalog import CURSOR
from engine.aggregates.system.cursor import OF_WEBHOOK, MoveCursor
from engine.api.serializers import events as serializers
from engine.config.daemon import Webhook
from engine.daemon.monitoring.webhooks.receiver import Receiver
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import retry_until_done
from engine.lib.sockets.http_transport import HttpTransport
from engine.operations.event_labels import LabelDecryptor
from engine.operations.filters import Filters
from engine.version import API_VERSION_MAX

NAME = "webhooks"
BATCH_S = 0.5
"""The pause after a batch, because each batch appends an event."""


async def subscribe(store: StateStore, hook: Webhook) -> None:
    """Store the starting position (cursor) of a new webhook, so that it gets only the messages from now on.

    A webhook that already has a cursor keeps it.

    Raises:
        DriverError: The log cannot be written.
    """
    if not store.log.state(CURSOR, OF_WEBHOOK + hook.name).exists:
        await store.report(NAME, hook.name, MoveCursor(name=OF_WEBHOOK + hook.name, after=store.views.events.cursor))


async def deliver(store: StateStore, receiver: Receiver) -> None:
    """Send the messages of `/events` that match a webhook's filters to its receiver, in batches, until cancelled."""
    hook = receiver.hook
    await subscribe(store, hook)
    after = store.log.state(CURSOR, OF_WEBHOOK + hook.name).after
    filters = Filters(hook.filters)
    unseal = LabelDecryptor(store, after)
    async with httpx.AsyncClient(transport=HttpTransport()) as client:
        while True:
            messages = list(map(unseal, await store.views.events.next_messages(after)))
            after = messages[-1].cursor
            matching = [message for message in messages if serializers.matches(message, filters, API_VERSION_MAX)]
            if not matching:
                await trio.lowlevel.checkpoint()
                continue
            batch = [
                {**serializers.message(message, API_VERSION_MAX), "cursor": message.cursor} for message in matching
            ]
            await retry_until_done(partial(receiver.send_events, client, batch), f"webhook {hook.name}")
            await store.report_with_retry(NAME, hook.name, MoveCursor(name=OF_WEBHOOK + hook.name, after=after))
            await trio.sleep(BATCH_S)
