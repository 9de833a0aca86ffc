"""`plan` handles every state that a container can reach, returns no effect twice, and every effect leads to another
state."""

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from engine.aggregates.container.commands import CheckpointContainer, ReportCheckpointed, ReportVolumesFilled
from engine.aggregates.container.decide import DECIDER
from engine.aggregates.container.lifecycle import ALIVE, Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.mounts import MountPoint
from engine.lib.errors import Rejected
from engine.reactors.container import plan as effects
from engine.reactors.container.plan import Effect, plan
from tests.unit.aggregates.container import lives

CHECKPOINT = Checkpoint(name="first")
WISHES: tuple[Command, ...] = (
    lives.START, lives.RESTART, lives.stop(), lives.kill(), lives.kill(15), lives.kill(1), lives.PAUSE, lives.UNPAUSE,
    lives.RENAME, lives.UPDATE, lives.CONNECT, lives.DISCONNECT, lives.remove(), lives.remove(force=True), lives.HEALTH,
    *(CheckpointContainer(container_id=lives.ID, checkpoint=CHECKPOINT, exits=exits) for exits in (False, True)),
)  # fmt: skip
REPORTS = (
    "filled",
    "not filled",
    "started",
    "failed",
    "exited",
    "paused",
    "unpaused",
    "freeze failed",
    "connected",
    "not connected",
    "left",
    "gone",
    "updated",
    "not updated",
    "saved",
    "not saved",
)
UNSETTLED = frozenset(Status) - {
    Status.ABSENT, Status.CREATED, Status.RUNNING, Status.PAUSED, Status.EXITED, Status.REMOVED,
}  # fmt: skip


def report(word: str, state: ContainerState) -> Command:
    """Return a report that the machine may send about the state's run."""
    run = state.run
    return {
        "filled": ReportVolumesFilled(container_id=lives.ID, at=1),
        "not filled": ReportVolumesFilled(container_id=lives.ID, at=1, error="no space left on device"),
        "started": lives.started(run), "failed": lives.failed(run), "exited": lives.exited(run, code=3),
        "paused": lives.REPORT_PAUSED, "unpaused": lives.REPORT_UNPAUSED, "freeze failed": lives.REPORT_FREEZE_FAILED,
        "connected": lives.CONNECTED, "not connected": lives.CONNECT_FAILED, "left": lives.DISCONNECTED,
        "gone": lives.REPORT_REMOVED, "updated": replace(lives.REPORT_UPDATED, update=state.updates),
        "not updated": replace(lives.REPORT_UPDATE_FAILED, update=state.updates),
        "saved": ReportCheckpointed(container_id=lives.ID, checkpoint=CHECKPOINT),
        "not saved": ReportCheckpointed(container_id=lives.ID, checkpoint=CHECKPOINT, error="criu failed"),
    }[word]  # fmt: skip


def after(state: ContainerState, command: Command) -> ContainerState:
    """Return the state after a command; it is unchanged if the command is refused."""
    try:
        events = DECIDER.decide(state, command)
    except Rejected:
        return state
    for event in events:
        state = DECIDER.evolve(state, event)
    return state


def reached(
    policy: str, auto_remove: bool, mounts: tuple[MountPoint, ...], steps: Sequence[Any]
) -> list[ContainerState]:
    """Return every state on the way."""
    host: dict[str, Any] = (
        {"auto_remove": True} if auto_remove else {"restart_policy": lives.RestartPolicy(name=policy)}
    )
    states = [DECIDER.initial(lives.ID)]
    states.append(after(states[-1], replace(lives.create(**host), mounts=mounts)))
    for step in steps:
        command = report(step, states[-1]) if isinstance(step, str) else step
        states.append(after(states[-1], command))
    return states


anything = st.lists(st.sampled_from((*WISHES, *REPORTS)), max_size=30)
new_volume = MountPoint(type="volume", destination="/data", name="data", copy_up=True)
mounts = st.sampled_from(((), (new_volume,)))
walks = st.builds(reached, st.sampled_from(("no", "always", "on-failure")), st.booleans(), mounts, anything)


@pytest.mark.parametrize("status", list(Status))
def test_every_status_has_a_plan(status: Status) -> None:
    state = lives.live(*lives.LIVES[status])
    assert state.status is status
    assert bool(plan(state)) == (status in UNSETTLED)


@given(walks)
def test_a_plan_exists_for_every_state_and_has_no_duplicate_effects(states: list[ContainerState]) -> None:
    for state in states:
        effects = plan(state)
        assert len(set(effects)) == len(effects)  # hashable, because effects are keys of tasks
        assert all(effect.container_id == state.container_id for effect in effects)
        assert plan(state) == effects


@given(walks)
def test_only_unsettled_states_have_effects(states: list[ContainerState]) -> None:
    for state in states:
        waits = state.kill_signal or state.stop is not None or state.connecting or state.disconnecting or state.updating
        if state.status in UNSETTLED or state.filling or state.checkpointing:
            assert plan(state), state
        elif state.status not in ALIVE or not waits:
            assert not plan(state), state


OUTCOMES: dict[type[Effect], tuple[str, ...]] = {
    effects.CopyUp: ("filled", "not filled"),
    effects.Start: ("started", "failed"),
    effects.Stop: ("exited",),
    effects.Kill: ("exited",),
    effects.Freeze: ("paused", "freeze failed", "exited"),
    effects.Thaw: ("unpaused", "freeze failed", "exited"),
    effects.Update: ("updated", "not updated", "exited"),
    effects.JoinNetwork: ("connected", "not connected", "exited"),
    effects.LeaveNetwork: ("left", "exited"),
    effects.SaveCheckpoint: ("saved", "not saved"),
    effects.Remove: ("gone",),
}


@given(walks)
def test_every_outcome_of_an_effect_removes_it_from_the_plan(states: list[ContainerState]) -> None:
    """Repeating plans therefore ends: no effect stays in the plan."""
    for state in states:
        for effect in plan(state):
            for outcome in OUTCOMES.get(type(effect), ()):
                assert effect not in plan(after(state, report(outcome, state)))
            if isinstance(effect, effects.Restart):
                assert effect not in plan(after(state, lives.START))


def test_every_effect_has_an_outcome() -> None:
    assert set(OUTCOMES) | {effects.Restart} == set(Effect.__subclasses__())


@given(walks)
def test_performing_plans_settles_a_container(states: list[ContainerState]) -> None:
    state = states[-1]
    for _ in range(20):
        effects = plan(state)
        if not effects:
            break
        first = effects[0]
        outcome = OUTCOMES.get(type(first))
        state = after(state, lives.START if outcome is None else report(outcome[0], state))
    assert not plan(state) or state.status is Status.RESTARTING
