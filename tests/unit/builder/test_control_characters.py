"""The errors and warnings of a build reach buildx without control characters."""

from engine.aggregates.values.ids import Digest
from engine.builder.progress import Progress, VertexProgress, VertexState
from engine.builder.server import statuses
from engine.formats.dockerfile.interface import LintWarning
from engine.lib.clock import SystemClock

HOSTILE, SHOWN = "a\x1b[2J\nb", "a\\x1b[2J\nb"


async def test_only_the_output_of_a_step_keeps_its_control_characters() -> None:
    progress = Progress()
    vertex = VertexProgress(progress, Digest("step"), SystemClock())
    vertex.write(1, HOSTILE.encode())
    vertex.note(HOSTILE)
    vertex.warn(LintWarning(short=HOSTILE))
    progress.show(VertexState(digest=Digest("step"), name=HOSTILE, started_at=1, completed_at=2, error=HOSTILE))
    progress.end()
    response = statuses.status_response([item async for batch in progress.follow() for item in batch])
    assert [log.message.decode() for log in response.logs] == [HOSTILE, f"{SHOWN}\n"]
    assert (response.vertexes[0].name, response.vertexes[0].error) == (SHOWN, SHOWN)
    assert response.warnings[0].short.decode() == SHOWN
