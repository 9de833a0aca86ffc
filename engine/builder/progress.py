"""The progress of a build: its vertices, their output, transfers and warnings.

Kept in memory as long as the build, so that a client may start to follow at any time. The output of one vertex is
limited to 2 MiB, and its end follows when the vertex completes, as in BuildKit. None of it is in the log.
"""

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.formats.dockerfile.interface import LintWarning
from engine.formats.llb.graph import ProgressGroup
from engine.lib.clock import Clock
from engine.lib.concurrency.waiting import Notifier
from engine.lib.printable import printable_lines

OUTPUT_BYTES_MAX = 2 << 20
TAIL_BYTES = 256 << 10
"""How much of the end of each clipped stream is kept."""
BYTES_MAX = 128 << 20
"""The limit for one build. After that only its vertices are shown, and the end of the output of one that fails."""
BATCH_MAX = 100
_ITEM_BYTES = 200
CLIPPED = b"\n[output clipped, log limit 2MiB reached]\n"


class VertexState(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a vertex.

    Attributes:
        started_at: Unix time in ns; 0 until it starts.
        completed_at: Unix time in ns; 0 until it ends.
        missed: Its result was not in the cache, so it runs.
        error: "" unless it failed.
        group: Clients show the vertices of a group as one step.
    """

    digest: Digest
    name: str
    inputs: tuple[str, ...] = ()
    started_at: int = 0
    completed_at: int = 0
    cached: bool = False
    missed: bool = False
    group: ProgressGroup | None = None
    error: str = ""


class VertexOutput(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes that a vertex wrote to stream 1 (stdout) or 2 (stderr)."""

    vertex: Digest
    stream: int
    data: bytes
    at: int

    @property
    def weight(self) -> int:
        """What it counts towards the limit: a single byte takes more memory than that."""
        return max(len(self.data), 32)


class VertexTransfer(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of an action within a vertex.

    Attributes:
        id: The text that users see.
        action: The kind of action, for programs.
        total: The total size in bytes; 0 if unknown.
    """

    id: str
    vertex: Digest
    action: str = ""
    current: int = 0
    total: int = 0
    started_at: int = 0
    completed_at: int = 0
    at: int = 0


class VertexWarning(msgspec.Struct, frozen=True, kw_only=True):
    """A warning that is shown with a vertex."""

    vertex: Digest
    warning: LintWarning
    level: int = 1


Item = VertexState | VertexOutput | VertexTransfer | VertexWarning


class Progress:
    """The progress of one build, which `end` completes."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._output_bytes: dict[Digest, int] = {}
        self._tails: dict[Digest, dict[int, bytearray]] = {}
        """The latest clipped output of running vertices, by stream."""
        self._unfinished: dict[Digest, dict[str, VertexTransfer]] = {}
        """The running transfers of each vertex, by id."""
        self._groups: dict[Digest, str] = {}
        """The id of the progress group of each vertex that has one."""
        self._changed = Notifier()
        self._ended = trio.Event()
        self.size = 0
        """Bytes of memory, roughly."""

    def show(self, item: Item) -> None:
        match item:
            case VertexOutput():
                self._show_output(item)
            case VertexState():
                if item.group is not None:
                    self._groups[item.digest] = item.group.id
                if item.completed_at:
                    self._show_tails(item)
                    self._finish_transfers(item)
                self._append(item)
            case VertexTransfer() if self.size < BYTES_MAX:
                unfinished = self._unfinished.setdefault(item.vertex, {})
                unfinished[item.id] = item
                if item.completed_at:
                    del unfinished[item.id]
                self._append(item)
            case VertexWarning() if self.size < BYTES_MAX:
                self._append(item)

    def _finish_transfers(self, vertex: VertexState) -> None:
        """End the transfers that a vertex has abandoned. While one runs, buildx does not print the vertex's error."""
        for transfer in self._unfinished.pop(vertex.digest, {}).values():
            self._append(replace(transfer, at=vertex.completed_at, completed_at=vertex.completed_at))

    def _show_output(self, output: VertexOutput) -> None:
        if output.vertex not in self._tails:
            written = self._output_bytes.get(output.vertex, 0)
            room = max(0, min(OUTPUT_BYTES_MAX - written, BYTES_MAX - self.size))
            if output.weight <= room:
                self._output_bytes[output.vertex] = written + output.weight
                self._append(output)
                return
            self._tails[output.vertex] = {}
            self._append(replace(output, data=output.data[:room] + CLIPPED))
            output = replace(output, data=output.data[room:])
        tail = self._tails[output.vertex].setdefault(output.stream, bytearray())
        tail += output.data
        del tail[:-TAIL_BYTES]

    def _show_tails(self, vertex: VertexState) -> None:
        """Show the end of clipped output, which usually says why a step has failed. Stderr comes last."""
        tails = self._tails.pop(vertex.digest, {})
        if self.size < (2 * BYTES_MAX if vertex.error else BYTES_MAX):
            for stream, tail in sorted(tails.items()):
                self._append(
                    VertexOutput(vertex=vertex.digest, stream=stream, data=bytes(tail), at=vertex.completed_at)
                )

    def _append(self, item: Item) -> None:
        self.size += _ITEM_BYTES
        if isinstance(item, VertexOutput):
            self.size += len(item.data)
        elif isinstance(item, VertexWarning):
            self.size += len(repr(item))
        elif isinstance(item, VertexState):
            self.size += len(item.name) + len(item.error)
        self._items.append(item)
        self._changed.notify()

    def end(self) -> None:
        self._ended.set()
        self._changed.notify()

    async def follow(self, pause_s: float = 0) -> AsyncIterator[tuple[Item, ...]]:
        """Yield all items from the beginning until the end, in batches that are `pause_s` apart."""
        position = 0
        while True:
            more = self._changed.next
            available = self._items[position : position + BATCH_MAX]
            batch = _until_restart(available, self._groups)
            position += len(batch)
            if batch:
                yield batch
                if len(batch) == len(available) < BATCH_MAX:
                    with trio.move_on_after(pause_s):
                        await self._ended.wait()
            elif self._ended.is_set():
                return
            else:
                await more.wait()


def _until_restart(items: Sequence[Item], groups: Mapping[Digest, str]) -> tuple[Item, ...]:
    """Return the items up to a start that follows the output of the same vertex, or of one in its group.

    buildx shows the time of output since the latest start in its group, such as both halves of `COPY --link`. It reads
    the states in a batch before the output, which would then get a negative time.
    """
    first_output_at: dict[str, int] = {}
    for number, item in enumerate(items):
        if isinstance(item, VertexOutput):
            first_output_at.setdefault(groups.get(item.vertex, item.vertex), item.at)
        elif isinstance(item, VertexState):
            output_at = first_output_at.get(groups.get(item.digest, item.digest))
            if output_at is not None and output_at < item.started_at:
                return tuple(items[:number])
    return tuple(items)


class VertexProgress:
    """Reports the actions, output and warnings of one vertex."""

    def __init__(self, progress: Progress, digest: Digest, clock: Clock) -> None:
        self._progress = progress
        self._digest = digest
        self._clock = clock
        self._layers: dict[str, VertexTransfer] = {}

    @contextmanager
    def action(self, description: str) -> Iterator[None]:
        """Show an action within it during the block."""
        now = self._clock.now_ns()
        action = VertexTransfer(id=description, vertex=self._digest, started_at=now, at=now)
        self._progress.show(action)
        yield
        now = self._clock.now_ns()
        self._progress.show(replace(action, at=now, completed_at=now))

    def done(self, actions: Iterable[str]) -> None:
        """Show actions that took no time."""
        for description in actions:
            with self.action(description):
                continue

    def write(self, stream: int, data: bytes) -> None:
        self._progress.show(VertexOutput(vertex=self._digest, stream=stream, data=data, at=self._clock.now_ns()))

    def note(self, line: str) -> None:
        """Show a line of the engine's own among the output. It may quote a registry or an image."""
        self.write(2, f"{printable_lines(line)}\n".encode())

    def warn(self, warning: LintWarning) -> None:
        self._progress.show(VertexWarning(vertex=self._digest, warning=warning))

    async def transfer(self, message: object) -> None:
        """Show one of Docker's messages about a layer of a pull or a push."""
        now = self._clock.now_ns()
        match message:
            case {"id": str(layer), "progressDetail": {"current": int(current), "total": int(total)}}:
                transfer = self._layers.get(layer) or VertexTransfer(
                    id=f"layer {layer}", vertex=self._digest, started_at=now
                )
                self._layers[layer] = replace(transfer, current=current, total=total, at=now)
                self._progress.show(self._layers[layer])
            case {"id": str(layer), "status": str(status)} if status.startswith("Retrying"):
                self.note(f"{layer}: {status}")
            case {"id": str(layer), "status": "Pushed" | "Pull complete"} if layer in self._layers:
                self._progress.show(replace(self._layers.pop(layer), at=now, completed_at=now))
