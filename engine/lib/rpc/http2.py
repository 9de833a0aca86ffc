"""An HTTP/2 connection over an open stream, as server or client: concurrent streams with back-pressure.

Owns flow control, the order of writing, and how much memory the other side can fill. A slow reader delays only its own
stream: the stream's window is returned when its data was read, the connection's window soon, unless very much is
unread. Only this module imports the `h2` library. Does not know what is sent.
"""

import sys
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol, override

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings
import hpack
import trio

from engine.lib.concurrency.quotas import Charge
from engine.lib.concurrency.waiting import Notifier
from engine.lib.rpc.frame_joining import Joiner

STREAM_WINDOW_BYTES = 4 << 20
CONNECTION_WINDOW_BYTES = 64 << 20
UNREAD_BYTES_MAX = 64 << 20
"""The limit for all streams of a connection. If more is unread, the connection's window is returned only after
reading."""
HELD_BYTES_MAX = 64 << 20
"""The limit for all streams of a connection on what was read, but is kept in memory until more has arrived or the call
has ended."""
READ_BYTES = 256 << 10
FRAME_BYTES_MAX = 256 << 10
"""The limit for received frames: files come in fewer frames than with the default of 16 KiB."""
STREAMS_MAX = 1000
HEADERS_BYTES_MAX = 1 << 20
DECODED_HEADERS_BYTES_MAX = 8 << 20
"""The limit for all open streams of a connection. One byte on the wire can repeat an earlier header of 4 KiB."""
HEADER_BLOCK_BYTES_MAX = 128 << 10
"""The limit for compressed headers, with all their frames. They are decoded in one step, at a few megabytes a
second."""
_HEADER_FRAME_TYPES, _END_HEADERS, _REPLY_BYTES = (0x1, 0x5, 0x9), 0x4, 32
UNANSWERED_MAX = 100_000
"""Frames that a peer may send while it reads nothing. Replies to them wait in memory (CVE-2019-9512)."""
_STREAK, _STREAK_GAP_S, _SMALL_BYTES, _GATHERING_S = 100, 0.01, 16 << 10, 0.001
"""A peer that writes small frames without a pause is read less often, because each read wakes several tasks."""
_PREFACE_BYTES, _FRAMES_AT_ONCE = 24, 50
_INITIAL_WINDOW_SIZE = h2.settings.SettingCodes.INITIAL_WINDOW_SIZE

Headers = Sequence[tuple[str, str]]


class _PlainEncoder(hpack.Encoder):
    """Leaves out Huffman coding, whose time in hpack grows with the square of a header's length."""

    @override
    def encode(self, headers: Any, huffman: bool = False) -> bytes:
        return super().encode(headers, huffman)


