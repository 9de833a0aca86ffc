"""Decides which containers the engine may update from their recipes, and describes them as services. Pure."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from engine.aggregates.container.restart import has_policy
from engine.aggregates.container.shared_namespaces import namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.timer import UpgradeRecord
from engine.aggregates.values.container.compose import LONE_PREFIX, depends_on
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.container.recipe import Gap
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.labels import PREFIX
from engine.aggregates.values.protection import ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.lib import shell
from engine.planning.container.status import awaited_jobs, is_stopped
from engine.planning.project.services import WantedMount, WantedService
from engine.planning.upgrade.local_tags import tagged_id
from engine.planning.upgrade.members import is_stopped_by_client
from engine.planning.upgrade.parts import with_dependents
from engine.projections.views import Views

_WATCHTOWER = {"com.centurylinklabs.watchtower.enable": False, "com.centurylinklabs.watchtower.monitor-only": True}
"""The labels that turn Watchtower's updates off, each with the value that does."""
_TRUE = ("1", "t", "true")


class Uncovered(msgspec.Struct, frozen=True, rename="pascal"):
    """A project, or one of its services, that gets no updates.

    Attributes:
        reason: A clause.
        remedy: Sentences, or "".
        is_warning: It would be covered, and the user can change that.
        is_refusal: An update was tried, and its outcome has the warning.
    """

    name: str
    reason: str
    remedy: str = ""
    is_warning: bool = False
    is_refusal: bool = False


class Coverage(NamedTuple):
    """What an update of a project works with. Without `services`, the project is left alone."""

    uncovered: Sequence[Uncovered]
    services: Mapping[str, WantedService] = {}


def coverage_of(
    project: str,
    containers: Sequence[ContainerState],
    requested_volumes: Mapping[ContainerID, Collection[str]],
    record: UpgradeRecord | None,
    views: Views,
) -> Coverage:
    """Return the services of a project as they run now, of which the covered ones ask for newer images.

    Args:
        project: Its name.
        containers: Its containers, with their labels decrypted.
        requested_volumes: By a container's id, the paths at which its client has asked for anonymous volumes.
        record: The last `docker upgrade` of a person, which is their consent.
        views: The existing objects.
    """
    running = [state for state in containers if not is_stopped(state)]
    jobs = awaited_jobs(containers)
    names = {state.service for state in containers if state in running or _is_down_for_now(state)} | jobs
    members = sorted((state for state in containers if state.service in names), key=lambda state: state.created_at)
    if obstacle := _obstacle(project, members, running, record):
        return Coverage([obstacle])
    newest = {state.service: state for state in members}
    if gone := sorted(jobs - newest.keys()):
        remedy = "Run `docker upgrade` in the project's folder, or deploy the project again."
        return Coverage(
            [
                Uncovered(
                    project, f"the container of its one-time service {gone[0]} was removed", remedy, is_warning=True
                )
            ]
        )
    owners = {name: _owners(state, views) & names for name, state in newest.items()}
    unasked = [state for state in running if state.service not in jobs and not _has_policy(state)] if not record else []
    reasons = {name: reason for name, state in newest.items() if (reason := _reason_to_keep(state, views))}
    guests = {name: [guest for guest in owners if name in owners[guest]] for name in owners}
    for name in with_dependents((state.service for state in unasked), guests):
        reasons.setdefault(
            name, ("it has no restart policy, or is needed by a container that has none", consent(newest[name]))
        )
    # A new job must not migrate the data of a service that stays as it is.
    for name in awaited_jobs(containers, by=reasons).difference(reasons):
        reasons[name] = ("it is a one-time job for another service, which is not updated", "")
    label = "{}" if project.startswith(LONE_PREFIX) else f"{project}/{{}}"
    uncovered = [Uncovered(label.format(name), *reasons[name]) for name in sorted(reasons)]
    services = {
        name: WantedService(
            image=state.image_id if name in reasons else state.config.image,
            refreshed=() if name in reasons else (state.config.image,),
            replicas=sum(member.service == name for member in members),
            mounted_images=tuple(point.image_id for point in state.mounts if point.image_id),
            mounts=dict(_mounts(state, requested_volumes[state.container_id], views)),
            depends_on=dict.fromkeys(owners[name], "") | _conditions(state),
            shares_with=tuple(sorted(owners[name])),
            has_volumes_from=bool(state.host.volumes_from),
            labels={key: value for key, value in (state.config.labels or {}).items() if key.startswith(PREFIX)},
        )
        for name, state in newest.items()
    }
    return Coverage(uncovered, services if names - reasons.keys() else {})


