"""Decides which services `docker upgrade` passes to `compose up`, and when it has its result. Pure."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, HistoryState, Verdict, Version
from engine.aggregates.values.container.compose import CONFIG_HASH_LABEL, NETWORK_LABEL, PROJECT_LABEL, SERVICE_LABEL
from engine.aggregates.values.labels import (
    SOURCE_LABEL,
    VERSION_LABEL,
    OnFailedUpdate,
    excluded_paths,
    marked_paths,
    on_failed_update,
)
from engine.aggregates.values.upgrade import Findings, Hindrance, LeftOut
from engine.aggregates.values.volume.folders import Data, parse_data
from engine.lib.printable import abridged
from engine.planning.container.status import is_stopped
from engine.planning.rollback import reports
from engine.planning.rollback.automatic import intervention, running_jobs
from engine.planning.rollback.essential import Services
from engine.planning.rollback.interruptions import interrupted
from engine.planning.rollback.members import last_state, version_of, without_excluded
from engine.planning.rollback.observations import Now, Observation, observe, trouble_of
from engine.planning.rollback.parts import parts_of
from engine.planning.rollback.sources import Switch, switches
from engine.planning.rollback.verdicts import deadline_of, is_remainder, outage_of
from engine.planning.rollback.wanted import UpgradeRequest, WantedImages, WantedService
from engine.planning.snapshot import normalized, resolved
from engine.projections.views import Views


class Upgrade:
    """Compares a project with the services of its Compose file. Services have their names in that file.

    Attributes:
        images: The images that the services would get.
        selected: The services of the parts that the user has asked for.
        left_out: The reasons for which some of these parts cannot be updated.
        broken: The services of the unchanged parts in trouble, if another part has something new. Compose gives up
            at the first container that does not start or get healthy, even if it has replaced others by then.
        services: The other selected services, which are for `compose up`.
        changed: The services among these that it would add or replace.
    """

    def __init__(self, history: HistoryState, request: UpgradeRequest, views: Views, now: Now) -> None:
        self._history = history
        self._request = request
        self._views = views
        self._now = now
        self._containers = views.containers.of_scope(history.scope)
        self._wanted = {name: service for name, service in request.services.items() if service.has_containers}
        states = filter(None, (last_state(member.container_id, views) for member in history.current.members))
        self._deployed = {_service_of(state): state for state in states}
        self.images = WantedImages(history, request, views.images)
        self._outdated = set(filter(self._is_outdated, self._wanted))

        parts = [part for part in self._parts() if not request.only or set(part).intersection(request.only)]
        self.selected = {name for part in parts for name in part}
        self.left_out = tuple(each for part in parts for each in self._hindrances(part))
        parts = [part for part in parts if all(each.part != part for each in self.left_out)]
        self.changed = {name for part in parts for name in part} & self._outdated
        troubled = {_service_of(state) for state in self._containers if self.changed and trouble_of(state, now)}
        unchanged = (part for part in parts if self.changed.isdisjoint(part))
        self.broken = {name for part in unchanged if troubled.intersection(part) for name in part}
        self.services = {name for part in parts for name in part} - self.broken

    def reason_to_leave(self) -> Findings | None:
        """Return how a person has shown that the project is not to run, or None."""
        now = self._now
        if interrupted(self._history, self._views, now):
            return None  # It was an interrupted update that has stopped containers.
        up = {_service_of(state) for state in self._containers if is_meant_to_run(state, now)}
        if not up:
            return Findings(skipped=f"{self._history.name} is down")
        if up.issubset(self._request.inactive):
            return Findings(skipped=f"{self._history.name} is down, apart from inactive profiles")
        essential = self._essential()
        pruned = (each for each in self._history.current.members if each.is_pruned)
        removed = filter(None, (last_state(member.container_id, self._views) for member in pruned))
        for state in (*self._containers, *(each for each in removed if _service_of(each) in self._wanted)):
            if _service_of(state) in essential and state.manually_stopped:
                return Findings(skipped=f"{state.name} was stopped", stopped=state.name)
        return None

    def findings(self) -> Findings:
        """Return what a run that does not leave the project alone has found."""
        if not self._request.dry_run:
            return Findings(left_out=self.left_out)
        held = {each.service for each in self.left_out if each.reason is Hindrance.ROLLED_BACK}
        new_images = self.images.new_images((self.selected & self._wanted.keys()) - held)
        return Findings(left_out=self.left_out, new_images=tuple(new_images))

    def refusal(self) -> str:
        """Return why `compose up` would fail for `services`, or would cut off the others; or ""."""
        by_snapshots = {container_id for snapshot in self._views.snapshots for container_id in snapshot.paused}
        staying = self._request.services.keys() - self.services if self.services else set()
        for state in self._containers:
            service = _service_of(state)
            is_paused = state.status is Status.PAUSED and state.container_id not in by_snapshots
            if is_paused and service in (self.services & self._wanted.keys()) - self.changed:
                return f"{state.name} is paused, so `docker compose up` would fail; unpause it"
            if service in staying and (network := self._changed_network(state)):
                problem = f"the network {network} would be created anew, but {service} uses it and is left out"
                return f"{problem}; take that change back for now, or deploy it with `docker compose up`"
        return ""

    def data_to_restore(self) -> list[Data]:
        """Return the marked data, by the file's labels, if any service has `rollback-with-data` there."""
        services = self._request.services
        if all(on_failed_update(each.labels) is not OnFailedUpdate.ROLLBACK_WITH_DATA for each in services.values()):
            return []
        labels = {f"{self._history.name}/{name}": service.labels for name, service in services.items()}
        found = list(map(parse_data, sorted(without_excluded(self._history.current, labels, self._views).marked)))
        for service in services.values():
            sources = self._sources(service)
            paths = set(marked_paths(service.labels)).difference(excluded_paths(service.labels))
            found += (sources[path] for path in sorted(paths) if path in sources)
        return found

    def _essential(self) -> set[str]:
        """Return the services that the verdict would wait for, also those that `up` leaves alone."""
        # An image can have the label too.
        deployed = {name for name, state in self._deployed.items() if _has_label(state.config.labels)}
        labelled = {name for name, each in self._wanted.items() if name in deployed or _has_label(each.labels)}
        needs = {name: each.depends_on for name, each in self._wanted.items()}
        return Services(needs, labelled).essential(self.changed) | deployed

    def _parts(self) -> list[tuple[str, ...]]:
        services = self._request.services
        mounts = {name: self._sources(service) for name, service in services.items()}
        marked = set(map(parse_data, self._history.current.marked))
        for name, service in services.items():
            marked.update(mounts[name][path] for path in marked_paths(service.labels) if path in mounts[name])
        needs = {name: service.depends_on for name, service in services.items()}
        return parts_of(needs, {name: sources.values() for name, sources in mounts.items()}, marked)

    def _hindrances(self, part: tuple[str, ...]) -> Iterator[LeftOut]:
        """Yield each reason for which a part cannot be updated."""
        left_out = partial(LeftOut, part=part)
        repeated = self._repeated(part) | self._with_held_release(part)
        for name in part:
            yield from self.images.hindrances(name, part)
            if self._request.retry:
                continue
            if name in repeated:
                yield left_out(service=name, reason=Hindrance.ROLLED_BACK)
            for switch in (each for each in self._switches(name) if each.is_marked):
                change = f"would get {switch.new.name} instead of {switch.old.name}"
                detail = f"the marked path {switch.path} of {name} {change}"
                yield left_out(service=name, reason=Hindrance.OTHER_SOURCE, detail=detail)

    def _repeated(self, part: Collection[str]) -> set[str]:
        """Return the services of a part that would be changed to a combination of versions that is held back."""
        repeated: set[str] = set()
        for combination in self._history.taken_back:
            versions = [each for each in combination if each.service in part and each.service in self._wanted]
            if all(map(self._would_get, versions)):
                repeated.update(version.service for version in versions)
        return repeated & self._outdated

    def _with_held_release(self, part: Collection[str]) -> set[str]:
        """Return the services of a part that would get a release which is held back for any service of the project.

        A worker often has the image of its server, and runs the same migration on a database that it reaches by name.
        """
        held = set(map(self._new_release, self._repeated(self._wanted))) - {""}
        return {name for name in self._outdated.intersection(part) if self._new_release(name) in held}

    def _new_release(self, name: str) -> str:
        """Return the source and version of a service's new image, or else its id; "" if it gets no new image."""
        image_id = self.images.id_of(self._wanted[name].image)
        if name in self._deployed and self._deployed[name].image_id == image_id:
            return ""
        labels = image.labels if (image := self._views.images.get(image_id)) else {}
        source, version = labels.get(SOURCE_LABEL), labels.get(VERSION_LABEL)
        return f"{source} {version}" if source and version else image_id

    def _changed_network(self, state: ContainerState) -> str:
        """Return the name of a network of this container that Compose would create anew, or ""."""
        for network in filter(None, (self._views.networks.named(each.name) for each in state.networks)):
            labels = network.settings.labels
            wanted = self._request.networks.get(labels.get(NETWORK_LABEL, ""))
            is_managed = labels.get(PROJECT_LABEL) == self._history.name and CONFIG_HASH_LABEL in labels
            if is_managed and wanted and wanted != labels[CONFIG_HASH_LABEL]:
                return network.settings.name
        return ""

    def _is_outdated(self, name: str) -> bool:
        version = version_of(self._deployed[name]) if name in self._deployed else None
        # Compose's hash has the key of a volume, but not its name.
        return version is None or not self._would_get(version) or bool(self._switches(name))

    def _switches(self, name: str) -> list[Switch]:
        if name not in self._deployed or (wanted := self._wanted.get(name)) is None:
            return []
        return switches(self._deployed[name], self._sources(wanted), wanted.labels, self._views)

    def _sources(self, service: WantedService) -> dict[str, Data]:
        return {normalized(path): resolved(parse_data(name), self._views) for path, name in service.mounts.items()}

    def _would_get(self, version: Version) -> bool:
        wanted = self._wanted[version.service]
        if wanted.hash and version.config_hash not in ("", wanted.hash):
            return False
        if sorted(map(self.images.id_of, wanted.mounted_images)) != list(version.mounted_image_ids):
            return False
        if any(self.images.id_of(name) != image_id for name, image_id in version.hook_images.items()):
            return False
        return self.images.id_of(wanted.image or version.image) == version.image_id  # A built service needs no name.


def _service_of(state: ContainerState) -> str:
    return (state.config.labels or {}).get(SERVICE_LABEL, "")


def _has_label(labels: Mapping[str, str] | None) -> bool:
    return on_failed_update(labels or {}) is not OnFailedUpdate.NONE


def is_meant_to_run(state: ContainerState, now: Now) -> bool:
    """Return whether a container runs or has broken down. In that case the next image may repair it."""
    has_ended_by_itself = state.has_been_started and not state.manually_stopped
    is_missed = has_ended_by_itself and _has_label(state.config.labels)
    return not is_stopped(state) or is_missed or bool(trouble_of(state, now))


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

    essential = [each for each in observe(history.current, views, now) if each.has_vote]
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
        return next((f"{state.name} was stopped and not started" for state in interrupted(history, views, now)), "")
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
    return ""
