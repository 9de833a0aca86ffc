"""The limits on the image of a failed step."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from engine.aggregates.values.ids import Digest
from engine.builder.server.failed_step import FREE_BYTES_MIN, SIZE_BYTES_MAX, FailedStepExporter
from engine.builder.solver.executor import ProcessFailedError
from engine.builder.solver.solver import SolveError
from engine.drivers.interfaces.storage import DiskSpace
from engine.formats.llb.operations import Exec, Platform, Process


@pytest.mark.parametrize(
    ("size", "free", "reason"),
    [(SIZE_BYTES_MAX + 1, 1 << 40, "its stage has written more than 1 GiB"), (1, FREE_BYTES_MIN, "disk space is low")],
)
async def test_the_error_says_why_the_files_were_not_packed(size: int, free: int, reason: str) -> None:
    trees, packer, graph = AsyncMock(), AsyncMock(), MagicMock()
    trees.usages.return_value = {"written": size}
    trees.disk.return_value = DiskSpace(total=1 << 40, free=free)
    digest = Digest("sha256:1")
    graph.vertices = {digest: MagicMock(operation=Exec(process=Process(args=("false",))), platform=Platform())}
    error = ProcessFailedError(("false",), 1, out_of_memory=False)
    error.files = ("written",)
    exporter = FailedStepExporter(trees, packer, AsyncMock(), MagicMock())
    failed = await exporter.with_image(MagicMock(), SolveError(error, graph, digest))
    assert failed.error.message.endswith(f"exit code: 1\nThe files of the step were not kept: {reason}.")
    assert not packer.mock_calls
