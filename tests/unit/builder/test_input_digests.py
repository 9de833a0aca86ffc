"""The digests of the files that steps read of one tree are computed together."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from engine.builder.cache.input_digests import InputDigests, announce_readings
from engine.builder.concurrency import together
from engine.builder.results import Result
from engine.formats.llb.graph import vertex
from engine.formats.llb.keys import Selection, recipe
from engine.formats.llb.operations import Copy, File, FileAction, Input
from engine.lib.errors import DriverError

CONTEXT = Input(digest="sha256:" + "1" * 64, index=0)


class Project:
    """A build with one COPY for each path, and the trees that it reads."""

    def __init__(self, *paths: str) -> None:
        self.tasks: list[list[str]] = []
        copies = {path: FileAction(input=-1, secondary_input=0, copy=Copy(src=path, dest="/")) for path in paths}
        self._steps = {path: vertex(File(actions=(action,)), (CONTEXT,)) for path, action in copies.items()}
        self._build: Any = SimpleNamespace(build_id="build", selections={}, pins={})
        self._readings = InputDigests(self, None)  # type: ignore[arg-type]
        announce_readings(self._build, self._steps.values())

    async def digests(self, tree: object, selections: Sequence[Selection]) -> list[str]:
        paths = [selection.path for selection in selections]
        self.tasks.append(paths)
        await trio.lowlevel.checkpoint()
        if "loop" in paths:
            raise DriverError("digest", "too many levels of symbolic links")
        return ["" if path == "missing" else f"digest of {path}" for path in paths]

    async def read(self, path: str) -> str:
        (reading,) = recipe(self._steps[path]).readings
        return await self._readings.digest(self._build, reading, Result(outputs=(("part",),)), CONTEXT, {})


async def test_all_digests_of_a_context_take_one_task() -> None:
    project = Project("a", "b", "c")
    assert await together(project.read, "ab") == ["digest of a", "digest of b"]
    assert await project.read("c") == "digest of c"
    assert len(project.tasks) == 1


@pytest.mark.parametrize(("path", "message"), [("missing", "not found"), ("loop", "too many levels")])
async def test_an_error_fails_only_the_step_that_reads_the_file(path: str, message: str) -> None:
    project = Project("a", path)
    assert await project.read("a") == "digest of a"
    with pytest.raises(DriverError, match=message):
        await project.read(path)
