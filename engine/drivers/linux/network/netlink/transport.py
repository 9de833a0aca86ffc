"""Sends pyroute2's netlink messages over a plain socket, many at once.

Owns: the socket, a transaction over rtnetlink, a batch over nfnetlink, queries. Does not know: the content of the
messages (links.py, published_ports.py, conntrack.py, redirect.py).

pyroute2's message classes encode and decode everything. Its sockets are not used, because each call on them runs an
asyncio loop and waits for its own reply (docs/internals/decisions/0016-pyroute2.md). The sockets here are blocking: the
kernel executes a request inside `send`, so its replies are available when `send` returns. Callers use a separate thread
(namespaces.py), because `send` may wait for the RTNL lock.
"""

import contextlib
import errno
import functools
import itertools
import os
import socket
from collections.abc import Callable, Collection, Iterator, Sequence

from pyroute2.netlink import (
    NETLINK_GET_STRICT_CHK,
    NETLINK_NETFILTER,
    NETLINK_ROUTE,
    NLM_F_DUMP,
    NLM_F_REQUEST,
    NLMSG_DONE,
    NLMSG_ERROR,
    SOL_NETLINK,
    nlmsg,
)
from pyroute2.netlink.marshal import Marshal
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, nfgen_msg

ROUTE: int = NETLINK_ROUTE
NETFILTER: int = NETLINK_NETFILTER

_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
_KERNEL_PORT = 0
_NETLINK_CAP_ACK = 10
"""An error contains only the header of the refused message."""
_RECEIVE_BYTES = 1 << 17
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_NOTIFICATION_BYTES_MAX = 4 << 20
_DISCARDED_DATAGRAMS_MAX = 1 << 15
"""More than fit into the buffer of a subscribed socket."""
_BATCH_BYTES_MAX = 1 << 24
_Parser = Callable[[bytes, int, int], nlmsg | None]


class NetlinkError(OSError):
    """The kernel refused a request."""

    def __init__(self, errno: int) -> None:
        super().__init__(errno, os.strerror(errno))


class _Answers(Marshal):  # type: ignore[misc]  # pyroute2 has no types
    """Decodes the kernel's replies to a message, which have the same class. See `replies` for `containing`."""

    msg_map = {NLMSG_DONE: nlmsg}  # noqa: RUF012 - pyroute2's way to say it

    def __init__(self, expected: type[nlmsg], containing: Collection[bytes] = ()) -> None:
        super().__init__()
        self.default_message_class = expected
        self._containing = containing

    def get_parser(self, key: int, flags: int, sequence_number: int) -> _Parser:
        parse: _Parser = super().get_parser(key, flags, sequence_number)
        if not self._containing or key in (NLMSG_DONE, NLMSG_ERROR):
            return parse

        def parse_if_wanted(data: bytes, offset: int, length: int) -> nlmsg | None:
            is_wanted = any(data.find(part, offset, offset + length) >= 0 for part in self._containing)
            return parse(data, offset, length) if is_wanted else None

        return parse_if_wanted


def open_socket(protocol: int) -> socket.socket:
    """Return a netlink socket in the calling thread's network namespace.

    Its dumps return only what matches the request's fields, such as the addresses of one link. Kernels before 4.20
    return everything.
    """
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
    if protocol == NETFILTER:
        # A container may publish all 65,535 ports in one batch, which is one send.
        with contextlib.suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _BATCH_BYTES_MAX)
    else:
        with contextlib.suppress(OSError):
            sock.setsockopt(SOL_NETLINK, NETLINK_GET_STRICT_CHK, 1)
    with contextlib.suppress(OSError):
        sock.setsockopt(SOL_NETLINK, _NETLINK_CAP_ACK, 1)
    # Otherwise any process with NET_ADMIN in the namespace could send to the socket, and keep its reader busy for ever.
    sock.connect((_KERNEL_PORT, 0))
    return sock


