"""Derives the output of Docker's classic builder from the progress of a graph.

For each instruction that is `Step 2/3 : RUN make`, its output, and its id. Steps are reported in the order of the
Dockerfile, each when the previous ones are complete. An instruction without a vertex (`CMD`, `ENV`) is reported
immediately. Source: moby daemon/builder/dockerfile/evaluator.go, dispatchers.go.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from itertools import takewhile

import trio

from engine.aggregates.values.ids import Digest
from engine.builder.progress import Progress, VertexOutput, VertexState
from engine.formats.dockerfile.interface import BuiltImage, ListedInstruction
from engine.formats.llb.operations import Source
from engine.lib.concurrency.waiting import Notifier

ID_LENGTH = 12
_CACHED = {"stream": " ---> Using cache\n"}


class _Vertices:
    """The progress of each vertex so far."""

    def __init__(self) -> None:
        self.states: dict[Digest, VertexState] = {}
        self.outputs: dict[Digest, list[VertexOutput]] = {}
        self.changed = Notifier()
        self.ended = False
        self.all_cached = True
        """Whether all steps so far came from the cache."""

    async def follow(self, progress: Progress) -> None:
        async for batch in progress.follow():
            for item in batch:
                if isinstance(item, VertexState):
                    self.all_cached = self.all_cached and not item.missed
                    self.states[item.digest] = item
                elif isinstance(item, VertexOutput):
                    self.outputs.setdefault(item.vertex, []).append(item)
            self.changed.notify()
        self.ended = True
        self.changed.notify()

    async def is_cached(self, digest: Digest | None) -> bool:
        """Return whether the result of a vertex was in the cache, as soon as this is known."""
        while digest is not None and not self.ended:
            state = self.states.get(digest)
            if state is not None and (state.missed or state.completed_at):
                return state.cached
            await self.changed.next.wait()
        return self.all_cached

    async def output_of(self, digest: Digest) -> AsyncIterator[VertexOutput]:
        """Yield the output of a vertex until it has ended; only once, though two stages may have the same step."""
        position = 0
        while True:
            written = self.outputs.get(digest, [])
            if position < len(written):
                yield written[position]
                position += 1
                continue
            state = self.states.get(digest)
            if self.ended or (state is not None and state.completed_at):
                self.outputs.pop(digest, None)
                return
            await self.changed.next.wait()


async def transcript(
    progress: Progress, image: BuiltImage, ids: Mapping[Digest, str], nursery: trio.Nursery
) -> AsyncIterator[Mapping[str, object]]:
    """Yield the messages of a build's JSON stream, up to the last instruction, or the failed one."""
    vertices = _Vertices()
    nursery.start_soon(vertices.follow, progress, name="transcript")
    steps = image.listing.instructions
    last_id = ""
    reported: set[Digest] = set()
    for number, instruction in enumerate(steps, 1):
        yield {"stream": instruction.heading}
        yield {"stream": "\n"}
        if count := instruction.triggers:
            yield {"stream": f"# Executing {count} build trigger{'s' if count > 1 else ''}\n"}
        is_setting = not instruction.vertices and not instruction.is_from
        if is_setting and last_id and await vertices.is_cached(_next_vertex(steps[number:])):
            yield _CACHED
        for digest in instruction.vertices:
            async for output in vertices.output_of(digest):
                text = output.data.decode(errors="replace")
                # Docker's classic builder shows stderr in this colour.
                yield {"stream": text if output.stream == 1 else f"\x1b[91m{text}\x1b[0m"}
            state = vertices.states.get(digest)
            if state is None or state.error or not state.completed_at:
                return
            if (state.cached or digest in reported) and not isinstance(image.graph.vertices[digest].operation, Source):
                yield _CACHED
            reported.add(digest)
            last_id = (ids.get(digest) or digest).partition(":")[2]
        if last_id:  # an ARG before the first FROM changes nothing
            yield {"stream": f" ---> {last_id[:ID_LENGTH]}\n"}
    if image.listing.unused:
        yield {"stream": f"[Warning] One or more build-args [{' '.join(image.listing.unused)}] were not consumed\n"}


def _next_vertex(steps: Sequence[ListedInstruction]) -> Digest | None:
    # An instruction that only changes the configuration came from the cache if the next step of its stage did.
    stage = takewhile(lambda instruction: not instruction.is_from, steps)
    return next((instruction.vertices[-1] for instruction in stage if instruction.vertices), None)
