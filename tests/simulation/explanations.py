"""The answers of `replay why` about a simulated engine."""

from replay.explain.container.facts import why
from replay.explain.failures.host import failures, suspects
from replay.explain.upgrade import why_project
from replay.log.reader import LogReader
from replay.output.local_time import LocalTime
from tests.simulation.checkers import CODEC
from tests.support.stories.engine import World


def explained(world: World, name: str) -> str:
    """Return the verdict on a container, and a line for each fact."""
    with LogReader(world.lives.disk / "events.db", CODEC) as log:
        explanation = why(log, f"container:{world.state(name).container_id}", LocalTime(world.clock.now_ns()))
    return "\n".join((explanation.verdict, *(f"{name}: {value}" for name, value in explanation.facts)))


def listed_failures(world: World) -> list[str]:
    """Return the entries of the list of failures, newest first."""
    with LogReader(world.lives.disk / "events.db", CODEC) as log:
        return [failure.text for failure in failures(log, list(suspects(log, 1)), str)]


def project_changes(world: World, project: str) -> list[str]:
    """Return the changes that the explanation of a Compose project lists."""
    with LogReader(world.lives.disk / "events.db", CODEC) as log:
        explanation = why_project(log, f"upgrade:{project}", LocalTime(world.clock.now_ns()))
    return [change.text for change in explanation.before]
