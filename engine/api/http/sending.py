"""Writes to a client without waiting for the event loop.

Nearly every response fits into the socket's buffer, and no other task needs to run before it is sent.
"""

import os
from contextlib import suppress

import trio


def send_at_once(stream: trio.SocketStream, data: bytes) -> bytes:
    """Send data and return what did not fit. Errors are ignored, because sending the rest raises them again."""
    with suppress(OSError):
        return data[os.write(stream.socket.fileno(), data) :]
    return data