def consent(state: ContainerState) -> str:
    """Return the advice for a container that the timer takes only after a person's upgrade."""
    return shell.message(
        t"To include it, run `docker upgrade --container {state.name}` once. "
        t"An update keeps only the data in volumes and bind mounts."
    )


def _obstacle(
    project: str, members: Sequence[ContainerState], running: Sequence[ContainerState], record: UpgradeRecord | None
) -> Uncovered | None:
    """Return why a whole project is left alone."""
    name = project.removeprefix(LONE_PREFIX)
    gaps = {state.recipe.gap for state in members if state.recipe}
    if record and record.is_online:
        return Uncovered(name, "its last upgrade used `--online`")
    if not running:
        return Uncovered(name, "it is stopped")
    if any(label in (state.config.labels or {}) for state in running for label in (TASK_LABEL, *ORCHESTRATOR_LABELS)):
        return Uncovered(name, "it is managed by an orchestrator, such as Swarm")
    if any(state.host.auto_remove for state in running):
        return Uncovered(name, "it was started with `--rm`")
    if Gap.HOOK in gaps or (record and record.has_hooks):
        return Uncovered(
            name,
            "it has a hook such as `post_start` or `pre_stop`, which only Compose can run",
            "Update it with `docker upgrade`.",
        )
    has_consent = bool(record) or (name == project and any(map(_has_policy, running)))
    if Gap.FILES in gaps:
        remedy = "Recreate the container, and mount those files if it still needs them."
        return Uncovered(
            name,
            "the files that were copied into it are too large to carry over to a new container",
            remedy,
            has_consent,
        )
    if not all(state.recipe for state in members):
        remedy = shell.message(
            t"Run `docker upgrade --force-recreate` in its folder. If another program deploys it, run "
            t"`docker snapshot create --project {name}`, and then let that program recreate the containers."
        )
        if name != project:
            remedy = "Save its data with `docker snapshot create`, and then recreate the container."
        return Uncovered(name, "it was created by Docker or by an earlier version of Ishmael", remedy, has_consent)
    if not has_consent:
        reason = "it has no restart policy" if name == project else "it is not part of a Compose project"
        return Uncovered(name, reason, consent(running[0]))
    return None


def _has_policy(state: ContainerState) -> bool:
    return has_policy(state.host.restart_policy)


def _is_down_for_now(state: ContainerState) -> bool:
    """Return whether a stopped container is a service that is meant to run, and no job that has ended."""
    return is_stopped_by_client(state) or (_has_policy(state) and state.has_been_started and state.exit_code != 0)


def _reason_to_keep(state: ContainerState, views: Views) -> tuple[str, str] | None:
    """Return why a service keeps its image, and the remedy."""
    labels = state.config.labels or {}
    for label, value in _WATCHTOWER.items():
        if label in labels and (labels[label].lower() in _TRUE) is value:
            return f"it has the label `{label}={labels[label]}`", ""
    image = views.images.get(state.image_id)
    name = state.config.image
    repository = "" if state.image_id.endswith(f":{name}") else parse(name).repository
    if image is None or not any(source.startswith(f"{repository}@") for source in image.sources):
        return f"its image was not pulled from a registry under the name {name}", ""
    if any(point.image_id != tagged_id(point.source, views.images) for point in state.mounts if point.image_id):
        return "the tag of an image that it mounts was moved or removed", "Update it with `docker upgrade`."
    return None


def _owners(state: ContainerState, views: Views) -> set[str]:
    """Return the services of its project whose namespaces or volumes a container uses."""
    sources = (source.partition(":")[0] for source in state.host.volumes_from or ())
    found = (
        views.containers.get(key) or views.containers.named(key)
        for key in (*namespace_owners(state.host).values(), *sources)
    )
    return {owner.service for owner in found if owner is not None and owner.project == state.project}


def _conditions(state: ContainerState) -> dict[str, str]:
    needs = depends_on(state.config.labels)
    return {name: "service_healthy" if need is Need.HEALTHY else "" for name, need in needs.items()}


def _mounts(state: ContainerState, requested: Collection[str], views: Views) -> Iterator[tuple[str, WantedMount]]:
    """Yield the volumes and binds that a successor has, without those that only its image's `VOLUME` gives it."""
    of_image = set(state.config.volumes or ()).difference(requested)
    for point in state.mounts:
        volume = views.volumes.get(point.name)
        is_anonymous = volume is not None and volume.anonymous
        if point.type in ("bind", "volume") and not (is_anonymous and point.destination in of_image):
            source = "" if is_anonymous else point.name or point.source
            yield point.destination, WantedMount(source=source, is_writable=point.rw)
