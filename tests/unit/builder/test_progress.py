"""What a client reads of a build's progress."""

from engine.aggregates.values.ids import Digest
from engine.builder.progress import Progress, VertexState, VertexTransfer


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
