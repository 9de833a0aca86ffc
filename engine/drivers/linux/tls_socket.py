"""A TLS stream directly on a non-blocking socket.

`trio.SSLStream` works over any stream, and takes several turns of the event loop for each message. A commit of a swarm
waits for two messages, so this one takes one turn to receive and, while the kernel has room, none to send.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable
from functools import partial
from socket import SO_ERROR, SOL_SOCKET
from typing import TypeVar

import trio

RECORD_BYTES = 16 << 10
TURN_BYTES = 64 << 10
"""Other tasks run after this many bytes were sent."""
T = TypeVar("T")


class TlsSocket(trio.abc.Stream):
    """One task may send while another receives. Errors are those of trio's streams. A missing close_notify is an
    ordinary end, because frames carry their length."""

    def __init__(self, socket: ssl.SSLSocket) -> None:
        self._socket = socket
        self._sending = False
        self._errno = 0
        self._unbroken_bytes = 0

    async def do_handshake(self) -> None:
        await self._when_possible(self._socket.do_handshake)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._sending:
            raise trio.BrokenResourceError("an earlier message was not sent to its end")
        self._sending, rest = True, memoryview(data)
        while rest:
            sent = await self._when_possible(partial(self._socket.send, rest[:TURN_BYTES]))
            rest, self._unbroken_bytes = rest[sent:], self._unbroken_bytes + sent
            if self._unbroken_bytes >= TURN_BYTES:
                self._unbroken_bytes = 0
                await trio.lowlevel.cancel_shielded_checkpoint()
        self._sending = False

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.wait_writable(self._socket)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        if self._socket.fileno() < 0 or self._socket.pending():
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.wait_readable(self._socket)
        return await self._when_possible(partial(self._socket.recv, min(max_bytes or RECORD_BYTES, RECORD_BYTES)))

    async def _when_possible(self, operation: Callable[[], T]) -> T:
        try:
            while True:
                # Python 3.11 reports the kernel's errors as an end of file. Callers tell a lost host by them.
                self._errno = self._errno or self._socket.getsockopt(SOL_SOCKET, SO_ERROR)
                try:
                    if (result := operation()) or not self._errno:
                        return result
                    raise OSError(self._errno, os.strerror(self._errno))
                except ssl.SSLWantReadError:
                    wait = trio.lowlevel.wait_readable
                except ssl.SSLWantWriteError:
                    wait = trio.lowlevel.wait_writable
                await wait(self._socket)
        except (OSError, trio.BusyResourceError) as error:  # the second: a peer asks for new keys and reads nothing
            raise trio.BrokenResourceError(str(error)) from error

    async def aclose(self) -> None:
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
        await trio.lowlevel.checkpoint()
