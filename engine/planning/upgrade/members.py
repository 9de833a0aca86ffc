"""Records a project's containers and their condition before an upgrade, as the baseline for its check. Pure."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.state import ContainerState
from engine.aggregates.upgrade import ROLLBACK_ACTOR, UPGRADE_ACTOR
from engine.aggregates.values.container.compose import (
    CONFIG_HASH_LABEL,
    is_hook,
)
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.upgrade import Baseline, Member
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.transactions import volume_names
from engine.projections.views import Views


class Observation(NamedTuple):
    """A container and its TCP ports at one moment.

    Attributes:
        listening: The ports on which its own processes listen.
        declared: The ports that it, or the owner of its network namespace, exposes or publishes.
        published: The declared ports that are published.
    """

    state: ContainerState
    listening: frozenset[int] = frozenset()
    declared: frozenset[int] = frozenset()
    published: frozenset[int] = frozenset()


def observation_of(state: ContainerState, listening: frozenset[int], views: Views) -> Observation:
    owner = views.containers.get(views.containers.network_owner(state)) or state
    published = _tcp_ports(*(owner.host.port_bindings or {}))
    exposed = _tcp_ports(*(state.config.exposed_ports or {}), *(owner.config.exposed_ports or {}))
    return Observation(state, listening, exposed | published, published)


def _tcp_ports(*ports: str) -> frozenset[int]:
    numbers = (port.removesuffix("/tcp") for port in ports)
    return frozenset(int(number) for number in numbers if number.isascii() and number.isdecimal())


def ailment_of(state: ContainerState) -> str:
    """Return what is wrong with a container that runs, such as "is unhealthy"; "" if nothing is known to be."""
    if state.network_lost_at:
        return "has lost the network that it shares with another container"
    return "is unhealthy" if state.health.status is HealthStatus.UNHEALTHY else ""


def has_just_crashed(state: ContainerState, since_ns: int) -> bool:
    """Return whether a container has crashed recently.

    That is so if its restart policy is about to restart it, or has restarted it later than the timestamp `since_ns`.
    """
    return state.restart_count > 0 and (not state.alive or state.started_at > since_ns)


def is_starting(observation: Observation, steady_since_ns: int, too_old_ns: int, *, may_listen: bool) -> bool:
    """Return whether a container is still starting, so that it is too early to judge whether it works.

    That is so while its health status is `starting`, or, without a health check, while it declares ports, listens on
    none, and `may_listen` later. It is also so if its restart policy has restarted it after `steady_since_ns`. A
    container that has been running since `too_old_ns` or longer no longer counts as starting.

    A container that does not run counts only while it is being started, and not by its restart policy.
    """
    state = observation.state
    if not state.alive or state.started_at <= too_old_ns:
        return state.starting and not state.by_policy
    if has_just_crashed(state, steady_since_ns) or state.health.status is HealthStatus.STARTING:
        return True
    is_silent = bool(observation.declared) and not observation.listening
    return state.health.status is HealthStatus.NONE and is_silent and may_listen


def hooks_of(project: str, views: Views) -> list[ContainerState]:
    """Return the containers that Compose has created for a project's `pre_start` hooks."""
    hooks = (state for state in views.containers if is_hook(state.config.labels))
    return [state for state in hooks if state.project == project]


def is_stopped_by_client(state: ContainerState) -> bool:
    requester = state.track_record.stopped_by
    is_own_stop = requester is not None and requester.actor in (ROLLBACK_ACTOR, UPGRADE_ACTOR)
    return is_stopped(state) and state.manually_stopped and not is_own_stop


def baseline_of(state: ContainerState, steady_since_ns: int) -> Baseline:
    """Classify a container before an upgrade: working, unhealthy, crashing, stopped, failed or succeeded.

    A running container counts as crashing if its restart policy has restarted it later than the timestamp
    `steady_since_ns`.
    """
    if has_completed(state):
        return Baseline.SUCCEEDED
    if is_stopped(state):
        has_failed = state.run > 0 and (state.failed_run == state.run or not state.was_interrupted)
        return Baseline.FAILED if has_failed else Baseline.STOPPED
    if has_just_crashed(state, steady_since_ns) or (not state.alive and state.failed_run == state.run):
        return Baseline.CRASHING
    return Baseline.UNHEALTHY if ailment_of(state) else Baseline.WORKING


def troubles_of(containers: Iterable[ContainerState], steady_since_ns: int) -> Iterator[tuple[str, Baseline]]:
    """Yield the service of each container that is unhealthy, crashing, or down after a failure, and which of these."""
    for state in containers:
        baseline = baseline_of(state, steady_since_ns)
        is_crashing = baseline is Baseline.CRASHING and state.track_record.failing_since > 0  # Not for exits with 0.
        if is_crashing or baseline in (Baseline.FAILED, Baseline.UNHEALTHY):
            yield state.service, baseline


def member_of(observation: Observation, steady_since_ns: int, views: Views) -> Member:
    state = observation.state
    volumes = filter(None, map(views.volumes.get, volume_names(state.mounts)))
    return Member(
        container_id=state.container_id,
        name=state.name,
        role=state.role,
        config_hash=(state.config.labels or {}).get(CONFIG_HASH_LABEL, ""),
        images=(state.image_id, *(point.image_id for point in state.mounts if point.image_id)),
        networks=tuple(_with_network_id(attachment, views) for attachment in state.networks),
        volumes={volume.name: volume.created_at for volume in volumes},
        baseline=baseline_of(state, steady_since_ns),
        ports=tuple(sorted(observation.listening & observation.declared)),
        published_ports=tuple(sorted(observation.listening & observation.published)),
    )


def _with_network_id(attachment: NetworkAttachment, views: Views) -> NetworkAttachment:
    network = None if attachment.network_id else views.networks.named(attachment.name)
    return replace(attachment, network_id=network.network_id) if network else attachment


def state_of(member: Member, views: Views) -> ContainerState | None:
    """Return the state of a container that an upgrade has recorded (`member`).

    If the container was removed, the state is rebuilt from its undo record. Return None if there is no such record.
    """
    state = views.containers.get(member.container_id)
    record = views.kept.of_container(member.container_id)
    if state is None and record is not None:
        state = CONTAINER.evolve(CONTAINER.initial(member.container_id), record.removed.container)
        return replace(state, name=member.name, networks=member.networks)
    return state