def subscribe(protocol: int, groups: int) -> socket.socket:
    """Return a socket for the notifications of the calling thread's namespace. `groups` is a bit mask."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    with contextlib.suppress(PermissionError):  # A rootless engine keeps the default.
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _NOTIFICATION_BYTES_MAX)
    sock.bind((0, groups))
    return sock


def notifications(sock: socket.socket, decoder: Marshal, limit: int) -> Iterator[nlmsg]:
    """Yield the messages of at most `limit` datagrams that have arrived. Raises OSError(ENOBUFS) if some were lost."""
    with contextlib.suppress(BlockingIOError):
        for _ in range(limit):
            yield from decoder.parse(sock.recv(_RECEIVE_BYTES))


def discard_notifications(sock: socket.socket) -> None:
    """Empty a subscribed socket. After an overflow, the kernel silently drops notifications until it is empty."""
    for _ in range(_DISCARDED_DATAGRAMS_MAX):
        try:
            sock.recv(1)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise


def encoded(message: nlmsg, kind: int, flags: int = 0) -> bytes:
    """Return a request in binary form, with a `kind` such as RTM_NEWLINK and `flags` such as NLM_F_CREATE."""
    header = message["header"]
    header["type"] = kind
    header["flags"] = NLM_F_REQUEST | flags
    message.encode()
    return bytes(message.data)


def transact(route: socket.socket, requests: Sequence[bytes]) -> None:
    """Send independent requests at once. Those after a refused one are still executed.

    Raises:
        NetlinkError: For the first request that was refused.
    """
    if requests:  # the kernel refuses an empty message
        _send(route, requests)


def batch(netfilter: socket.socket, requests: Sequence[bytes]) -> None:
    """Execute all nftables requests, or none. Raises NetlinkError for the first refused one."""
    _send(netfilter, (_edge(_BATCH_BEGIN), *requests, _edge(_BATCH_END)))


@functools.cache
def _edge(kind: int) -> bytes:
    message = nfgen_msg()
    message["res_id"] = NFNL_SUBSYS_NFTABLES
    return encoded(message, kind)


def _send(sock: socket.socket, requests: Sequence[bytes]) -> None:
    """Send requests and raise the first error.

    The kernel executes them inside `send`, and reports errors in order. Acknowledgements are not requested: they would
    add nothing, and each takes a system call.
    """
    sock.send(b"".join(requests))
    first_errno = 0
    while True:
        try:
            received = _receive_from_kernel(sock, socket.MSG_DONTWAIT)
        except BlockingIOError:
            break
        for answer in _Answers(nlmsg).parse(received):
            if answer["header"]["type"] == NLMSG_ERROR:
                first_errno = first_errno or -answer["error"]
    if first_errno:
        raise NetlinkError(first_errno)


def query(sock: socket.socket, message: nlmsg, kind: int, *, dump: bool = False, limit: int = 0) -> list[nlmsg]:
    """Return the replies to one request: all of them for a dump, otherwise one.

    Stopping at a `limit` other than 0 leaves the socket unusable.

    Raises:
        NetlinkError: The request was refused.
    """
    return list(itertools.islice(replies(sock, message, kind, dump=dump), limit or None))


def replies(
    sock: socket.socket, message: nlmsg, kind: int, *, dump: bool, containing: Collection[bytes] = ()
) -> Iterator[nlmsg]:
    """Like `query`, but yield the replies as they are read. The socket is unusable until the last one.

    With `containing`, only the replies that contain one of these byte strings are decoded and yielded, because decoding
    a large dump takes seconds.
    """
    sock.send(encoded(message, kind, NLM_F_DUMP if dump else 0))
    for answer in _received(sock, _Answers(type(message), containing)):
        if answer["header"]["type"] == NLMSG_ERROR:
            raise NetlinkError(-answer["error"])
        if answer["header"]["type"] == NLMSG_DONE:
            return
        yield answer
        if not dump:
            return


def _received(sock: socket.socket, answers: _Answers) -> Iterator[nlmsg]:
    while True:
        yield from answers.parse(_receive_from_kernel(sock))


def _receive_from_kernel(sock: socket.socket, flags: int = 0) -> bytes:
    """Return the kernel's next datagram. `connect` binds a socket first, so a process can slip one in meanwhile."""
    while True:
        datagram, (sender, _) = sock.recvfrom(_RECEIVE_BYTES, flags)
        if sender == _KERNEL_PORT:
            return datagram
