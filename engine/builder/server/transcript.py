"""The output of Docker's classic builder, derived from the progress of a graph: `Step 2/3 : RUN make`, its output, its
id.

Steps are reported in the order of the Dockerfile, each when the previous ones are complete. An
instruction without a vertex (`CMD`, `ENV`) is reported immediately. Source: moby
daemon/builder/dockerfile/evaluator.go, dispatchers.go.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from itertools import takewhile

import trio

from engine.aggregates.values.ids import Digest
from engine.builder.progress import Output, Progress, VertexShown
from engine.concurrency.waiting import Notifier
from engine.dockerfile.interface import BuiltImage, Listed
from engine.llb.operations import Source

ID_LENGTH = 12
_CACHED = {"stream": " ---> Using cache\n"}


class _Vertices:
    """The progress of each vertex so far."""

    def __init__(self) -> None:
        self.shown: dict[Digest, VertexShown] = {}
        self.outputs: dict[Digest, list[Output]] = {}
        self.changed = Notifier()
        self.over = False
        self.all_found = True
        """Whether all steps so far came from the cache."""

    async def follow(self, progress: Progress) -> None:
        async for batch in progress.follow():
            for item in batch:
                if isinstance(item, VertexShown):
                    self.all_found = self.all_found and not item.missed
                    self.shown[item.digest] = item
                elif isinstance(item, Output):
                    self.outputs.setdefault(item.vertex, []).append(item)
            self.changed.notify()
        self.over = True
        self.changed.notify()

    async def is_found(self, digest: Digest | None) -> bool:
        """Return whether the result of a vertex was in the cache, as soon as this is known."""
        while digest is not None and not self.over:
            shown = self.shown.get(digest)
            if shown is not None and (shown.missed or shown.completed_at):
                return shown.cached
            await self.changed.next.wait()
        return self.all_found

    async def output_of(self, digest: Digest) -> AsyncIterator[Output]:
        """Yield the output of a vertex until it has ended; only once, though two stages may have the same step."""
        position = 0
        while True:
            written = self.outputs.get(digest, [])
            if position < len(written):
                yield written[position]
                position += 1
                continue
            shown = self.shown.get(digest)
            if self.over or (shown is not None and shown.completed_at):
                self.outputs.pop(digest, None)
                return
            await self.changed.next.wait()


async def transcript(
    progress: Progress, image: BuiltImage, ids: Mapping[Digest, str], nursery: trio.Nursery
) -> AsyncIterator[Mapping[str, object]]:
    """Yield the messages of a build's JSON stream, up to the last instruction, or the failed one."""
    vertices = _Vertices()
    nursery.start_soon(vertices.follow, progress, name="transcript")
    steps, last, told = image.listing.instructions, "", set[Digest]()
    for number, instruction in enumerate(steps, 1):
        yield {"stream": instruction.heading}
        yield {"stream": "\n"}
        if count := instruction.triggers:
            yield {"stream": f"# Executing {count} build trigger{'s' * (count > 1)}\n"}
        is_setting = not instruction.vertices and not instruction.is_from
        if is_setting and last and await vertices.is_found(_next_vertex(steps[number:])):
            yield _CACHED
        for digest in instruction.vertices:
            async for output in vertices.output_of(digest):
                text = output.data.decode(errors="replace")
                # Docker's classic builder shows stderr in this colour.
                yield {"stream": text if output.stream == 1 else f"\x1b[91m{text}\x1b[0m"}
            shown = vertices.shown.get(digest)
            if shown is None or shown.error or not shown.completed_at:
                return
            if (shown.cached or digest in told) and not isinstance(image.graph.vertices[digest].operation, Source):
                yield _CACHED
            told.add(digest)
            last = (ids.get(digest) or digest).partition(":")[2]
        if last:  # an ARG before the first FROM changes nothing
            yield {"stream": f" ---> {last[:ID_LENGTH]}\n"}
    if image.listing.unused:
        yield {"stream": f"[Warning] One or more build-args [{' '.join(image.listing.unused)}] were not consumed\n"}


def _next_vertex(steps: Sequence[Listed]) -> Digest | None:
    """An instruction that only changes the configuration came from the cache if the next step of its stage did."""
    stage = takewhile(lambda instruction: not instruction.is_from, steps)
    return next((instruction.vertices[-1] for instruction in stage if instruction.vertices), None)
