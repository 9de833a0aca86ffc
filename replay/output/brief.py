"""The short form of `replay log`: what people did and what became of it, without the engine's bookkeeping."""

from engine.aggregates import volume
from engine.aggregates.container import events as c
from engine.aggregates.container import exec as x
from engine.aggregates.decider import Recorded
from engine.aggregates.image import transfer
from engine.aggregates.network import grants, network
from engine.aggregates.swarm.task import Phase, TaskRemoved, TaskReported
from engine.aggregates.values.actor import ActorKind, parse_actor
from replay.output import event_sentences
from replay.output.swarm_event_sentences import BOOKKEEPING
from replay.output.to_plain import with_short_ids

_PROBES_MAX = 10
"""Further failed health checks in a row are left out."""
_LEDGERS = frozenset({"name", "ports", "id_ranges", "segment", "content", "cursor", "grants", "build_cache"})
_BOOKKEEPING = (
    c.ContainerVolumesFilled, c.ContainerStopped, network.EndpointAllocated, network.EndpointReleased,
    volume.VolumeReferenced, volume.VolumeReleased, transfer.ContentLeased, transfer.LeaseReleased,
    transfer.TransferDone, network.NetworkCreated, TaskRemoved, *BOOKKEEPING,
    network.EndpointAssigned, network.PoolsAssigned, volume.VolumePrepared,
)  # fmt: skip


def is_notable(recorded: Recorded) -> bool:
    """Return whether an event belongs in the short form of `replay log`. The engine's bookkeeping does not."""
    match recorded.event:
        case c.ContainerNoted(action=action):
            return action not in ("attach", "detach", "resize", "top")
        case c.ContainerStartRequested() | c.ContainerRemoveRequested():
            return parse_actor(recorded.cause.actor).kind is not ActorKind.REACTOR
        case c.ContainerHealthReported(failing_streak=streak):
            return streak <= _PROBES_MAX
        case x.ExecCreated() | x.ExecExited() | grants.AnswerLost():
            return True
        case TaskReported(seen=seen):
            return seen.phase in (Phase.PENDING, Phase.RUNNING)
        case event:
            return recorded.kind not in (*_LEDGERS, "exec") and not isinstance(event, _BOOKKEEPING)


def sentence(recorded: Recorded) -> str:
    """Describe an event for the short form of `replay log`, which omits details such as run numbers and deadlines."""
    match recorded.event:
        case c.ContainerStartRequested():
            return "asked to start"
        case c.ContainerStopRequested(unhealthy_restart=number) if number:
            return "asked to restart, because it is unhealthy"
        case c.ContainerStopRequested(timed_out=True):
            return "asked to stop, at its time limit"
        case c.ContainerStopRequested(restart=restart):
            return "asked to restart" if restart else "asked to stop"
        case c.ContainerRestartScheduled(restart_count=0, retry=False):
            return "to be started again"
        case _:
            return with_short_ids(event_sentences.sentence(recorded))
