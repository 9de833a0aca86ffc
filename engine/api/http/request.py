"""The engine's request: Quart's, with a body that applies back-pressure, and data about the client.

Routes import `request` from here instead of from quart. It is the same proxy, with the type of this class.
"""

import functools
from collections.abc import Awaitable, Callable, Generator, Mapping
from typing import Any, cast, override
from urllib.parse import parse_qsl

import quart
import trio
from quart.globals import app_ctx
from quart_trio.wrappers.request import TrioRequest
from werkzeug.datastructures import MultiDict
from werkzeug.exceptions import RequestEntityTooLarge, RequestTimeout, TooManyRequests

from engine.api.actions import UNKNOWN, action_of
from engine.api.http.errors import TOO_MUCH_MEMORY
from engine.api.http.ignored_fields import warning_about
from engine.api.http.peer import Peer
from engine.lib.concurrency.quotas import Charge, Slot
from engine.version import ApiVersion

BODY_UNREAD_BYTES_MAX = 1 << 20
WHOLE_BODY_BYTES_MAX = 4 << 20
"""The largest real bodies are configs of a cluster, of 1.4 MB in base64."""
WHOLE_BODY_S = 120.0


class Body:
    """The body of a request.

    `async for` yields it in chunks. `await` returns it as a whole, once, if it has at most 4 MiB. Quart's own body
    buffers everything, so with a slow route an archive of gigabytes would be in memory.
    """

    def __init__(self, expected_content_length: int | None = None, max_content_length: int | None = None) -> None:
        """Take the parameters with which Quart creates bodies, and ignore them: a streamed body has no limit."""
        self._data: bytes | bytearray = b""
        self._complete = False
        self.charge: Charge | None = None
        """Pays for a body that is read as a whole. None if the request has not come through a listener."""
        self._arrived = trio.Event()
        self._drained = trio.Event()

    @property
    def complete(self) -> bool:
        """Whether the whole body was received."""
        return self._complete

    # -- called by the connection --------------------------------------------------------------------------------------

    def append(self, data: bytes) -> None:
        if self._data and isinstance(self._data, bytes):  # A single piece is not copied.
            self._data = bytearray(self._data)
        self._data += data
        self._arrived.set()

    def set_complete(self) -> None:
        self._complete = True
        self._arrived.set()

    async def wait_for_room(self) -> None:
        """Wait while more than 1 MiB is unread, so that the client sends no more."""
        while len(self._data) > BODY_UNREAD_BYTES_MAX:
            self._drained = trio.Event()
            await self._drained.wait()

    # -- called by the route -------------------------------------------------------------------------------------------

    def __aiter__(self) -> Body:
        return self

    async def __anext__(self) -> bytes:
        """Return everything that was received since the last piece, without copying it."""
        while not self._data and not self._complete:
            await self._wait_for_data()
        if not self._data:
            raise StopAsyncIteration
        data, self._data = self._data, b""
        self._drained.set()
        return cast(bytes, data)

    def __await__(self) -> Generator[Any, None, bytes]:
        return self._read_all().__await__()

    async def _read_all(self) -> bytes:
        body = await self._collect()
        if len(body) > WHOLE_BODY_BYTES_MAX:
            raise RequestEntityTooLarge("http: request body too large")
        return bytes(body)

    async def peek(self) -> bytes:
        """Return the body, or more than 4 MiB of it, and leave it for the route. Raises as `_collect`."""
        body = await self._collect()
        self._data = body + self._data
        return bytes(body)

    async def _collect(self) -> bytearray:
        """Read to the end, or to beyond 4 MiB.

        Raises:
            TooManyRequests: The client's quota of memory is used up.
            RequestTimeout: The client sends too slowly.
        """
        collected = bytearray()
        with trio.move_on_after(WHOLE_BODY_S):
            async for chunk in self:
                collected += chunk
                if self.charge is not None and not self.charge.resize(len(collected)):
                    raise TooManyRequests(TOO_MUCH_MEMORY)
                if len(collected) > WHOLE_BODY_BYTES_MAX:
                    break
            return collected
        raise RequestTimeout("the request's body did not arrive in time")

    async def _wait_for_data(self) -> None:
        self._arrived = trio.Event()
        await self._arrived.wait()


