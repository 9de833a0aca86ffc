"""`/events`: past and future messages of the feed, filtered. Messages that come together are sent in one write.

An extension for clients that must not miss a message: `after=CURSOR` continues after a message, and each message then
has its `cursor`.
"""

import math
import operator
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import chain
from typing import Any

import msgspec
import trio
from quart import Blueprint, Response

from engine.aggregates.catalog import CURSOR
from engine.aggregates.system.cursor import OF_WEBHOOK, MoveCursor, RemoveCursor
from engine.api.http.request import EngineRequest, current_request
from engine.api.http.responses import JSON, empty, json_response
from engine.api.http.streaming import JSON_LINES, JSON_SEQUENCE, NDJSON, RECORD_SEPARATOR
from engine.api.params import Query, cause_of
from engine.api.restricted.events import shown
from engine.api.restricted.pacing import Budget
from engine.api.serializers import events as serializers
from engine.eventlog.store import StateStore
from engine.lib.concurrency.caches import Cache
from engine.lib.concurrency.quotas import Charge
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.operations.event_labels import LabelDecryptor
from engine.operations.filters import Filters
from engine.projections.events.feed import Feed
from engine.projections.events.messages import FeedMessage
from engine.version import ApiVersion

NEGOTIATED_SINCE = (1, 52)
CACHED_BYTES_MAX = 4 << 20
"""The size of the cache of encoded messages, and again of encoded pages."""
COPIES = 3
"""A message that waits for its client exists as an object, as JSON, and as a chunk of HTTP."""


class EventsQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of `/events`. Each is None if it is not given.

    Attributes:
        since_ns: The start of the range, as a Unix time in ns; inclusive.
        until_ns: The end of the range, as a Unix time in ns; inclusive.
        after: The cursor after which to continue.
    """

    since_ns: int | None
    until_ns: int | None
    after: int | None
    filters: Filters
    api_version: ApiVersion

    @property
    def includes_past(self) -> bool:
        """As in moby, past messages are sent only if one of the times is given."""
        return self.after is None and (self.since_ns is not None or self.until_ns is not None)

    @property
    def is_only_live(self) -> bool:
        return self.after is None and not self.includes_past

    def includes(self, message: FeedMessage) -> bool:
        """Whether the response includes the message."""
        in_time = self.until_ns is None or message.time_ns <= self.until_ns
        return in_time and serializers.matches(message, self.filters, self.api_version)


def blueprint(store: StateStore) -> Blueprint:
    routes = Blueprint("events", __name__)
    encoder = MessageEncoder()

    @routes.get("/events")
    async def events() -> Response:
        feed: Feed = store.views.events
        request = current_request()
        now_ns = store.clock.now_ns()
        name = Query.of(request).text("cursor")
        events_query = parse(request, now_ns, store.log.state(CURSOR, name).existing().after if name else None)
        _checked_cursor(feed, events_query.after)
        unseal = LabelDecryptor(store, feed.cursor if events_query.is_only_live else 0)
        kind = content_type(request)
        render = record if kind == JSON_SEQUENCE else line
        stream = partial(stream_messages, feed, events_query, now_ns, feed.cursor, request.new_charge())
        if request.state.get("restriction") is None:
            return Response(stream(partial(encoder, unseal, render)), content_type=kind)
        budget: Budget = request.state["budget"]
        return Response(budget.paced(stream(partial(_encode_restricted, budget, unseal, render))), content_type=kind)

    @routes.route("/cursors/<name>", methods=["GET", "PUT", "DELETE"])
    async def named_cursor(name: str) -> Response:
        request = current_request()
        log = store.log
        if name.startswith(OF_WEBHOOK) and request.method in ("PUT", "DELETE"):
            raise Rejected(Reason.FORBIDDEN, f"the cursor {name} belongs to a webhook")
        if request.method == "DELETE":
            await log.execute(RemoveCursor(name=name), cause=cause_of(request))
            return empty(204)
        if request.method == "PUT":
            after = _checked_cursor(store.views.events, cursor_of(Query.of(request).text("after")))
            await log.execute(MoveCursor(name=name, after=after), cause=cause_of(request))
        return json_response({"Name": name, "After": log.state(CURSOR, name).existing().after})

    return routes


def _checked_cursor(feed: Feed, after: int | None) -> int:
    """Return a cursor, by default the newest. Raises Rejected for one in the future."""
    if after is not None and after > feed.cursor:
        raise Rejected(Reason.INVALID, f"no message has the cursor {after} yet: the newest is {feed.cursor}")
    return feed.cursor if after is None else after


def parse(request: EngineRequest, now_ns: int, named_cursor: int | None = None) -> EventsQuery:
    """Parse the parameters. The position of the client's named cursor is the default of `after`."""
    query = Query.of(request)
    since_ns = query.timestamp_ns("since", now_ns=now_ns)
    until_ns = query.timestamp_ns("until", now_ns=now_ns)
    if until_ns is not None and until_ns < (since_ns or 0):
        raise Rejected(
            Reason.INVALID,
            f"`since` time ({query.text('since')}) cannot be after `until` time ({query.text('until')})",
        )
    after = cursor_of(query.text("after"))
    after = named_cursor if after is None else after
    if after is not None and since_ns is not None:
        raise Rejected(Reason.INVALID, "`since` cannot be used together with `after` or a cursor")
    return EventsQuery(
        since_ns=since_ns,
        until_ns=until_ns,
        after=after,
        filters=query.filters(),
        api_version=request.api_version,
    )


