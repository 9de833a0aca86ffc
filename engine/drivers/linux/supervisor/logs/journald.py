"""The driver journald: the journal's native protocol, with Docker's fields.

A field is a line `NAME=value`. If the value has a newline, it is `NAME`, the value's length in 8 bytes, and the value.
A message that is too large for a datagram is sent as a sealed file in memory. Source: moby daemon/logger/journald,
systemd's JOURNAL_NATIVE_PROTOCOL.
"""

import fcntl
import os
import socket
import struct

from .. import kernel
from ..protocol import wire
from .json_file import timestamp
from .outlet import Outlet
from .remote import Remote

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan
    from .lines import Line

ERROR, INFO = b"3", b"6"
NOT_LAST = b"CONTAINER_PARTIAL_LAST=false\nCONTAINER_PARTIAL_MESSAGE=true\n"
ALL_SEALS = kernel.F_SEAL_SEAL | kernel.F_SEAL_SHRINK | kernel.F_SEAL_GROW | kernel.F_SEAL_WRITE


def open_journald(spec: LogPlan, fd: int, loop: Loop, on_room: Callable[[], None]) -> Remote:
    return Remote(Journald(spec), Outlet(spec, fd, loop, on_room, send_as_file))


class Journald:
    """Converts lines to messages with the plan's `fields`.

    Entries are numbered within an epoch, which is one instance.
    """

    def __init__(self, spec: LogPlan) -> None:
        epoch = {"CONTAINER_LOG_EPOCH": os.urandom(32).hex()}
        self._fields = b"".join(field(k.encode(), v.encode()) for k, v in {**epoch, **spec["fields"]}.items())
        self._ordinal = 0

    def __call__(self, stream: str, lines: list[Line], now_ns: int) -> list[bytes]:
        prefix = field(b"PRIORITY", ERROR if stream == "stderr" else INFO)
        suffix = self._fields + field(b"SYSLOG_TIMESTAMP", timestamp(now_ns))
        messages = []
        for line, part in lines:
            self._ordinal += 1
            message = prefix + field(b"MESSAGE", line) + suffix + b"CONTAINER_LOG_ORDINAL=%d\n" % self._ordinal
            if part is not None:
                partial_id, ordinal, last = part
                message += b"CONTAINER_PARTIAL_ID=%s\nCONTAINER_PARTIAL_ORDINAL=%d\n" % (partial_id.encode(), ordinal)
                message += b"CONTAINER_PARTIAL_LAST=true\n" if last else NOT_LAST
            messages.append(message)
        return messages


def field(name: bytes, value: bytes) -> bytes:
    if b"\n" in value:
        return name + b"\n" + struct.pack("<Q", len(value)) + value + b"\n"
    return name + b"=" + value + b"\n"


def send_as_file(sock: socket.socket, message: bytes) -> None:
    memory = kernel.memfd_create("journal", kernel.MFD_ALLOW_SEALING)
    try:
        view = memoryview(message)
        while view:
            view = view[os.write(memory, view) :]
        fcntl.fcntl(memory, kernel.F_ADD_SEALS, ALL_SEALS)
        sock.sendmsg([b""], wire.ancillary((memory,)))
    finally:
        os.close(memory)
