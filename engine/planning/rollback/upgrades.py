"""Decides whether `docker upgrade` runs `compose up`, and when it has its result. Pure."""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, HistoryState, Member, Verdict, Version
from engine.aggregates.values.container.compose import service_of
from engine.aggregates.values.labels import OnFailedUpdate, on_failed_update
from engine.lib.printable import abridged
from engine.planning.container.status import is_stopped
from engine.planning.rollback import reports
from engine.planning.rollback.automatic import intervention, running_jobs
from engine.planning.rollback.essential import Services
from engine.planning.rollback.interruptions import is_interrupted, was_stopped_for_dependency
from engine.planning.rollback.members import last_state, version_of
from engine.planning.rollback.observations import Now, Observation, observe, trouble_of
from engine.planning.rollback.verdicts import deadline_of, is_remainder, outage_of
from engine.projections.views import Views

_BAD_COMMAND_CODES = (126, 127)
"""Any other failure of a start, such as a taken port, may be the host's."""


class WantedService(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A service as the Compose file has it.

    Attributes:
        hash: Its line of `docker compose config --hash`; "" if its containers would get another hash.
        mounted_images: The sources of its mounts of the type `image`.
        labels: Its labels that begin with `ishmael.`.
    """

    hash: str = ""
    image: str = ""
    mounted_images: tuple[str, ...] = ()
    depends_on: tuple[str, ...] = ()
    labels: dict[str, str] = {}


class Upgrade:
    """Compares a project with the services of its Compose file.

    Attributes:
        changed: The services that `compose up` would add or replace, with names like `shop/web`.
    """

    def __init__(self, history: HistoryState, wanted: Mapping[str, WantedService], views: Views) -> None:
        self._history = history
        self._views = views
        self._containers = views.containers.of_scope(history.scope)
        self._wanted = {f"{history.name}/{name}": service for name, service in wanted.items()}
        deployed = _versions(history.current.members, views)
        self.changed = {name for name in self._wanted if name not in deployed or not self._would_get(deployed[name])}
        needs = {name: [f"{history.name}/{other}" for other in each.depends_on] for name, each in self._wanted.items()}
        labelled = {name for name, each in self._wanted.items() if _has_label(each.labels)}
        labelled.update(each.service for each in history.current.members if each.is_labelled)  # An image can have it.
        self._services = Services(needs, labelled & self._wanted.keys())

    def reason_to_leave(self, now: Now, inactive: Collection[str]) -> str:
        """Return how a person has shown that the project is not to run, or "".

        `inactive` are the services of inactive profiles, which `compose stop` and `compose down` leave as they are.
        """
        if is_interrupted(self._history, self._views, now):
            return ""  # It was an interrupted update that has stopped containers.
        up = {service_of(state.config.labels) for state in self._containers if _is_meant_to_run(state, now)}
        if not up:
            return f"{self._history.name} is down"
        if up <= {f"{self._history.name}/{name}" for name in inactive}:
            return f"{self._history.name} is down, apart from inactive profiles"
        # The verdict also waits for a labelled service that `up` leaves alone, such as one of an inactive profile.
        labelled = {each.service for each in self._history.current.members if each.is_labelled}
        essential = self._services.essential(self.changed) | labelled
        pruned = (each for each in self._history.current.members if each.is_pruned and each.service in self._wanted)
        removed = filter(None, (last_state(member.container_id, self._views) for member in pruned))
        for state in (*self._containers, *removed):
            is_held = service_of(state.config.labels) in essential and state.manually_stopped
            if is_held and not was_stopped_for_dependency(state, self._views, now):
                return f"{state.name} was stopped"
        return ""

    def paused_container(self) -> str:
        """Return the name of a container that a client has paused and that `compose up` would try to start, or ""."""
        unchanged = self._wanted.keys() - self.changed
        by_snapshots = {container_id for snapshot in self._views.snapshots for container_id in snapshot.paused}
        for state in self._containers:
            is_paused = state.status is Status.PAUSED and state.container_id not in by_snapshots
            if is_paused and service_of(state.config.labels) in unchanged:
                return state.name
        return ""

    def repeated_services(self) -> list[str]:
        """Return the changed services if the update would repeat one that a rollback has taken back; else none."""
        deciding = _deciding(self._services, self.changed)
        for versions in self._history.taken_back:
            by_service = {f"{self._history.name}/{version.service}": version for version in versions}
            in_file = [version for service, version in by_service.items() if service in self._wanted]
            if deciding <= by_service.keys() and all(map(self._would_get, in_file)):
                return sorted(name.partition("/")[2] for name in deciding & self.changed)
        return []

    def _would_get(self, version: Version) -> bool:
        wanted = self._wanted.get(f"{self._history.name}/{version.service}")
        if wanted is None or (wanted.hash and version.config_hash not in ("", wanted.hash)):
            return False
        if sorted(map(self._image_id, wanted.mounted_images)) != list(version.mounted_image_ids):
            return False
        if any(self._image_id(name) != image_id for name, image_id in version.hook_images.items()):
            return False
        return self._image_id(wanted.image or version.image) == version.image_id  # A built service needs no name.

    def _image_id(self, name: str) -> str:
        image = self._views.images.lookup(name)
        return "" if image is None else image.image_id


def _has_label(labels: Mapping[str, str] | None) -> bool:
    return on_failed_update(labels or {}) is not OnFailedUpdate.NONE


def _is_meant_to_run(state: ContainerState, now: Now) -> bool:
    """Return whether a container runs or has broken down. In that case the next image may repair it."""
    has_ended_by_itself = state.has_been_started and not state.manually_stopped
    is_missed = has_ended_by_itself and _has_label(state.config.labels)
    return not is_stopped(state) or is_missed or bool(trouble_of(state, now))


def _versions(members: Sequence[Member], views: Views) -> dict[str, Version]:
    states = ((member.service, last_state(member.container_id, views)) for member in members)
    return {service: version for service, state in states if state and (version := version_of(state))}


def _deciding(services: Services, changed: set[str]) -> set[str]:
    """Return the services by which an update is recognized: the essential ones, unless it changes only others."""
    essential = services.essential(changed)
    return essential if essential & changed else changed


def taken_back(ending: Sequence[Member], wanted: Sequence[Member], views: Views) -> tuple[Version, ...]:
    """Return the versions of the update that a rollback takes back; none unless they have had their chance to run."""
    newer = _versions(ending, views)
    older = _versions(wanted, views)
    changed = {service for service, version in newer.items() if older.get(service) != version}
    deciding = _deciding(Services.of(ending, views), changed)
    has_run = False
    for member in ending:
        if member.service in deciding & changed and (state := last_state(member.container_id, views)):
            if state.run and not state.has_been_started and state.exit_code not in _BAD_COMMAND_CODES:
                return ()
            has_run = has_run or state.run > 0 or (member.hook is not None and member.hook.has_run)
            if member.hook is not None:
                newer[member.service] = replace(newer[member.service], hook_images=member.hook.images)
    return tuple(version for service, version in newer.items() if service in deciding) if has_run else ()


class Stage(enum.Enum):
    """How far an update has come."""

    WAITING = "waiting"
    GOOD = "good"
    FAILED = "failed"


class UpgradeProgress(NamedTuple):
    """The stage of an update, and a message for the user. Any lines after the first are details."""

    stage: Stage
    message: str


def progress_of(history: HistoryState, since: int, views: Views, now: Now) -> UpgradeProgress:
    """Return what has become of a project after `compose up` has ended. Before that, it had the deployment `since`."""
    current = history.attempted.current
    name = history.name
    if history.rollback:
        return UpgradeProgress(Stage.WAITING, f"{name} is being rolled back to deployment {history.rollback.to}.")
    if current.is_return and current.number > since:
        for response in history.responses:
            if response.number == current.number - 1 and not response.refusal:
                lines = (f"{reports.rolled_back(history, response)}.", *response.notes)
                return UpgradeProgress(Stage.FAILED, "\n  ".join(lines))
        return UpgradeProgress(Stage.FAILED, f"{reports.what_runs(history, views)}. Somebody has rolled it back.")
    if report := reports.not_rolled_back(history, views):
        return UpgradeProgress(Stage.FAILED, f"{report}. {reports.way_back_advice(history, views)}")
    if current.verdict is Verdict.FAILED and history.awaits_response:
        jobs = abridged(running_jobs(history.attempted, views), reports.NAMES_MAX)
        wait = f" The rollback waits for the end of {jobs}." if jobs else ""
        return UpgradeProgress(Stage.WAITING, f"The update has failed: {current.failure}.{wait}")

    essential = observe(history.current, views, now)
    if obstacle := _obstacle(history, essential, views, now):
        report = f"{reports.what_runs(history, views)}, and no data went back. The update is not good: {obstacle}"
        return UpgradeProgress(Stage.FAILED, f"{report}. {reports.way_back_advice(history, views)}")
    if history.current.verdict is Verdict.GOOD:
        states = ((member, views.containers.get(member.container_id)) for member in history.current.members)
        problems = (member.outage or trouble_of(state, now) for member, state in states if state)
        later = "".join(f" However, {problem}." for problem in problems if problem)
        return UpgradeProgress(Stage.GOOD, f"{name} runs deployment {history.current.number}, which is good.{later}")
    names = abridged(sorted(each.member.name for each in essential), reports.NAMES_MAX) or name
    return UpgradeProgress(Stage.WAITING, f"Waiting for the verdict on deployment {current.number} ({names}).")


def _obstacle(history: HistoryState, essential: Sequence[Observation], views: Views, now: Now) -> str:
    """Return why waiting will bring no verdict, or ""."""
    current = history.current
    # A container that was created for later, such as the job of an inactive profile, takes nothing from the project.
    roles = {member.role for member in current.members if member.activity is Activity.SERVICE}
    containers = views.containers.of_scope(history.scope)
    present = {state.container_id for state in containers if state.run or state.roles[0] in roles}
    if not present or not present <= current.container_ids:
        return "containers were removed, or created and not started"
    if current.verdict is Verdict.GOOD:
        return ""
    if is_remainder(history):
        return "a failed service was removed or renamed"
    if reason := intervention(essential):
        return reason
    if any(each.busy_since or each.recent_trouble for each in essential):
        return ""
    deadline = deadline_of(current, essential, now)
    for each in (each for each in essential if each.good_at is None):
        if each.member.is_labelled and (outage := outage_of(each, deadline, now)):
            return outage
        if is_stopped(each.state):
            return f"{each.member.name} is not running"
    looping = (each for each in essential if each.member.outage and each.state.track_record.completed_at)
    return next((each.member.outage for each in looping), "")
