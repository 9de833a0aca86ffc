"""The messages between the engine and the resolver process, one per packet of a SOCK_SEQPACKET socket.

The resolver reads what containers send, so the engine does not trust it: its messages are small, typed, and decoded by
a parser that is safe for hostile input. A request that is too large for a packet travels in a memory file.

An engine must understand the resolver of the previous version, so fields may be added only with a default.
"""

import array
import contextlib
import os
import socket
from collections.abc import Hashable, Iterable, Iterator, Sequence

import msgspec
import trio

from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.network.egress import EgressPolicy
from engine.drivers.interfaces.network import LinkAliases, NameRecord
from engine.drivers.linux.sandbox.cgroups import Hierarchies
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.confinement.plans import Confinement

LOG_BYTES_MAX = 1 << 20
_PACKET_BYTES_MAX = 32768
_DESCRIPTORS_MAX = 253
"""The kernel's SCM_MAX_FD."""
_IN_MEMORY_FILE = b"\xc1"
"""The packet for a message in a memory file, which is the last descriptor. MessagePack never uses this byte."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """What a new resolver reads from its standard input, as JSON.

    Attributes:
        listener_fd: A bound socket on which later engines connect.
        channel_fd: The connection to the engine that starts it.
    """

    listener_fd: int
    channel_fd: int
    version: str
    confinement: Confinement
    hierarchies: Hierarchies
    cgroup: str
    memory_bytes: int
    processes: int


class Message(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The base of all messages. The name of a class is its tag on the wire."""


class SetRecords(Message, frozen=True, kw_only=True):
    """Replace the local or the remote records of a network's zone."""

    network_id: NetworkID
    remote: bool
    records: tuple[NameRecord, ...]


class Serve(Message, frozen=True, kw_only=True):
    """Answer queries in a sandbox, or change how they are answered.

    The descriptors are the sandbox's UDP socket and TCP listener. With `inside`, they are followed by an equal number
    of unconnected sockets of the sandbox's namespace for each upstream. With `egress`, they are followed by those of a
    `LookupFilter`. The first of these is no socket, so a resolver that does not know the field ends and is replaced.

    Attributes:
        netns_inode: Identifies the namespace, of which a container gets a new one at each start.
        networks: The names of the sandbox's networks, in the order of the search.
    """

    container_id: ContainerID
    netns_inode: int
    networks: dict[NetworkID, str]
    links: LinkAliases
    upstreams: tuple[str, ...]
    inside: bool
    egress: EgressPolicy | None = None


class Watch(Message, frozen=True, kw_only=True):
    """Serve a sandbox until a process ends, also without an engine. The descriptor is the process's pidfd."""

    container_id: ContainerID


class StopServing(Message, frozen=True, kw_only=True):
    """Close the sockets of a sandbox."""

    container_id: ContainerID


class Ping(Message, frozen=True, kw_only=True):
    """Ask for `Ready` with the same sequence number."""

    sequence: int


class Retire(Message, frozen=True, kw_only=True):
    """Leave new queries to a successor, complete those in progress, and exit."""


class Serving(Message, frozen=True, kw_only=True):
    """Sent to a new engine for each sandbox. The descriptors are its UDP socket and its TCP listener."""

    container_id: ContainerID
    netns_inode: int


class Ready(Message, frozen=True, kw_only=True):
    """Sent to a new engine after the last `Serving`, and in reply to `Ping`."""

    version: str
    sequence: int = 0


Request = SetRecords | Serve | Watch | StopServing | Ping | Retire
REQUESTS: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
REPORTS: msgspec.msgpack.Decoder[Serving | Ready] = msgspec.msgpack.Decoder(Serving | Ready)


