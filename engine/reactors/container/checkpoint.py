"""Saves the processes of a container, and reports the outcome (CTR-45)."""

from __future__ import annotations

from engine.aggregates.container import commands as c
from engine.errors import DriverError
from engine.operations.context import EngineContext
from engine.reactors.container import plan as effects


async def save(context: EngineContext, effect: effects.Save, correlation: str) -> None:
    of, problem = effect.container_id, ""
    try:
        if context.drivers.checkpoints is None:
            problem = "the engine has left experimental mode"
        else:
            await context.drivers.checkpoints.save(of, effect.run, effect.checkpoint, exits=effect.exits)
    except DriverError as error:
        problem = error.message
    report = c.ReportCheckpointed(container_id=of, checkpoint=effect.checkpoint, error=problem)
    await context.report_with_retry("lifecycle", correlation, report)
