"""Reads the update history that versions up to 0.6 kept for each project or container.

Those versions called each update a deployment, and recorded it in a stream `deployment:SCOPE`. Only three facts are
still read: which data snapshots were taken, which images were rolled back, and whether a rollback was in progress. A
migration converts them, and ends the stream (migrations/deployments.py).
"""

from typing import Any, ClassVar, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command, Decider, Event
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.upgrade import Member


class LegacyMember(Member, frozen=True, kw_only=True):
    """A container of a project, as version 0.6 or earlier recorded it for a rollback.

    The rollback starts the container if `activity` is "service".
    """

    activity: str = "service"


class LegacyRollback(msgspec.Struct, frozen=True, kw_only=True):
    """A rollback as version 0.6 or earlier recorded it. Only fields that `upgrade.Rollback` also has are read."""

    wanted: tuple[LegacyMember, ...] = ()
    former: tuple[LegacyMember, ...] = ()
    restore: tuple[str, ...] = ()
    new_volumes: tuple[VolumeName, ...] = ()
    keep_as: str = ""
    by: Cause = Cause(actor="", correlation="")


class EndDeployments(Command, frozen=True, kw_only=True):
    scope: str

    @property
    @override
    def key(self) -> str:
        return self.scope


class DeploymentBegan(Event, frozen=True, kw_only=True):
    """A project or container was updated. This event occurs only in logs up to version 0.6.

    `snapshots` names the snapshots that hold its data from before the update.
    """

    NAME: ClassVar[str] = "deployment.began"
    snapshots: tuple[str, ...] = ()


class LegacyRollbackRequested(Event, frozen=True, kw_only=True):
    """A rollback of an update was requested. This event occurs only in logs up to version 0.6."""

    NAME: ClassVar[str] = "deployment.rollback_requested"
    rollback: LegacyRollback


class LegacyRollbackAborted(Event, frozen=True, kw_only=True):
    """A rollback was aborted because of `error`. This event occurs only in logs up to version 0.6."""

    NAME: ClassVar[str] = "deployment.rollback_aborted"
    error: str


class DeploymentsEnded(Event, frozen=True, kw_only=True):
    """The records that a version up to 0.6 has kept about a project are no longer used."""

    NAME: ClassVar[str] = "deployment.ended"


_OTHER_NAMES = """
    blocked members_changed judged dropped responded upgrade_noted upgrade_ended outcome_told update_checked
    data_rolled_back rolled_back rollback_failed recorded snapshots_settled
""".split()
_OTHER_EVENTS: tuple[type[Any], ...] = tuple(
    msgspec.defstruct(
        f"Deployment{name.title().replace('_', '')}",
        (),
        bases=(Event,),
        module=__name__,
        namespace={"NAME": f"deployment.{name}", "__doc__": "Only in logs up to version 0.6."},
    )
    for name in _OTHER_NAMES
)
"""The events whose fields are no longer read. `replay log --json` still shows them."""


class LegacyState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The snapshots and the unfinished rollback that version 0.6 or earlier left for a project or container.

    Attributes:
        error: Why the rollback was aborted, or "".
        rolled_back: The containers whose images a finished rollback has replaced.
    """

    scope: str
    exists: bool = False
    snapshots: tuple[str, ...] = ()
    rollback: LegacyRollback | None = None
    is_data_restored: bool = False
    error: str = ""
    rolled_back: tuple[LegacyMember, ...] = ()


def initial(key: str) -> LegacyState:
    return LegacyState(scope=key)


def evolve(state: LegacyState, event: Event) -> LegacyState:
    match event:
        case DeploymentBegan():
            return replace(state, exists=True, snapshots=(*state.snapshots, *event.snapshots))
        case DeploymentsEnded():
            return initial(state.scope)
        case LegacyRollbackRequested() if state.exists:  # Version 0.2 has begun no deployments.
            return replace(state, rollback=event.rollback, is_data_restored=False, error="")
        case LegacyRollbackAborted() if state.exists:
            return replace(state, error=event.error)
        case Event(NAME="deployment.data_rolled_back") if state.exists:
            return replace(state, is_data_restored=True)
        case Event(NAME="deployment.rolled_back") if state.rollback is not None:
            wanted = {member.role: member.images[:1] for member in state.rollback.wanted}
            replaced = (member for member in state.rollback.former if member.images[:1] != wanted.get(member.role))
            return replace(state, rollback=None, rolled_back=(*state.rolled_back, *replaced))
        case Event(NAME="deployment.rollback_failed"):
            return replace(state, rollback=None)
    return state


def decide(state: LegacyState, _command: EndDeployments) -> tuple[Event, ...]:
    return (DeploymentsEnded(),) if state.exists else ()


DECIDER: Decider[LegacyState] = Decider(
    name="deployment",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: not state.exists,
    commands=(EndDeployments,),
    events=(DeploymentBegan, LegacyRollbackRequested, LegacyRollbackAborted, DeploymentsEnded, *_OTHER_EVENTS),
    endings=(DeploymentsEnded,),
)
