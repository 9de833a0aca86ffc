"""What a client reads of a build's progress."""

from engine.aggregates.values.ids import Digest
from engine.builder.progress import Progress, VertexOutput, VertexState, VertexTransfer
from engine.formats.llb.graph import ProgressGroup


async def test_a_vertex_that_fails_ends_its_transfers() -> None:
    """While a transfer of a vertex runs, buildx leaves out the vertex's error."""
    failed, other = Digest("failed"), Digest("other")
    progress = Progress()
    progress.show(VertexTransfer(id="sent", vertex=failed, started_at=1))
    progress.show(VertexTransfer(id="sent", vertex=failed, started_at=1, completed_at=2))
    progress.show(VertexTransfer(id="abandoned", vertex=failed, started_at=2))
    progress.show(VertexTransfer(id="running", vertex=other, started_at=2))
    progress.show(VertexState(digest=failed, name="exporting", started_at=1, completed_at=3, error="refused"))
    progress.end()
    items = [item async for batch in progress.follow() for item in batch if isinstance(item, VertexTransfer)]
    assert {item.id: item.completed_at for item in items} == {"sent": 2, "abandoned": 3, "running": 0}


async def test_a_vertex_starts_again_in_another_batch_than_its_earlier_output() -> None:
    """buildx would show that output with a negative time."""
    vertex = Digest("withdrawn")
    first = (
        VertexState(digest=vertex, name="RUN make", started_at=1),
        VertexOutput(vertex=vertex, stream=2, data=b"not cached\n", at=2),
        VertexState(digest=vertex, name="RUN make", started_at=1, completed_at=3),
    )
    again = VertexState(digest=vertex, name="RUN make", started_at=4)
    progress = Progress()
    for item in (*first, again):
        progress.show(item)
    progress.end()
    assert [batch async for batch in progress.follow()] == [first, (again,)]


async def test_the_second_half_of_a_linked_copy_starts_in_another_batch_than_the_output_of_the_first() -> None:
    """buildx shows both as one step, whose times count from the latest start."""
    group = ProgressGroup(id="stage:0:2", name="COPY --link a /")
    first = (
        VertexState(digest=Digest("copy"), name="COPY", group=group, started_at=1),
        VertexOutput(vertex=Digest("copy"), stream=2, data=b"not cached\n", at=2),
        VertexState(digest=Digest("unrelated"), name="RUN make", started_at=3),
    )
    merge = VertexState(digest=Digest("merge"), name="LINK", group=group, started_at=4)
    progress = Progress()
    for item in (*first, merge):
        progress.show(item)
    progress.end()
    assert [batch async for batch in progress.follow()] == [first, (merge,)]
