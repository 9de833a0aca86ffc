"""Reads the end of a container's output from the engine, and searches all of it.

The engine sends lines from the oldest to the newest, but a search that is cut short must have covered the newest. So it
asks for ever longer ends of the output, and answers with the longest that it has read completely.
"""

import io
import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from replay.log.find_log import engine_response
from replay.report.output_lines import OutputLine, parse_logs

SHOWN_LINES_MAX = 1000
SEARCHED_LINES_MAX = 1_000_000
SEARCH_S_MAX = 15.0
_GROWTH = 10


class Excerpt(msgspec.Struct, frozen=True, kw_only=True):
    """The matching lines at the end of a container's output.

    Attributes:
        lines: The last `SHOWN_LINES_MAX` of them, oldest first.
        matches: How many lines match.
        searched: How many lines were read.
        is_whole: The output has no older lines.
        until_ms: The time of the last line that was read, in unix milliseconds.
    """

    lines: list[OutputLine]
    matches: int
    searched: int
    is_whole: bool
    until_ms: float


class ContainerOutput(msgspec.Struct, frozen=True, kw_only=True):
    """The output of one container. The methods raise as `engine_response` does.

    Attributes:
        socket: The path of the engine's unix socket.
        timeout_s: The limit for each operation on that socket.
    """

    socket: str
    timeout_s: float
    container_id: str
    has_tty: bool

    def search(self, text: str, *, lines_max: int = SEARCHED_LINES_MAX, seconds_max: float = SEARCH_S_MAX) -> Excerpt:
        """Return the last lines that contain `text`, in upper or lower case. For "", these are the last lines.

        The search goes back until it has enough lines to show, the output begins, or one of the limits is reached.
        """
        deadline = time.monotonic() + seconds_max
        tail = SHOWN_LINES_MAX
        excerpt = self._search_tail(text, tail, math.inf)
        assert excerpt is not None, "it has no deadline"
        while text and not excerpt.is_whole and excerpt.matches < SHOWN_LINES_MAX and tail < lines_max:
            tail = min(tail * _GROWTH, lines_max)
            longer = self._search_tail(text, tail, deadline)
            if longer is None:
                break
            excerpt = longer
        return excerpt

    def _search_tail(self, text: str, tail: int, deadline: float) -> Excerpt | None:
        """Search the last `tail` entries of the log. Returns None if the monotonic clock passes `deadline`."""
        wanted = text.lower()
        found: deque[OutputLine] = deque(maxlen=SHOWN_LINES_MAX)
        matches = searched = 0
        first = last = None
        with self._lines(str(tail)) as lines:
            for last in lines:
                if time.monotonic() > deadline:
                    return None
                first = first or last
                searched += 1
                if wanted in last.text.lower():
                    matches += 1
                    found.append(last)
        is_whole = searched < tail
        if is_whole and self.has_tty:  # A long line has several entries, which cannot be counted without frames.
            with self._lines("all") as lines:
                is_whole = next(lines, None) == first
        until_ms = last.time_ms if last else 0
        return Excerpt(lines=list(found), matches=matches, searched=searched, is_whole=is_whole, until_ms=until_ms)

    @contextmanager
    def _lines(self, tail: str) -> Iterator[Iterator[OutputLine]]:
        target = f"/containers/{self.container_id}/logs?stdout=1&stderr=1&timestamps=1&tail={tail}"
        with engine_response(self.socket, target, self.timeout_s) as response:
            yield parse_logs(io.BufferedReader(response), tty=self.has_tty)