class Outbox:
    """Sends messages without ever making the caller wait.

    A message is sent at once if the socket has room. Otherwise it is queued, and replaces an earlier one with the same
    key, so a peer that does not read costs a bounded amount of memory.
    """

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._queue: dict[Hashable, tuple[Message, list[int]]] = {}
        self._has_queue = trio.Event()
        self._error: OSError | None = None

    def put(self, key: Hashable, message: Message, fds: Sequence[int] = ()) -> None:
        """Send or queue a message. The caller keeps its descriptors. An error is raised by `run`."""
        try:
            if not self._queue:
                with contextlib.suppress(BlockingIOError):
                    send(self._channel, message, fds)
                    return
            self._discard(key)
            duplicates: list[int] = []
            self._queue[key] = (message, duplicates)
            duplicates.extend(map(os.dup, fds))
        except OSError as error:
            self._error = error
        self._has_queue.set()

    async def run(self) -> None:
        """Send queued messages until cancelled.

        Raises:
            OSError: A message is lost, so the peer's state is no longer known.
        """
        while True:
            await self._has_queue.wait()
            self._has_queue = trio.Event()
            await self.flush()

    async def flush(self) -> None:
        """Wait until the queue is empty. Only one task may call this at a time. Raises like `run`."""
        while self._queue and self._error is None:
            key, (message, fds) = next(iter(self._queue.items()))
            try:
                send(self._channel, message, fds)
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._channel)
            else:
                self._discard(key)
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Drop the queued messages."""
        for key in list(self._queue):
            self._discard(key)

    def _discard(self, key: Hashable) -> None:
        if key in self._queue:
            close_all(self._queue.pop(key)[1])


def send(channel: socket.socket, message: Message, fds: Sequence[int] = ()) -> None:
    """Send a message without waiting.

    Raises:
        BlockingIOError: The socket has no room, and nothing was sent.
    """
    data = msgspec.msgpack.encode(message)
    if len(data) <= _PACKET_BYTES_MAX:
        socket.send_fds(channel, [data], fds)
        return
    with open(kernel.memfd_create("message"), "wb") as memory_file:
        memory_file.write(data)
        memory_file.flush()
        socket.send_fds(channel, [_IN_MEMORY_FILE], [*fds, memory_file.fileno()])


def receive_request(channel: socket.socket) -> tuple[Request, list[int]]:
    """Return the engine's next message and its descriptors, without waiting.

    Raises:
        BlockingIOError: No message has arrived.
        EOFError: The engine has closed the connection.
    """
    data, fds = _receive_packet(channel)
    if data == _IN_MEMORY_FILE:
        with open(fds.pop(), "rb") as memory_file:
            memory_file.seek(0)
            data = memory_file.read()
    with _closed_on_error(fds):
        return REQUESTS.decode(data), fds


async def receive_report(channel: socket.socket) -> tuple[Serving | Ready, list[int]]:
    """Wait for the resolver's next message, and return it with its descriptors.

    Raises:
        EOFError: The resolver has closed the connection.
        msgspec.DecodeError: The message is invalid.
    """
    await trio.lowlevel.wait_readable(channel)
    data, fds = _receive_packet(channel)
    with _closed_on_error(fds):
        return REPORTS.decode(data), fds


def close_all(fds: Iterable[int]) -> None:
    for fd in fds:
        os.close(fd)


def _receive_packet(channel: socket.socket) -> tuple[bytes, list[int]]:
    fds = array.array("i")
    space = socket.CMSG_SPACE(_DESCRIPTORS_MAX * fds.itemsize)
    try:
        data, ancillary, flags, _ = channel.recvmsg(_PACKET_BYTES_MAX, space, socket.MSG_CMSG_CLOEXEC)
    except ConnectionResetError:
        # The peer has ended with unread messages. The kernel reports that once, before the peer's last messages.
        return _receive_packet(channel)
    for level, kind, payload in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            fds.frombytes(payload)
    with _closed_on_error(fds):
        if not data:
            raise EOFError("the connection is closed")
        if flags & socket.MSG_CTRUNC:
            raise OSError("too many open files to receive a message")
    return data, list(fds)


@contextlib.contextmanager
def _closed_on_error(fds: Iterable[int]) -> Iterator[None]:
    try:
        yield
    except BaseException:
        close_all(fds)
        raise
