"""Describes the dependencies of a container, and the events about them."""

from collections.abc import Iterable

from engine.aggregates.container import events as c
from engine.aggregates.decider import Event
from engine.aggregates.values.container.dependencies import Dependency, Need, Readiness

_NEEDS = {Need.STARTED: "run", Need.RUNNING: "run", Need.HEALTHY: "be healthy", Need.COMPLETED: "complete"}
_REASONS = {
    Readiness.STOPPED: "{name} was stopped",
    Readiness.MISSING: "{name} did not exist",
    Readiness.CIRCULAR: "{name} also depends on it",
    Readiness.PENDING: "{name} did not {verb} within the time limit",
}


def needs(dependencies: Iterable[Dependency]) -> str:
    """List what a container needs from its dependencies, as in `db to be healthy, migrate to complete`."""
    return ", ".join(dict.fromkeys(f"{dependency.name} to {_NEEDS[dependency.need]}" for dependency in dependencies))


def names(dependencies: Iterable[Dependency]) -> str:
    return ", ".join(dict.fromkeys(dependency.name for dependency in dependencies))


def skipped(dependencies: Iterable[Dependency]) -> str:
    """Say why a container was started although these dependencies of it were not ready."""
    return "; ".join(dict.fromkeys(map(_reason, dependencies)))


def _reason(dependency: Dependency) -> str:
    if dependency.readiness is Readiness.STOPPED and dependency.need is Need.COMPLETED:
        return f"{dependency.name} had not completed successfully"
    verb = "become healthy" if dependency.need is Need.HEALTHY else _NEEDS[dependency.need]
    return _REASONS[dependency.readiness].format(name=dependency.name, verb=verb)


def of_dependencies(event: Event) -> str:
    """Describe an event about a container's dependencies, its lost network, or its postponed restart when unhealthy.

    The result is "" for any other event.
    """
    match event:
        case c.ContainerRestartScheduled(at_boot=True):
            return "to be started by its policy, after its dependencies"
        case c.ContainerStartDeferred():
            return f"waits for {needs(event.dependencies)}"
        case c.ContainerStartRequested(dependencies=[_, *_]):
            unready = [dependency for dependency in event.dependencies if dependency.readiness is not Readiness.READY]
            order = f"although {skipped(unready)}" if unready else f"after {names(event.dependencies)}"
            return f"asked to start (run {event.run}), {order}"
        case c.ContainerNetworkLost():
            return "lost its network, because the container whose network it shares has stopped"
        case c.ContainerUnhealthyRestartDeferred(dependencies=[]):
            return "unhealthy: to be restarted after a delay, unless it recovers"
        case c.ContainerUnhealthyRestartDeferred():
            return f"unhealthy: not restarted while it lacks a healthy {names(event.dependencies)}"
        case _:
            return ""
