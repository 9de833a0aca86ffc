"""The progress of a build: its vertices, their output, transfers and warnings.

Kept in memory as long as the build, so that a client may start to follow at any time. The output of one vertex is
limited to 2 MiB, and its end follows when the vertex completes, as in BuildKit. None of it is in the log.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import contextmanager

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.clock import Clock
from engine.concurrency.waiting import Notifier
from engine.dockerfile.interface import LintWarning

OUTPUT_BYTES_MAX = 2 << 20
TAIL_BYTES = 256 << 10
"""Of each stream of clipped output."""
BYTES_MAX = 128 << 20
"""Of one build. After that only its vertices are shown, and the end of the output of one that fails."""
BATCH_MAX = 100
_ITEM_BYTES = 200
CLIPPED = b"\n[output clipped, log limit 2MiB reached]\n"


class VertexShown(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a vertex. Times in ns, 0 for not yet. missed: its result was not in the cache, and it runs.
    error: "" unless it failed."""

    digest: Digest
    name: str
    inputs: tuple[str, ...] = ()
    started_at: int = 0
    completed_at: int = 0
    cached: bool = False
    missed: bool = False
    error: str = ""


class Output(msgspec.Struct, frozen=True, kw_only=True):
    """stream: 1 stdout, 2 stderr."""

    vertex: Digest
    stream: int
    data: bytes
    at: int

    @property
    def weight(self) -> int:
        """What it counts towards the limit: a single byte takes more memory than that."""
        return max(len(self.data), 32)


class Transferred(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of an action within a vertex. total: 0 if unknown. action: its kind, for programs."""

    id: str
    vertex: Digest
    action: str = ""
    current: int = 0
    total: int = 0
    started_at: int = 0
    completed_at: int = 0
    at: int = 0


class Warned(msgspec.Struct, frozen=True, kw_only=True):
    vertex: Digest
    warning: LintWarning
    level: int = 1


Item = VertexShown | Output | Transferred | Warned


class Progress:
    """The progress of one build, which `end` completes."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._written: dict[Digest, int] = {}
        self._tails: dict[Digest, dict[int, bytearray]] = {}
        """The latest clipped output of running vertices, by stream."""
        self._more = Notifier()
        self._ended = trio.Event()
        self.size = 0
        """Bytes of memory, roughly."""

    def show(self, item: Item) -> None:
        match item:
            case Output():
                self._show_output(item)
            case VertexShown():
                if item.completed_at:
                    self._show_tails(item)
                self._append(item)
            case _ if self.size < BYTES_MAX:
                self._append(item)

    def _show_output(self, output: Output) -> None:
        if output.vertex not in self._tails:
            written = self._written.get(output.vertex, 0)
            room = max(0, min(OUTPUT_BYTES_MAX - written, BYTES_MAX - self.size))
            if output.weight <= room:
                self._written[output.vertex] = written + output.weight
                self._append(output)
                return
            self._tails[output.vertex] = {}
            self._append(replace(output, data=output.data[:room] + CLIPPED))
            output = replace(output, data=output.data[room:])
        tail = self._tails[output.vertex].setdefault(output.stream, bytearray())
        tail += output.data
        del tail[:-TAIL_BYTES]

    def _show_tails(self, vertex: VertexShown) -> None:
        """Show the end of clipped output, which usually says why a step has failed. Stderr comes last."""
        tails = self._tails.pop(vertex.digest, {})
        if self.size < (2 * BYTES_MAX if vertex.error else BYTES_MAX):
            for stream, tail in sorted(tails.items()):
                self._append(Output(vertex=vertex.digest, stream=stream, data=bytes(tail), at=vertex.completed_at))

    def _append(self, item: Item) -> None:
        self.size += _ITEM_BYTES
        if isinstance(item, Output):
            self.size += len(item.data)
        elif isinstance(item, Warned):
            self.size += len(repr(item))
        self._items.append(item)
        self._more.notify()

    def end(self) -> None:
        self._ended.set()
        self._more.notify()

    async def follow(self, pause_s: float = 0) -> AsyncIterator[tuple[Item, ...]]:
        """Yield everything from the beginning, in batches, until the end. pause_s: between batches."""
        position = 0
        while True:
            more = self._more.next
            batch = tuple(self._items[position : position + BATCH_MAX])
            position += len(batch)
            if batch:
                yield batch
                if len(batch) < BATCH_MAX:
                    with trio.move_on_after(pause_s):
                        await self._ended.wait()
            elif self._ended.is_set():
                return
            else:
                await more.wait()


class Shown:
    """A vertex for an action whose parts are reported one after the other."""

    def __init__(self, progress: Progress, digest: Digest, clock: Clock) -> None:
        self._progress = progress
        self._digest = digest
        self._clock = clock
        self._layers: dict[str, Transferred] = {}

    @contextmanager
    def action(self, words: str) -> Iterator[None]:
        """Show an action within it during the block."""
        now = self._clock.now_ns()
        action = Transferred(id=words, vertex=self._digest, started_at=now, at=now)
        self._progress.show(action)
        yield
        now = self._clock.now_ns()
        self._progress.show(replace(action, at=now, completed_at=now))

    def done(self, actions: Iterable[str]) -> None:
        """Show actions that took no time."""
        for words in actions:
            with self.action(words):
                continue

    def write(self, stream: int, data: bytes) -> None:
        self._progress.show(Output(vertex=self._digest, stream=stream, data=data, at=self._clock.now_ns()))

    def warn(self, warning: LintWarning) -> None:
        self._progress.show(Warned(vertex=self._digest, warning=warning))

    async def transfer(self, message: object) -> None:
        """Show one of Docker's messages about a layer of a pull or a push."""
        now = self._clock.now_ns()
        match message:
            case {"id": str(layer), "progressDetail": {"current": int(current), "total": int(total)}}:
                begun = self._layers.get(layer) or Transferred(id=f"layer {layer}", vertex=self._digest, started_at=now)
                self._layers[layer] = replace(begun, current=current, total=total, at=now)
                self._progress.show(self._layers[layer])
            case {"id": str(layer), "status": "Pushed" | "Pull complete"} if layer in self._layers:
                self._progress.show(replace(self._layers.pop(layer), at=now, completed_at=now))