def cursor_of(text: str) -> int | None:
    """Return None if there is none. Raises Rejected for an invalid cursor."""
    if not text:
        return None
    if not regexp.fullmatch(r"[0-9]{1,19}", text):
        raise Rejected(Reason.INVALID, f"invalid cursor {text!r}: it must be the number of a message")
    return int(text)


def content_type(request: EngineRequest) -> str:
    """Return JSON before 1.52; later the client's choice of json lines, ndjson and json-seq."""
    if request.api_version < NEGOTIATED_SINCE:
        return JSON
    offered = (JSON_LINES, NDJSON, JSON_SEQUENCE)
    return request.accept_mimetypes.best_match(offered, JSON_LINES) or JSON_LINES


Render = Callable[[bytes], bytes]
"""Formats a message from its JSON."""


def line(document: bytes) -> bytes:
    return document + b"\n"


def record(document: bytes) -> bytes:
    """Source: RFC 7464."""
    return RECORD_SEPARATOR + document + b"\n"


Unseal = Callable[[FeedMessage], FeedMessage]

Page = tuple[bytes, ...]
"""Consecutive messages in the form in which they are sent."""


class MessageEncoder:
    """Caches messages as bytes: each is encoded once for all clients, and clients without filters share whole pages.

    Decrypted labels are never cached, because they must be unreadable once their key is erased.
    """

    def __init__(self) -> None:
        self._encode = msgspec.json.Encoder().encode
        self._documents = Cache[object, bytes](CACHED_BYTES_MAX)
        self._pages = Cache[object, Page](CACHED_BYTES_MAX)

    def __call__(self, unseal: Unseal, render: Render, messages: Sequence[FeedMessage], query: EventsQuery) -> Page:
        """Return those of a page's messages that the response includes."""
        unsealed = list(map(unseal, messages))
        if any(map(operator.is_not, unsealed, messages, strict=True)):
            included = filter(query.includes, unsealed)
            return tuple([render(self._encode(_message_document(message, query))) for message in included])
        if len(messages) <= 1 or query.filters.values or query.until_ns is not None:
            return self._page(render, messages, query)
        key = (messages[0].cursor, messages[-1].cursor, len(messages), render, query.api_version, query.after is None)
        page = self._pages.get(key)
        if page is None:
            page = self._page(render, messages, query)
            self._pages.add(key, page, sum(map(len, page)))
        return page

    def _page(self, render: Render, messages: Sequence[FeedMessage], query: EventsQuery) -> Page:
        return tuple([render(self._document(message, query)) for message in messages if query.includes(message)])

    def _document(self, message: FeedMessage, query: EventsQuery) -> bytes:
        key = (message.cursor, query.api_version, query.after is None)
        document = self._documents.get(key)
        if document is None:
            document = self._encode(_message_document(message, query))
            self._documents.add(key, document, len(document))
        return document


def _encode_restricted(
    budget: Budget, unseal: Unseal, render: Render, messages: Sequence[FeedMessage], query: EventsQuery
) -> Iterator[bytes]:
    """Encode messages for a restricted socket, at the client's expense; b"" for each that is left out.

    Filters see what the client sees, so they cannot reveal the rest.
    """
    for sealed in messages:
        document = b""
        with budget.charging():
            message = shown(unseal(sealed))
            if message is not None and query.includes(message):
                document = render(msgspec.json.encode(_message_document(message, query)))
        yield document


async def stream_messages(
    feed: Feed,
    query: EventsQuery,
    now_ns: int,
    newest: int,
    charge: Charge | None,
    encode: Callable[[Sequence[FeedMessage], EventsQuery], Iterable[bytes]],
) -> AsyncGenerator[bytes]:
    """Yield the messages of a response: requested past ones, then those after the cursor `newest`, until `until`.

    A page is charged to the client until it is sent. Then b"" is yielded, so that no loop on the way to the socket
    still refers to a message.
    """
    since_ns = query.since_ns or 0
    cursor = newest if query.after is None else query.after
    if query.includes_past:
        cursor = min(newest, await feed.cursor_before(since_ns))
    deadline = math.inf if query.until_ns is None else trio.current_time() + (query.until_ns - now_ns) / 1e9
    while page := (cursor < newest and await feed.page(cursor)) or await _next_before(feed, cursor, deadline):
        with charge or nullcontext():
            if charge is not None:
                await _charge_for(page, charge, feed, cursor)
            cursor = page[-1].cursor
            page = [message for message in page if message.cursor > newest or message.time_ns >= since_ns]
            for document in chain(encode(page, query), [b""]):
                yield document
            page.clear()


async def _charge_for(page: list[FeedMessage], charge: Charge, feed: Feed, after: int) -> None:
    """Charge a client for the page after a cursor. If it does not fit, shorten it to one message, and wait for room."""
    if charge.resize(COPIES * sum(message.size for message in page), is_optional=True):
        return
    del page[1:]
    size = COPIES * page[0].size
    if not charge.resize(size):
        page.clear()  # Nothing is held while it is not charged.
        await charge.wait_and_resize(size)
        page += (await feed.page(after))[:1]


def _message_document(message: FeedMessage, query: EventsQuery) -> dict[str, Any]:
    document = serializers.message(message, query.api_version)
    return document if query.after is None else {**document, "cursor": message.cursor}


async def _next_before(feed: Feed, cursor: int, deadline: float) -> list[FeedMessage]:
    """Return the next messages, or nothing after the deadline.

    This is a function of its own, because a generator must not yield inside a cancel scope.
    """
    if deadline == math.inf:
        return await feed.next_messages(cursor)
    with trio.move_on_at(deadline):
        return await feed.next_messages(cursor)
    return []
