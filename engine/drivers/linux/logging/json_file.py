"""The driver json-file: converts its options for the writer, and finds and decodes its entries.

linux/supervisor/logs/json_file.py encodes them.
"""

import json
from typing import IO, Any

import msgspec

from engine.aggregates.container import log_options
from engine.aggregates.values.logging.subject import file_attributes
from engine.drivers.interfaces.logs import LogEntry
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.lib.gocompat import strconv
from engine.lib.gocompat.units import decimal_bytes

BLOCK_BYTES = 1 << 16


def plan(log: LogSpec) -> dict[str, Any]:
    """Return the writer's plan, whose `attrs` are encoded as Go does. Raises ValueError with Go's message."""
    options = log.subject.config
    attributes = file_attributes(log.subject)
    return {
        "driver": "json-file",
        "path": log.path,
        "max_size": -1 if options.get("max-size", "-1") == "-1" else decimal_bytes(options["max-size"]),
        "max_files": int(options.get("max-file") or 1),
        "compress": strconv.boolean(options.get("compress") or "false"),
        "attrs": go_json(attributes) if attributes else b"",
    }


JSON_FILE = LinuxLogDriver(log_options.JSON_FILE, plan)


def go_json(value: Any) -> bytes:
    """Encode as Go's encoding/json does: sorted keys, no spaces, HTML characters escaped."""
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=True)
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return text.encode(errors="replace")


class _Timed(msgspec.Struct):
    time: str = ""


class JsonFileFormat:
    """Decodes the bytes of one reader's files, in order."""

    def __init__(self) -> None:
        self._decoder = msgspec.json.Decoder(LogEntry)
        self._rest = b""

    def begin(self) -> None:
        """Start another file, and drop an incomplete line of the previous one."""
        self._rest = b""

    def entries(self, data: bytes) -> list[LogEntry]:
        data = self._rest + data if self._rest else data
        cut = data.rfind(b"\n") + 1
        self._rest = data[cut:]
        try:
            return self._decoder.decode_lines(data[:cut])
        except msgspec.MsgspecError, UnicodeDecodeError:
            return self._salvage(data[:cut])

    def _salvage(self, data: bytes) -> list[LogEntry]:
        """Decode line by line, skipping what a crash or a full disk damaged.

        A truncated line is followed directly by the next entry, so text inside a line that looks like an entry is tried
        too.
        """
        entries = []
        for line in data.split(b"\n"):
            for piece in (line, line[max(line.rfind(b'{"log":"'), 0) :]):
                try:
                    entries.append(self._decoder.decode(piece))
                    break
                except msgspec.MsgspecError, UnicodeDecodeError:
                    continue
        return entries

    @staticmethod
    def seek_last(file: IO[bytes], lines: int, end: int) -> int:
        """Go to the start of the last `lines` complete lines before `end`. Returns their number, at most `lines`."""
        position = end
        line_count = -1  # the newline at the end of the last line does not separate two lines
        while position > 0:
            size = min(BLOCK_BYTES, position)
            position -= size
            file.seek(position)
            block = file.read(size)
            count = block.count(b"\n")
            if line_count + count >= lines:
                cut = len(block)
                for _ in range(lines - line_count):
                    cut = block.rindex(b"\n", 0, cut)
                file.seek(position + cut + 1)
                return lines
            line_count += count
        file.seek(end if lines == 0 else 0)
        return max(line_count + 1, 0)

    @staticmethod
    def first_time(head: bytes) -> str:
        """Return the time in the first entry; "" if it cannot be decoded."""
        try:
            return msgspec.json.decode(head.partition(b"\n")[0], type=_Timed).time
        except msgspec.DecodeError, UnicodeDecodeError:
            return ""
