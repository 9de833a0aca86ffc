"""Sends one request to the URL of a webhook, or appends to its file, and remembers whether that keeps failing."""

import hmac
import os
from collections.abc import Awaitable, Iterator, Mapping, Sequence

import httpx
import msgspec
import trio

from engine.aggregates.values.condition import Condition, Severity
from engine.config.daemon import Webhook
from engine.daemon.monitoring.posting import Answer, check_status, exchange
from engine.daemon.monitoring.webhooks.formats import Text, request_for
from engine.lib import shell
from engine.lib.concurrency.backoff import STUCK_AFTER_S
from engine.lib.errors import DriverError
from engine.lib.printable import printable

KIND = "webhook"
_REFUSALS = frozenset({400, 413, 422})
"""The answers that blame the text itself, so that repeating it would hold up all later ones."""


class Receiver:
    """The destination of a webhook: a URL or a file.

    Error messages never quote an HTTP URL or the headers, because those may contain tokens.

    Args:
        problem: The delivery problem that was reported for this webhook before the engine restarted, or "". It stays
            reported until a delivery succeeds.
    """

    def __init__(self, hook: Webhook, problem: str = "") -> None:
        self.hook = hook
        self._problem = problem
        self._failing_since: float | None = None

    def conditions(self) -> Iterator[Condition]:
        if self._problem:
            remedy = shell.message(t"Check its settings with `ishmaeld test-webhook {self.hook.name}`.")
            yield Condition(
                kind=KIND, subject=self.hook.name, severity=Severity.WARNING, cause=self._problem, remedy=remedy
            )

    async def send_events(self, client: httpx.AsyncClient, batch: Sequence[object]) -> None:
        """Send messages of `/events`. Raises DriverError unless they are accepted."""
        await self._note(self.ask(client, batch), refusals=frozenset())

    async def send_text(self, client: httpx.AsyncClient, text: Text) -> None:
        """Send a notification. Raises DriverError if the delivery has failed and should be retried.

        If the receiver rejects the text itself (status 400, 413 or 422), the text is dropped without an error.
        """
        await self._note(self.ask(client, text), refusals=_REFUSALS)

    async def ask(self, client: httpx.AsyncClient, content: Text | Sequence[object]) -> Answer:
        """Send a text or a list of events once. Raises DriverError if there is no answer."""
        hook = self.hook
        if hook.url.startswith("file://"):
            if isinstance(content, Text):
                lines = "".join(f"{printable(line)}\n" for line in (*content.lines, "")).encode()
            else:
                lines = msgspec.json.Encoder().encode_lines(content)
            await trio.to_thread.run_sync(_append, hook.url.removeprefix("file://"), lines, abandon_on_cancel=True)
            return Answer(httpx.codes.OK, b"")
        headers: Mapping[str, str] = {}
        if isinstance(content, Text) and hook.format is not None:
            body, headers = request_for(content, hook.format, hook.url)
        else:
            body = msgspec.json.encode(content)
        if hook.secret:
            signature = hmac.new(hook.secret.encode(), body, "sha256").hexdigest()
            headers = {**headers, "X-Hub-Signature-256": f"sha256={signature}"}
        return await exchange(client, hook.url, body, {**headers, **hook.headers})

    async def _note(self, request: Awaitable[Answer], refusals: frozenset[int]) -> None:
        try:
            status = (await request).status
            if status not in refusals:
                check_status(status)
        except DriverError as error:
            self._failing_since = self._failing_since or trio.current_time()
            if trio.current_time() >= self._failing_since + STUCK_AFTER_S:
                self._problem = f"the webhook {self.hook.name} keeps failing: {error.message}"
            raise
        self._failing_since = None
        refusal = f"the webhook {self.hook.name} has dropped a text, because the receiver answered {status}"
        self._problem = refusal if status in refusals else ""


def _append(path: str, lines: bytes) -> None:
    """Append to a file, which is opened anew because it may have been rotated. Blocks."""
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
