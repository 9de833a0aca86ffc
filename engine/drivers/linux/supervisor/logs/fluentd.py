"""The driver fluentd: the forward protocol's Message mode, `[tag, time, record, option]` in msgpack.

Source: moby daemon/logger/fluentd, fluent-logger-golang; Forward Protocol Specification v1. With `acks` the option is
`{"chunk": id}`. The id is the message's last 24 bytes, where the outlet finds it.
"""

import binascii
import os
import struct

from .outlet import Outlet
from .remote import Remote

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan
    from .lines import Line, Part


def open_fluentd(spec: LogPlan, fd: int, loop: Loop, on_room: Callable[[], None]) -> Remote:
    return Remote(Fluentd(spec), Outlet(spec, fd, loop, on_room))


class Fluentd:
    """Converts lines to messages. The plan has `tag`, `record` (fields of every entry) and `precise` (nanoseconds)."""

    def __init__(self, spec: LogPlan) -> None:
        self._tag = spec["tag"]
        self._record = spec["record"]
        self._precise = spec["precise"]
        self._acks = spec["queue"]["acks"]

    def __call__(self, stream: str, lines: list[Line], now_ns: int) -> list[bytes]:
        seconds, nanoseconds = divmod(now_ns, 1_000_000_000)
        timestamp = struct.pack(">BI", 0xCE, seconds)
        if self._precise:
            timestamp = struct.pack(">BBII", 0xD7, 0, seconds, nanoseconds)
        fields = {**self._record, "source": stream}
        fields.pop("log", None)
        record = b"".join(string(k.encode()) + string(v.encode()) for k, v in fields.items()) + string(b"log")
        header = b"\x94" + string(self._tag.encode()) + timestamp
        line_prefix = header + map_of(len(fields) + 1) + record
        messages = []
        for line, part in lines:
            prefix = line_prefix if part is None else header + map_of(len(fields) + 5) + _partial(part) + record
            messages.append(prefix + string(line) + self._option(seconds))
        return messages

    def _option(self, seconds: int) -> bytes:
        if not self._acks:
            return b"\x80"
        identifier = binascii.b2a_base64(struct.pack("<q", seconds) + os.urandom(8), newline=False)
        return b"\x81" + string(b"chunk") + string(identifier)


def _partial(part: Part) -> bytes:
    identifier, ordinal, last = part
    fields = (
        ("partial_message", "true"),
        ("partial_id", identifier),
        ("partial_ordinal", str(ordinal)),
        ("partial_last", "true" if last else "false"),
    )
    return b"".join(string(key.encode()) + string(value.encode()) for key, value in fields)


def string(data: bytes) -> bytes:
    size = len(data)
    if size < 32:
        return bytes((0xA0 | size,)) + data
    if size < 256:
        return bytes((0xD9, size)) + data
    if size < 65536:
        return struct.pack(">BH", 0xDA, size) + data
    return struct.pack(">BI", 0xDB, size) + data


def map_of(count: int) -> bytes:
    return bytes((0x80 | count,)) if count < 16 else struct.pack(">BH", 0xDE, count)
