"""Sends notifications for people to a webhook.

They report, for example, the outcomes of upgrades, and problems (conditions) that have lasted for a minute. The texts
are derived from the messages of `/events`. As for any webhook, a cursor in the event log records what was delivered.
Texts that pile up while the receiver is down are merged into one summary, and a text that it rejects is dropped.
"""

import json
import logging
from collections import deque
from collections.abc import Sequence

import httpx
import trio

from engine.aggregates.catalog import CONDITIONS, CURSOR
from engine.aggregates.system.conditions import HOST
from engine.aggregates.system.cursor import OF_WEBHOOK, MoveCursor
from engine.aggregates.values.condition import Condition, Severity
from engine.daemon.monitoring.webhooks.events import BATCH_S, NAME, subscribe
from engine.daemon.monitoring.webhooks.formats import Text
from engine.daemon.monitoring.webhooks.receiver import KIND, Receiver
from engine.drivers.interfaces.host import Explainer, Question
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.backoff import Backoff
from engine.lib.errors import DriverError
from engine.lib.sockets.http_transport import HttpTransport
from engine.projections.events.messages import FeedMessage

logger = logging.getLogger("ishmael.webhooks")
LASTING_NS = 60 * SECOND_NS
SUMMARY_TEXTS_MAX = 8
SUMMARY_LINE_LENGTH_MAX = 450
_OF_UPGRADES = "upgrade"
"""The condition that the message of an upgrade has told already."""


class TextDelivery:
    """Sends human-readable notifications, such as the outcome of an upgrade, to one webhook.

    Args:
        host_name: The name with which each text begins, because several hosts may write to one person.
    """

    def __init__(self, store: StateStore, receiver: Receiver, explainer: Explainer | None, host_name: str) -> None:
        self._store = store
        self._receiver = receiver
        self._explainer = explainer
        self._host_name = host_name
        self._after = 0
        self._unread: deque[FeedMessage] = deque()

    async def run(self) -> None:
        """Send texts until cancelled."""
        store = self._store
        hook = self._receiver.hook
        await subscribe(store, hook)
        self._after = store.log.state(CURSOR, OF_WEBHOOK + hook.name).after
        self._unread.clear()
        started_after = store.views.events.cursor
        async with httpx.AsyncClient(transport=HttpTransport()) as client:
            while True:
                if text := await self._read():
                    await self._send(client, text, backlog_until=started_after)
                    moved = MoveCursor(name=OF_WEBHOOK + hook.name, after=self._after)
                    await store.report_with_retry(NAME, hook.name, moved)
                    await trio.sleep(BATCH_S)

    async def _send(self, client: httpx.AsyncClient, first: Text, backlog_until: int) -> None:
        """Send a text. Those up to a cursor, and those that arrive while it fails, join it in one summary."""
        feed = self._store.views.events
        newest = deque([first], SUMMARY_TEXTS_MAX)
        count = 1
        with Backoff() as backoff:
            while True:
                while self._after < backlog_until and (self._unread or await feed.page(self._after)):
                    if later := await self._read():
                        newest.append(later)
                        count += 1
                text = first if count == 1 else self._summary(newest, count)
                lines = (f"[{self._host_name}] {text.lines[0]}", *text.lines[1:])
                try:
                    return await self._receiver.send_text(client, text._replace(lines=lines))
                except DriverError as error:
                    logger.warning("webhook %s: %s", self._receiver.hook.name, error.message)
                    await trio.sleep_until(backoff.next_attempt_at(error))
                backlog_until = feed.cursor

    def _summary(self, newest: Sequence[Text], count: int) -> Text:
        """Name the open errors first, so that a receiver's limit cuts only the oldest texts."""
        errors = [condition for condition in self._open_conditions() if condition.severity is Severity.ERROR]
        names = ", ".join(error.key for error in errors) or "none"
        lines = [f"{count} messages could not be sent in time. Errors that are still open: {names}."]
        lines += (f"Error: {error.cause}"[:SUMMARY_LINE_LENGTH_MAX] for error in errors[:SUMMARY_TEXTS_MAX])
        lines.append(f"`docker why` has the details. The last {len(newest)} messages, newest first:")
        lines += (" ".join(text.lines)[:SUMMARY_LINE_LENGTH_MAX] for text in reversed(newest))
        return Text(tuple(lines), is_urgent=bool(errors) or any(text.is_urgent for text in newest))

    def _open_conditions(self) -> Sequence[Condition]:
        return list(self._store.log.state(CONDITIONS, HOST).open.values())

    async def _read(self) -> Text | None:
        """Wait for the next message, and return its text if it has one."""
        if not self._unread:
            await trio.lowlevel.checkpoint()
            self._unread.extend(await self._store.views.events.next_messages(self._after))
        message = self._unread.popleft()
        self._after = message.cursor
        if message.type != "daemon":
            return None
        if message.action == "update_reported":
            lines = message.details["text"].split("\n") + await self._output(message.details["container"])
            return Text(tuple(lines), is_urgent=message.details["urgent"] == "true")
        return await self._about_condition(message) if message.action.startswith("condition_") else None

    async def _about_condition(self, message: FeedMessage) -> Text | None:
        details = message.details
        kind, subject, cause = details["kind"], details["subject"], details["cause"]
        is_error = details["severity"] == Severity.ERROR.value
        if (kind, subject) == (KIND, self._receiver.hook.name):
            return None
        if message.action == "condition_cleared":
            has_lasted = message.time_ns - int(details["since"]) >= LASTING_NS
            is_told = is_error if kind == _OF_UPGRADES else has_lasted
            return Text((f"This {details['severity']} has ended: {cause.partition('. ')[0]}.",)) if is_told else None
        if kind == _OF_UPGRADES:
            return None
        since = int(details["since"])
        await trio.sleep(min(max(since + LASTING_NS - self._store.clock.now_ns(), 0), LASTING_NS) / SECOND_NS)
        for condition in self._open_conditions():
            identity = (condition.kind, condition.subject, condition.since, condition.severity.value)
            if identity == (kind, subject, since, details["severity"]):
                return Text((f"{details['severity'].capitalize()}: {cause}.", details["remedy"]), is_urgent=is_error)
        return None

    async def _output(self, container_id: str) -> list[str]:
        """Return a container's last output, if the webhook asks for that."""
        if not (container_id and self._receiver.hook.output and self._explainer):
            return []
        try:
            answer = await self._explainer.why(Question(subject=container_id, as_json=True))
        except DriverError as error:
            return [f"Its last output cannot be read: {error.message}."]
        output = json.loads(answer)["output"]
        return ["Its last output:", *(f"| {line}" for line in output)] if output else []