class EngineRequest(TrioRequest):
    """A request, with its client, its API version and its nursery."""

    body_class = Body  # type: ignore[assignment]  # it has all that Quart uses
    body: Body  # type: ignore[assignment]
    nursery: trio.Nursery
    """Ends when the response is complete; see also `cancel_on_disconnect`."""
    _has_client_left = False
    _needs_client = False
    authorizer: Callable[[str], Awaitable[None]] | None = None
    """Applies the authorization rules to an action; None if the engine has none."""

    async def authorize(self, action: str) -> None:
        """Raise Rejected unless the client may also do something that depends on the state, and not on the request."""
        if self.authorizer is not None:
            await self.authorizer(action)

    def cancel_on_disconnect(self) -> None:
        """Let the request end when its client leaves, or now if it has left. For streams, waits and prunes.

        Without this, a request that changes something runs to its end once its body has arrived, as with dockerd.
        """
        self._needs_client = True
        if self._has_client_left:
            self.nursery.cancel_scope.cancel()

    def client_left(self) -> None:
        """Take note that the client has disconnected after it has sent the whole request."""
        self._has_client_left = True
        if self._needs_client or self.method in ("GET", "HEAD"):
            self.nursery.cancel_scope.cancel()

    @property
    def state(self) -> Mapping[str, Any]:
        """What the server knows of the request: its `peer`, its `connection`, and its `correlation` id in the log."""
        return cast(Mapping[str, Any], self.scope["state"])

    @property
    def peer(self) -> Peer:
        return cast(Peer, self.state.get("peer") or Peer())

    def new_charge(self) -> Charge | None:
        """Return an empty charge to the client's quota; None if the request has not come through a listener."""
        slot = cast("Slot | None", self.state.get("slot"))
        return None if slot is None else slot.new_charge()

    @property
    def action(self) -> str:
        """What the request does: `container.stop`."""
        return UNKNOWN if self.url_rule is None else action_of(self.method, self.url_rule.rule)

    @property
    def api_version(self) -> ApiVersion:
        return cast(ApiVersion, self.state["api_version"])

    @functools.cached_property
    @override
    def args(self) -> MultiDict[str, str]:
        """The query. Invalid UTF-8 becomes U+FFFD, as in Go."""
        return self._parse_query("replace")

    @property
    def exact_args(self) -> MultiDict[str, str]:
        """The query. Invalid UTF-8 is kept, as `os.fsdecode` does, so the values cannot be stored or sent as JSON."""
        return self._parse_query("surrogateescape")

    def _parse_query(self, errors: str) -> MultiDict[str, str]:
        return MultiDict(parse_qsl(self.query_string.decode(errors=errors), keep_blank_values=True, errors=errors))

    @functools.cached_property
    def imposed_labels(self) -> dict[str, str]:
        """The labels that a container gets if this request creates one, whatever its body says."""
        return {}

    @functools.cached_property
    def ignored_fields(self) -> list[str]:
        """The paths of the body's fields that are not applied. The decoder and the route add to them."""
        return []

    @property
    def warnings(self) -> list[str]:
        """The warning about `ignored_fields`, if there are any. Every successful response has it as a header."""
        return [warning_about(self.ignored_fields)] if self.ignored_fields else []

    def at_end(self, callback: Callable[[], None]) -> None:
        """Call something after the last byte of the response, or when the client disconnects."""

        async def wait() -> None:
            try:
                await trio.sleep_forever()
            finally:
                callback()

        self.spawn(wait, "end of the request")

    def spawn(self, work: Callable[[], Awaitable[None]], name: str) -> None:
        """Run a task until it ends or the request ends."""
        self.nursery.start_soon(work, name=name)


request = cast(EngineRequest, quart.request)
"""The request of this task, until its route has returned. Work that outlives the route uses `current_request()`."""


def current_request() -> EngineRequest:
    """Return the request object of this task instead of the proxy."""
    return cast(EngineRequest, app_ctx.request)
