"""Says what has become of an update. Each report begins with what runs now, and which data went back. Pure."""

from __future__ import annotations

from engine.aggregates.deployment import HistoryState, Response, Verdict
from engine.aggregates.values.labels import ON_FAILED_UPDATE_LABEL, OnFailedUpdate
from engine.lib.printable import abridged
from engine.planning.rollback.automatic import trigger_of
from engine.planning.rollback.choice import candidates_of
from engine.planning.rollback.targets import best
from engine.projections.views import Views

NAMES_MAX = 10


def rolled_back(history: HistoryState, response: Response) -> str:
    """Describe an automatic rollback that has begun a deployment, without its notes."""
    after = history.numbered(response.number + 1)
    error = after.open_rollback_error if after else ""
    sentences = [
        error and f"{history.name} does not work after its rollback: {error}",
        response.outcome,
        f"The update of {history.name} has failed: {response.failure}",
        "It was rolled back",
    ]
    return ". ".join(filter(None, sentences))


def not_rolled_back(history: HistoryState, views: Views) -> str:
    """Describe the failure of the current or blocked update; "" if there is none, or if a rollback is to follow."""
    current = history.attempted.current
    if current.open_rollback_error and not history.rollback:
        return rolled_back(history, history.responses[-1])
    if not (reason := reason_for_no_rollback(history, views)):
        return ""
    if reason == history.error:
        return f"{reason}. {what_runs(history, views)}. The update has failed: {current.failure}"
    state = f"{what_runs(history, views)}, and no data went back"
    return f"{state}. The update has failed: {current.failure}. It was not rolled back: {reason}"


def reason_for_no_rollback(history: HistoryState, views: Views) -> str:
    """Return why a failed deployment stays; "" if it has not failed, or if a rollback is to follow."""
    attempted = history.attempted
    current = attempted.current
    present = (state.container_id for state in views.containers.of_scope(history.scope))
    is_undone = history.blocked and history.current.consists_of(present)
    if current.verdict is not Verdict.FAILED or history.rollback or is_undone:
        return ""
    for response in (each for each in history.responses if each.number == current.number):
        return response.refusal
    if current.on_failure is OnFailedUpdate.NONE:
        return f"no service has the label {ON_FAILED_UPDATE_LABEL}"
    if not current.is_update:
        return "it is the first deployment, or has added no container"
    if trigger_of(attempted, views) is None:
        return "the labelled service is new, or neither it nor a dependency is changed"
    return ""


def what_runs(history: HistoryState, views: Views) -> str:
    """Return a sentence with the current deployment and its running containers."""
    names = sorted(state.name for state in views.containers.of_scope(history.scope) if state.alive)
    running = abridged(names, NAMES_MAX) or "nothing"
    return f"{history.name} is at deployment {history.current.number} with {running} running"


def way_back_advice(history: HistoryState, views: Views) -> str:
    """Return a sentence with the command that takes the last update back."""
    target = best(candidates_of(history, views.containers.of_scope(history.scope)))
    if target is None:
        return "There is no earlier deployment to go back to."
    data = ", and with `--with-data` also to its data" if target.snapshots else ""
    return f"`docker rollback {history.name}` goes back to deployment {target.number}{data}."