class ByteStream(Protocol):
    """The transport of a connection: a socket, or bytes within messages."""

    async def send_all(self, data: bytes) -> None: ...

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return b"" at the end."""
        ...


class StreamClosedError(Exception):
    """The connection or the stream ended early.

    Attributes:
        code: The error code of a stream's reset; None if the connection has ended.
    """

    def __init__(self, message: str, code: int | None = None) -> None:
        super().__init__(message)
        self.code = code


class Stream:
    """One request and its response, with the `headers` and `trailers` that the other side has sent."""

    def __init__(self, connection: Connection, stream_id: int) -> None:
        self.connection = connection
        self.id = stream_id
        self.headers: Headers = ()
        self.trailers: Headers = ()
        self.header_bytes = 0
        """The memory that `headers` and `trailers` occupy."""
        self._chunks: deque[bytes] = deque()
        self._consumed = 0
        self.unread = 0
        """Bytes that `receive` has not returned."""
        self.held = 0
        self.is_accepted = False
        """Whether a handler has taken the stream over. From then on, only the connection's limits apply to it."""
        self._changed = Notifier()
        self.ended = False
        """Whether the other side has ended the stream."""
        self.reset_code: int | None = None
        self.scope = trio.CancelScope()
        """The scope of the task that serves the stream."""

    async def receive(self) -> bytes:
        """Return all unread data; b"" at the end. Raises StreamClosedError."""
        while not self._chunks:
            if self.ended:
                return b""
            await self._wait()
        data = self._chunks.popleft() if len(self._chunks) == 1 else b"".join(self._chunks)
        self._chunks.clear()
        self.connection.count_read(self)
        self._consumed += len(data)
        if self._consumed > STREAM_WINDOW_BYTES // 4 and not self.ended:
            self.connection.extend_window(self._consumed, self.id)
            self._consumed = 0
        return data

    def hold(self, size: int) -> bool:
        """Set how many of the received bytes the reader keeps in memory.

        Returns:
            False if all streams of the connection together keep too many.
        """
        return self.connection.count_held(self, size)

    def send_headers(self, headers: Headers, *, end: bool = False) -> None:
        """Queue headers or trailers. Raises StreamClosedError."""
        self.connection.queue_frames(lambda frames: frames.send_headers(self.id, headers, end_stream=end))

    async def send(self, data: bytes, *, end: bool = False) -> None:
        """Send data, and wait until the other side can receive more. Raises StreamClosedError."""
        view = memoryview(data)
        while True:
            sendable = self.connection.sendable_bytes(self.id)
            if view and sendable <= 0:
                with self.connection.queued_for_window(self):
                    await self._wait()
                continue
            chunk = bytes(view[:sendable])
            view = view[sendable:]
            is_last = end and not view
            self.connection.queue_frames(partial(self._send_frame, chunk, is_last))
            if not view:
                break
        await self.connection.drained()

    def _send_frame(self, chunk: bytes, is_last: bool, frames: h2.connection.H2Connection) -> None:
        frames.send_data(self.id, chunk, end_stream=is_last)

    def reset(self, code: int = int(h2.errors.ErrorCodes.CANCEL)) -> None:
        """End the stream early. Does nothing if it has ended."""
        with suppress(StreamClosedError):
            self.connection.queue_frames(lambda frames: frames.reset_stream(self.id, code))
        self.connection.forget(self.id)

    async def _wait(self) -> None:
        if self.reset_code is not None:
            raise StreamClosedError(f"stream reset, code {self.reset_code}", self.reset_code)
        if self.connection.closed:
            raise StreamClosedError("the connection is closed")
        await self._changed.next.wait()

    # -- called by the connection --------------------------------------------------------------------------------------

    def append(self, data: bytes) -> None:
        if data:  # an empty frame is not the end
            self._chunks.append(data)
        self.unread += len(data)
        self.wake()

    def wake(self) -> None:
        self._changed.notify()


Serve = Callable[[Stream], Awaitable[None]]


