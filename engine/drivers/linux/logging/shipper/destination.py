"""What the shipper needs of a destination that takes logs."""

import abc
from collections.abc import Sequence

import msgspec

CONNECT_S = 10.0
DEADLINE_S = 30.0
"""The time for a response, as in moby's driver splunk. After it, a batch that may have arrived is sent again."""
RECORD_BYTES_MAX = (256 << 10) - 26
"""The limit of CloudWatch Logs, which is the lowest."""


class LogRecord(msgspec.Struct):
    """A line, or several that belong together.

    Attributes:
        text: The text, in valid UTF-8.
        is_partial: Its last line has not ended.
        ids: The ids of its entries, joined.
    """

    stream: str
    time_ns: int
    text: bytearray
    is_partial: bool
    ids: bytearray


class DestinationError(Exception):
    """A destination has failed, with the HTTP `status`, or 0."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.is_final = status in (400, 413)
        """Whether the destination would refuse the same records again."""


class Destination(abc.ABC):
    """For one container, in one thread. Methods block, and raise DestinationError or the errors of their libraries."""

    linger_s = 1.0
    """How long a record waits for others to be sent with."""
    batch_records = 1000
    repeated_bytes = 1
    """What it adds to each record, such as the container's attributes."""

    @abc.abstractmethod
    def open(self) -> None:
        """Find the credentials, and check that the destination takes this container's output."""

    @abc.abstractmethod
    def send(self, records: Sequence[LogRecord]) -> None: ...

    @abc.abstractmethod
    def close(self) -> None:
        """Release the connection. Also called after `open` has failed."""

    def continues(self, record: LogRecord, following: LogRecord) -> bool:
        """Whether a line belongs to the record before it."""
        return False
