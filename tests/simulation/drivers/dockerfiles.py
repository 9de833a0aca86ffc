"""Runs the Dockerfile frontend in the test's own process, without limits."""

from collections.abc import Sequence

import trio

from engine.aggregates.values.container.config import ContainerConfig
from engine.formats.dockerfile.changes import apply_changes
from engine.formats.dockerfile.frontend import build
from engine.formats.dockerfile.interface import Answerer, ExternalFrontend, Outcome, Request, drive_async


class InProcessDockerfiles:
    async def convert(self, request: Request, answer: Answerer) -> Outcome | ExternalFrontend:
        return await drive_async(build(request), answer)

    async def apply_changes(self, config: ContainerConfig, changes: Sequence[str]) -> ContainerConfig:
        await trio.lowlevel.checkpoint()
        return apply_changes(config, changes)