class Connection:
    """An HTTP/2 connection. Call `run` as long as it lasts.

    Args:
        serve: For a server, handles each stream; None for a client.
        early: Data from the other side that was read already.
        header_charge: Pays for the headers of the open streams. The connection ends if they exceed its quota.
    """

    def __init__(
        self, transport: ByteStream, serve: Serve | None = None, early: bytes = b"", header_charge: Charge | None = None
    ) -> None:
        self._header_charge = header_charge
        self._transport = transport
        self._serve = serve
        self._early = early
        config = h2.config.H2Configuration(
            client_side=serve is None,
            header_encoding=None,
            validate_inbound_headers=False,
            normalize_inbound_headers=False,
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
        )
        self._frames = h2.connection.H2Connection(config)
        self._frames.encoder = _PlainEncoder()
        self._streams: dict[int, Stream] = {}
        self._unread = self._held = self._withheld = 0
        """Bytes, of all streams; and the part of the connection's window that is to be returned later."""
        self._has_frames = trio.Event()
        """Set while frames wait for the writer."""
        self._frames_taken = Notifier()
        self._unanswered = 0
        self._joiner = Joiner(_PREFACE_BYTES if serve else 0)
        self._header_block_bytes = 0
        self._decoded_header_bytes = 0
        self._window_queue: dict[int, Stream] = {}
        """The streams that wait for the connection's window, in the order of their arrival."""
        self._blocked: dict[int, Stream] = {}
        """The streams that wait for their own window."""
        self.closed = False
        self.received_bytes = 0

    @property
    def pending_bytes(self) -> int:
        """The memory that the other side occupies outside its streams: incomplete frames, and replies to its frames."""
        return self._joiner.waiting_bytes + self._header_block_bytes + _REPLY_BYTES * self._unanswered

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Read and write until the other side closes the connection.

        Streams that are still being served are then cancelled.
        """
        async with trio.open_nursery() as nursery:
            try:
                self._begin()
                nursery.start_soon(self._write, name="http2 writer")
                task_status.started()
                await self._read(nursery)
            except trio.BrokenResourceError, trio.ClosedResourceError, h2.exceptions.ProtocolError, ValueError:
                pass
            finally:
                self._close()
                nursery.cancel_scope.cancel()

    def open(self, headers: Headers) -> Stream:
        """Start a request, as a client. Raises StreamClosedError."""
        if self.closed:
            raise StreamClosedError("the connection is closed")
        stream = Stream(self, self._frames.get_next_available_stream_id())
        self._streams[stream.id] = stream
        stream.send_headers(headers)
        return stream

    # -- called by streams ---------------------------------------------------------------------------------------------

    def queue_frames(self, action: Callable[[h2.connection.H2Connection], None]) -> None:
        """Queue frames. Raises StreamClosedError if the stream or the connection has ended."""
        if self.closed:
            raise StreamClosedError("the connection is closed")
        try:
            action(self._frames)
        except (h2.exceptions.ProtocolError, KeyError) as error:  # h2 forgets streams that are closed.
            raise StreamClosedError(f"the stream is over: {error}") from error
        self._has_frames.set()

    def sendable_bytes(self, stream_id: int) -> int:
        """Return how many bytes can be sent now in one frame."""
        try:
            window = self._frames.local_flow_control_window(stream_id)
        except h2.exceptions.ProtocolError:
            return 0
        return min(window, self._frames.max_outbound_frame_size)

    @contextmanager
    def queued_for_window(self, stream: Stream) -> Iterator[None]:
        """Queue a sender if the connection's window is used up. Each sender wakes the next while there is room."""
        if self._frames.outbound_flow_control_window <= 0:
            self._window_queue[stream.id] = stream
        else:
            self._blocked[stream.id] = stream
        try:
            yield
        finally:
            self._blocked.pop(stream.id, None)
            self._window_queue.pop(stream.id, None)
            self._wake_next_sender()

    def _wake_next_sender(self) -> None:
        if self._window_queue and self._frames.outbound_flow_control_window > 0:
            next(iter(self._window_queue.values())).wake()

    async def drained(self) -> None:
        """Wait until the writer has taken the queued frames, so that a slow peer slows its senders down."""
        while self._has_frames.is_set() and not self.closed:
            await self._frames_taken.next.wait()

    def extend_window(self, size: int, stream_id: int) -> None:
        with suppress(StreamClosedError, KeyError):
            self.queue_frames(lambda frames: frames.increment_flow_control_window(size, stream_id))

    def count_read(self, stream: Stream) -> None:
        """All data of a stream was read, or never will be."""
        self._unread -= stream.unread
        stream.unread = 0
        self._return_window()

    def _return_window(self) -> None:
        if self._withheld >= STREAM_WINDOW_BYTES and self._unread <= UNREAD_BYTES_MAX:
            size = self._withheld
            self._withheld = 0
            with suppress(StreamClosedError):
                self.queue_frames(lambda frames: frames.increment_flow_control_window(size))

    def count_held(self, stream: Stream, size: int) -> bool:
        if stream.id in self._streams:
            self._held += size - stream.held
            stream.held = size
        return self._held <= HELD_BYTES_MAX

    def forget(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            self.count_read(stream)
            self.count_held(stream, 0)
            self._count_headers(-stream.header_bytes)
            del self._streams[stream_id]

    # -- reading and writing -------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        self._frames.initiate_connection()
        settings: dict[h2.settings.SettingCodes | int, int] = {
            _INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
            h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
            h2.settings.SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
            h2.settings.SettingCodes.MAX_HEADER_LIST_SIZE: HEADERS_BYTES_MAX,
        }
        self._frames.update_settings(settings)
        self._frames.increment_flow_control_window(CONNECTION_WINDOW_BYTES)
        self._has_frames.set()

    async def _write(self) -> None:
        try:
            while True:
                await self._has_frames.wait()
                data = self._frames.data_to_send()
                self._unanswered = 0
                self._has_frames = trio.Event()
                self._frames_taken.notify()
                if data:  # inside another connection it would be an empty message, which ends BuildKit's sessions.
                    await self._transport.send_all(data)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            self._close()

    def _close(self) -> None:
        self.closed = True
        self._frames_taken.notify()
        for stream in list(self._streams.values()):
            stream.wake()
            stream.scope.cancel()

    async def _read(self, nursery: trio.Nursery) -> None:
        data = self._early or await self._transport.receive_some(READ_BYTES)
        streak = 0
        while data and self._unanswered < UNANSWERED_MAX:
            self.received_bytes += len(data)
            frames = self._joiner.frames(data, self._frames.max_inbound_frame_size, FRAME_BYTES_MAX)
            for number, frame in enumerate(frames, 1):
                has_headers = len(frame) >= 5 and frame[3] in _HEADER_FRAME_TYPES
                if has_headers:
                    self._limit_header_block(frame)
                for event in self._frames.receive_data(frame):
                    self._handle(event, nursery)
                self._unanswered += 1
                # A stream's handler can refuse its headers before those of many others are decoded.
                if has_headers or not number % _FRAMES_AT_ONCE:
                    await trio.lowlevel.checkpoint()
            self._has_frames.set()  # replies to PING and SETTINGS, and the connection's window
            since = trio.current_time()
            if streak > _STREAK and len(data) < _SMALL_BYTES:
                await trio.sleep(_GATHERING_S)
            data = await self._transport.receive_some(READ_BYTES)
            streak = streak + 1 if trio.current_time() - since < _STREAK_GAP_S else 0

    def _limit_header_block(self, frame: bytes) -> None:
        """Raise ValueError for too large a header block. The library would collect 64 frames of any size.

        See RFC 9113, 4.3.
        """
        self._header_block_bytes += len(frame)
        if self._header_block_bytes > HEADER_BLOCK_BYTES_MAX:
            raise ValueError(f"a header block has more than {HEADER_BLOCK_BYTES_MAX} bytes")
        if frame[4] & _END_HEADERS:
            self._header_block_bytes = 0

    def _handle(self, event: h2.events.Event, nursery: trio.Nursery) -> None:
        if isinstance(event, h2.events.RequestReceived):
            stream = self._streams[event.stream_id] = Stream(self, event.stream_id)
            stream.headers = self._decode(stream, event.headers)
            nursery.start_soon(self._serve_one, stream, name=f"http2 stream {stream.id}")
            return
        if isinstance(event, h2.events.DataReceived) and event.flow_controlled_length:
            self._withheld += event.flow_controlled_length
            self._return_window()
        if isinstance(event, h2.events.WindowUpdated) and not event.stream_id:
            self._wake_next_sender()
            return
        if isinstance(event, h2.events.RemoteSettingsChanged) and _INITIAL_WINDOW_SIZE in event.changed_settings:
            for blocked in self._blocked.values():
                if self.sendable_bytes(blocked.id) > 0:
                    blocked.wake()
            return
        target = self._streams.get(getattr(event, "stream_id", None) or 0)
        if target is None:
            return
        match event:
            case h2.events.DataReceived():
                target.append(event.data)
                self._unread += len(event.data)
            case h2.events.ResponseReceived():
                target.headers = self._decode(target, event.headers)
            case h2.events.TrailersReceived() if self._serve is None:  # No handler reads those of a request.
                target.trailers = self._decode(target, event.headers)
            case h2.events.StreamEnded():
                target.ended = True
            case h2.events.StreamReset():
                target.reset_code = int(event.error_code)
                self.forget(target.id)
                target.scope.cancel()
        target.wake()

    def _decode(self, stream: Stream, headers: Iterable[tuple[str | bytes, str | bytes]]) -> Headers:
        """Return headers as text, and count their memory. Raises ValueError if the connection holds too much."""
        texts = tuple((_text(name), _text(value)) for name, value in headers)
        size = sum(sys.getsizeof(part) for header in texts for part in (header, *header))
        stream.header_bytes += size
        if not self._count_headers(size):
            raise ValueError("the headers of the open streams take too much memory")
        return texts

    def _count_headers(self, size: int) -> bool:
        """Add to the memory of all decoded headers, and return whether it is within its limits."""
        self._decoded_header_bytes += size
        is_paid = self._header_charge is None or self._header_charge.resize(self._decoded_header_bytes)
        return is_paid and self._decoded_header_bytes <= DECODED_HEADERS_BYTES_MAX

    async def _serve_one(self, stream: Stream) -> None:
        assert self._serve is not None, "clients are sent no requests"
        with stream.scope:
            try:
                await self._serve(stream)
            except StreamClosedError:
                return
            finally:
                self.forget(stream.id)


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else value.decode(errors="replace")
