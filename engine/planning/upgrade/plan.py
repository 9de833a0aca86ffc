"""Compares a project with its Compose file, and decides which services `docker upgrade` stops and updates. Pure.

Services that dependencies or shared data connect form a part. A part is updated or left out as a whole.
"""

import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.upgrade import UpgradeState
from engine.aggregates.values.container.compose import (
    CONFIG_HASH_LABEL,
    NETWORK_LABEL,
    PROJECT_LABEL,
    depends_on,
    is_one_off,
    owning_project,
)
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.ids import ImageID, short
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.labels import SOURCE_LABEL, VERSION_LABEL
from engine.aggregates.values.upgrade import Baseline, ExitCode, Omission, TagMove, Version
from engine.aggregates.values.volume.folders import Data, is_within, overlap
from engine.formats.project.inventory import Category, Inventory, Method
from engine.lib import shell
from engine.planning.container.status import is_stopped
from engine.planning.project.inventory import data_of
from engine.planning.project.mounts import ReplacedSource, unmatched_labels
from engine.planning.project.refusals import refusal
from engine.planning.snapshot import writes_to
from engine.planning.upgrade.local_tags import has_its_tags, running_tags, tag_of, tagged_id
from engine.planning.upgrade.members import baseline_of, is_stopped_by_client
from engine.planning.upgrade.messages import (
    HELD,
    STOPPED,
    WAITING,
    about_exposed,
    command_of,
    described,
    listed,
    utc_minute,
)
from engine.planning.upgrade.parts import parts_of, with_dependents
from engine.planning.upgrade.switches import Switch, danger_of, switches_of
from engine.planning.upgrade.tags import NoDigest, digests_of
from engine.planning.upgrade.wanted import UpgradeRequest, WantedImages
from engine.projections.views import Views

OVERDUE_AGES = 3
"""A part that has waited for this many times the minimum age is a warning."""
_VERSION_LENGTH_MAX = 40
_PRUNED = "its container was removed"
_NEW_VOLUME = "new volume"
_UNWELL = (Baseline.UNHEALTHY, Baseline.CRASHING)


class Facts(NamedTuple):
    """What a plan needs to know besides the log.

    Attributes:
        empty: The sources among `switched_sources` that are missing or have no files.
        image_volumes: The paths that each service's new image declares as volumes; absent if it is not pulled yet.
        steady_since_ns: A timestamp. A container counts as crashing if its restart policy has restarted it since.
        replaced: The sources of which running containers have former ones. Empty for `--all`.
        outdated_files: For each service that has got a former content of a config or a secret, the path of that.
    """

    inventory: Inventory
    empty: Collection[str]
    image_volumes: Mapping[str, Collection[str]]
    steady_since_ns: int
    replaced: Sequence[ReplacedSource] = ()
    outdated_files: Mapping[str, str] = {}


class UpgradePlan:
    """The plan of one `docker upgrade` for a project. Services are identified by their names in the Compose file.

    A "part" is a group of services that is updated or left out as a whole (parts.py).

    Attributes:
        images: The images that the services would get.
        selected: The services of the parts that the user has asked for.
        omissions: The reasons why some selected services are not updated.
        left_out: The services of the parts that are not updated as a whole for one of those reasons.
        services: The services to pass to `compose up`: those of the parts that change, or with `--online` those
            that `up` needs. Services that a user has stopped, and those that depend on them, are neither here nor in
            `left_out`.
        orphans: The containers to remove, because their services are no longer in the file.
        recreates_all: All `services` get new containers. That is also so if Compose creates a network anew, because
            version 5 connects the present ones again without their aliases, and for a new volume, which 2.26 misses.
        command: The command that advice names for another run.
        changes: What changes, by service. If it is empty, the run stops and starts nothing.
    """

    def __init__(self, state: UpgradeState, request: UpgradeRequest, facts: Facts, views: Views) -> None:
        self._state = state
        self._request = request
        self._facts = facts
        self._views = views
        self._covered = list(map(data_of, facts.inventory.trees(Method.SNAPSHOT)))
        self._wanted = wanted = request.services
        self.containers = views.containers.of_scope(state.scope)
        named = self.containers[0].name if request.is_from_recipes and self.containers else ""
        self.command = command_of(named, is_online=request.online)
        self._deployed: dict[str, list[ContainerState]] = {}
        for container in self.containers:
            self._deployed.setdefault(container.service, []).append(container)
        self.images = WantedImages(state, request, views)
        self._own_changes = {name: change for name in wanted if (change := self._change_of(name))}

        needs = {name: service.depends_on for name, service in wanted.items()}
        self._parts = parts_of(needs, {name: self._mounted_by([name]) for name in wanted}, self._covered)
        parts = [part for part in self._parts if not request.only or not set(part).isdisjoint(request.only)]
        self.selected = {name for part in parts for name in part}
        stopped = {name for name in wanted if any(map(is_stopped_by_client, self._deployed.get(name, ())))}
        self._stopped = stopped
        staying = with_dependents(stopped, needs)
        self.omissions = list(self._about_stopped(stopped, needs))
        self.left_out: set[str] = set()
        self.services: set[str] = set()
        unpulled: dict[str, str] = {}
        waiting_for_pull: set[str] = set()
        for part in ([name for name in part if name not in staying] for part in parts):
            if errors := {name: error for name in part if (error := self._pull_error(name))}:
                unpulled |= errors
                waiting_for_pull.update(part)
            elif omissions := list(self._omissions_of(part)):
                self.omissions += omissions
                self.left_out.update(part)
            elif not self._own_changes.keys().isdisjoint(part):
                self.services.update(part)
        if unpulled:
            self.omissions.append(_about_pulls({*unpulled, *(waiting_for_pull & self._own_changes.keys())}, unpulled))
            self.left_out |= waiting_for_pull
        if request.online and self.left_out and self.services:  # The parts of one commit belong together.
            text = f"Not updated either: {listed(self.services)}, because `--online` updates all services or none"
            self.omissions.append(refusal(WAITING, text, ""))
            self.left_out, self.services = self.left_out | self.services, set()
        updated = (container for name in self.services for container in self._deployed.get(name, ()))
        has_new_volume = any(self._own_changes.get(name) == _NEW_VOLUME for name in self.services)
        self.recreates_all = request.force_recreate or has_new_volume or any(map(self._changed_network, updated))
        if request.online:
            self.services = self._needed_online()

        self._orphaned = sorted(self._deployed.keys() - wanted.keys() - set(request.inactive))
        # An orphan may be the former name of a service that is not updated.
        has_all_services = all(name in self.services for name in self._own_changes if name not in self._deployed)
        removed = self._orphaned if request.remove_orphans and has_all_services else []
        self.orphans = [container for name in removed for container in self._deployed[name]]
        self.changes = self._changes() | dict.fromkeys(removed, "removed")
        self.omissions += self._about_replaced()
        self.omissions += self._about_outdated_networks()

    # -- what changes --------------------------------------------------------------------------------------------------

    def _change_of(self, name: str) -> str:
        """Return why `compose up` would create, replace or remove containers of a service; "" if it would not."""
        wanted = self._wanted[name]
        containers = self._deployed.get(name, [])
        if self._is_pruned_job(name):
            return self._change_of_pruned_job(name)
        if not containers or not wanted.replicas:
            return "removed" if containers else "new" if wanted.replicas else ""
        image_id = self.images.id_of(wanted.image)
        mounted_ids = sorted(map(self.images.id_of, wanted.mounted_images))
        for container in containers:
            if container.image_id != image_id:
                labels = self._version_label(container.image_id), self._version_label(image_id)
                tags = (tag_of(image).rpartition(":")[2] for image in (container.config.image, wanted.image))
                return _from_to(*labels) or _from_to(*tags) or "new image"
            if sorted(point.image_id for point in container.mounts if point.image_id) != mounted_ids:
                return "new mounted image"
        return self._change_of_settings(name) or ("recreated" if self._request.force_recreate else "")

    def _change_of_pruned_job(self, name: str) -> str:
        """No container shows what such a job has run, so it runs again."""
        image = self._wanted[name].image
        if any(version.settings for version in self._held_versions_of(name)):
            return "new version"
        if tagged_id(image, self._views.images) not in ("", self.images.id_of(image)):
            return "new image"
        return _PRUNED

    def _change_of_settings(self, name: str) -> str:
        """Like `_change_of`, for a service that has containers, and without regard to their images."""
        wanted, containers = self._wanted[name], self._deployed[name]
        for container in containers:
            if wanted.hash not in ("", (container.config.labels or {}).get(CONFIG_HASH_LABEL)):
                return "new settings"
            if self._changed_network(container):
                return "new network"
        if any(switch.new for switch in self._switches(name)):  # Compose's hash lacks the names of volumes.
            return _NEW_VOLUME
        return "" if len(containers) == wanted.replicas else f"{len(containers)} to {wanted.replicas} replicas"

    def _is_pruned_job(self, name: str) -> bool:
        """Return whether a service has no container, although a present one has waited for it to complete."""
        needs = (depends_on(container.config.labels).get(name) for container in self.containers if container.run)
        return name not in self._deployed and Need.COMPLETED in needs

    def _changes(self) -> dict[str, str]:
        own = {name: change for name, change in self._own_changes.items() if name in self.services}
        replaced = with_dependents(own, {name: self._wanted[name].shares_with for name in self.services})
        return {name: own.get(name, "recreated") for name in sorted(self.services if self.recreates_all else replaced)}

    def _needed_online(self) -> set[str]:
        """Return the changed services, those that the file restarts with them, and the dependencies of both.

        Compose awaits, and records in a container's labels, only the dependencies that it is given. Version 2.26
        restarts every dependent service that it is given.
        """
        wanted = {name: self._wanted[name] for name in self.services}
        restarted = with_dependents(self._changes(), {name: service.restarts_with for name, service in wanted.items()})
        needed_by = {name: [other for other in wanted if name in wanted[other].depends_on] for name in wanted}
        return with_dependents(restarted, needed_by)

    def _version_label(self, image_id: str) -> str:
        image = self._views.images.get(image_id)
        return image.labels.get(VERSION_LABEL, "")[:_VERSION_LENGTH_MAX] if image else ""

    def _changed_network(self, container: ContainerState) -> str:
        """Return the name of a network of this container that Compose would create anew, or ""."""
        for network in self._own_networks(container):
            wanted = self._request.networks.get(network.labels.get(NETWORK_LABEL, ""))
            if wanted and wanted != network.labels.get(CONFIG_HASH_LABEL, wanted):
                return network.name
        return ""

    def _own_networks(self, container: ContainerState) -> list[NetworkSettings]:
        """Return the networks of a container that Compose has created for this project."""
        networks = filter(None, (self._views.networks.named(attachment.name) for attachment in container.networks))
        return [found.settings for found in networks if found.settings.labels.get(PROJECT_LABEL) == self._state.project]

    def _switches(self, name: str) -> Iterator[Switch]:
        return switches_of(self._facts.inventory, name, self._wanted[name], self._facts.image_volumes.get(name))

    def _mounted_by(self, services: Collection[str], *, writable: bool = False) -> list[Data]:
        return [
            data_of(entry)
            for entry in self._facts.inventory
            if any(mount.owner in services and (mount.is_writable or not writable) for mount in entry.mounts)
        ]

    def versions(self) -> tuple[Version, ...]:
        """Return the new versions of the services whose own settings or images change.

        A pruned job is usually the same as before. If a rollback held it back, it would block every later release.
        """
        changed = [name for name in self.changes if name in self._own_changes]
        known_to_differ = [name for name in changed if self._own_changes[name] != _PRUNED]
        versions = map(self._version_of, known_to_differ or changed)
        return tuple(replace(new, settings="") if self._gets_only_pulled_image(new) else new for new in versions)

    def _gets_only_pulled_image(self, version: Version) -> bool:
        """Return whether nothing but a moved tag can make a version fail, so that a later edit must not release it.

        In a job of CI, an edit is usually the repair.
        """
        name = version.service
        is_pulled = len(version.images) == 1 and bool(self.images.pulled(name))
        return is_pulled and name in self._deployed and not (self._request.online or self._change_of_settings(name))

    def _version_of(self, name: str) -> Version:
        wanted = self._wanted[name]
        networks = [self._request.networks.get(key, "") for key in wanted.networks]
        sources = [mount.source for mount in wanted.mounts.values()]
        settings = hashlib.sha256(msgspec.json.encode((wanted.hash, wanted.replicas, networks, sources))).hexdigest()
        images = {image: self.images.id_of(image) for image in sorted(wanted.images)}
        digests = digests_of(map(ImageID, images.values()), self._views.images)
        return Version(service=name, settings=settings, images=images, digests=digests)

    def tag_moves(self) -> tuple[TagMove, ...]:
        """Return the tags under which the upgraded services get other images."""
        running = list(running_tags(self.containers))
        moves = {}
        for service in sorted(self.services):
            for name in sorted(filter(tag_of, self._wanted[service].images)):
                tag, new = tag_of(name), ImageID(self.images.id_of(name))
                former = (*(image_id for used, image_id in running if used == tag), tagged_id(tag, self._views.images))
                if old := next((image_id for image_id in former if image_id != new), None):
                    moves[tag] = TagMove(tag=tag, old=old, new=new, is_pulled=name in self.images.pins(service))
        return tuple(moves.values())

    def to_pull(self, name: str) -> list[str]:
        """Return the images to pull for a service, as `name@digest`. A changed one may want another platform."""
        pins = () if name in self.left_out else self.images.pins(name).values()
        return [image for image in pins if name in self._own_changes or not self._views.images.lookup(image)]

    def restarted(self) -> list[ContainerState]:
        """Return the running containers outside `services` that are stopped for the snapshot, and started after it.

        A rollback restores all data, so a writer that was only paused would lose what it has in memory, as Redis does.
        """
        if self._request.online:
            return []
        running = [state for state in self.containers if not is_stopped(state) and state not in self.orphans]
        writers = {s.service for s in running if any(writes_to(s, data, self._views) for data in self._covered)}
        names = writers.union(*(part for part in self._parts if not writers.isdisjoint(part))) - self.services
        return [state for state in running if state.service in names]

    def replicas(self) -> dict[str, int]:
        """Return the services that are checked, each with the number of containers that it is to have."""
        present = {name: len(self._deployed.get(name, ())) for name in self._wanted}
        counts = present | {name: self._wanted[name].replicas for name in self.services}
        return {name: count for name, count in counts.items() if count}

    def new_digests(self) -> set[str]:
        """Return the image digests that registries offer for the selected services, except those already deployed."""
        answers = ((name, *pair) for name in self.selected for pair in self.images.answers(name))
        return {answer.digest for name, image, answer in answers if answer.digest and not self.images.runs(name, image)}

    def pulled_or_replaced(self) -> set[str]:
        """Return the ids of the images that this upgrade has pulled or would replace.

        A later `docker upgrade` may remove them when they are no longer needed.
        """
        replaced = (self.images.deployed.get(name, set()) for name in self.changes)
        return set[str]().union(*map(self.images.pulled, self.selected), *replaced)

    # -- what is left out ----------------------------------------------------------------------------------------------

    def _about_stopped(self, stopped: Collection[str], needs: Mapping[str, Collection[str]]) -> Iterator[Omission]:
        for name in sorted(stopped):
            if outdated := with_dependents([name], needs) & self.selected & self._own_changes.keys():
                text = f"Not updated: {listed(outdated)}, because {name} is stopped"
                advice = shell.message(t"Start it with `docker compose start {name:operand}` if you want the update.")
                if any(switch.new for switch in self._switches(name)):  # A start would write to the former source.
                    advice = shell.message(
                        t"The mounts of {name} have changed in the Compose file. "
                        t"If its data is already in the new location, run `docker compose up -d {name:operand}`."
                    )
                yield self._by_choice(f"{STOPPED}{name}", text, advice)

    def _about_replaced(self) -> Iterator[Omission]:
        """Yield each file or folder of the release that a container does not get, because it keeps running."""
        for service, path in sorted(self._facts.outdated_files.items()):
            if service in self.selected and service not in self.changes:
                text = f"Not updated: {service}, because Compose does not notice the new content of {path}"
                advice = shell.message(t"Run `{self.command} --force-recreate {service:operand}`.")
                yield refusal(f"outdated {service}", text, advice)
        for source, service, container in self._facts.replaced:
            if service in self.selected and service not in self.changes:
                text = (
                    f"Not updated: {service}, because {source} was replaced on the host, "
                    f"and {container} still has the old one mounted"
                )
                advice = shell.message(
                    t"Check the new content, and then run `docker restart {container}`. "
                    t"A rollback cannot undo that restart."
                )
                yield refusal(f"replaced {container} {source}", text, advice)

    def _about_outdated_networks(self) -> Iterator[Omission]:
        """Yield each network that differs from the file, and that Compose keeps because it has no hash to compare.

        Compose 2.26 creates such networks, and later versions leave them as they are.
        """
        outdated: dict[str, list[str]] = {}
        for service in self.selected:
            for network in (found for state in self._deployed.get(service, ()) for found in self._own_networks(state)):
                wanted = self._request.network_settings.get(network.labels.get(NETWORK_LABEL, ""))
                if wanted is None or CONFIG_HASH_LABEL in network.labels:
                    continue
                moves_to_new_network = wanted.name != network.name and service in self.changes
                if (differences := wanted.differences(network)) and not moves_to_new_network:
                    outdated[network.name] = differences
        for name, differences in sorted(outdated.items()):
            keys = listed([f"`{key}`" for key in differences])
            text = f"Not updated: the network {name}, because Compose does not notice the change of its {keys}"
            commands = shell.message(
                t"`docker compose stop`, `docker network rm {name}` and `docker compose up -d --force-recreate`"
            )
            advice = (
                f"Run {commands}, with the Compose options that you normally use for this project. "
                "A rollback cannot undo those commands."
            )
            yield refusal(f"outdated network {name}", text, advice)

    def _by_choice(self, key: str, text: str, advice: str) -> Omission:
        """Return an omission that follows from a stop or a rollback. It is no failure of `docker upgrade --all`."""
        omission = refusal(key, text, advice)
        return replace(omission, exit_code=ExitCode.SUCCESS) if self._request.is_repeated else omission

    def _omissions_of(self, part: Sequence[str]) -> Iterator[Omission]:
        """Yield each reason for which a part cannot be updated."""
        subject = f"Not updated: {listed(self._own_changes.keys() & set(part) or part)}, because"
        for name in part:
            yield from self._about_images(name, subject)
        if self._own_changes.keys().isdisjoint(part):
            return
        for name in filter(self._own_changes.__contains__, part):
            yield from self._about_switches(name, subject)
            yield from self._about_shared_network(name, subject)
        if self._request.retry:
            return
        yield from self._about_network_guests(part, subject)
        if held := self._held(part):
            containers = ((name, container) for name in part for container in self._deployed.get(name, ()))
            broken = listed(
                name for name, deployed in containers if self._baseline(deployed) in (*_UNWELL, Baseline.FAILED)
            )
            advice = (
                shell.message(t"{broken} does not work. Repair it, or run `{self.command} --retry`.") if broken else ""
            )
            if self._request.online and not advice:  # A job of CI has failed, and somebody waits for its release.
                advice = "Deploy another version, or repeat the command with `--retry`."
            elif not (advice or self._request.is_from_recipes) and any(map(self._is_edited_since_rollback, held)):
                advice = (
                    "To deploy your changed settings with the images that are running now, "
                    "repeat the command with `--pull missing`. "
                    "If those settings fix the new version, use `--retry` instead."
                )
            text = f"{subject} the new version of {listed(held)} was rolled back before"
            yield self._by_choice(HELD, text, advice)
            if waiting := {name: self._own_changes[name] for name in part if name in self._own_changes.keys() - held}:
                text = (
                    f"The update of {described(waiting)} is blocked, "
                    f"because it can only be deployed together with {listed(held)}"
                )
                yield self._by_choice(
                    WAITING, text, f"To unblock it, pin {listed(held)} to the image version that is running now."
                )
            if self._state.is_of_compose and (exposed := list(filter(self._is_exposed, held))):
                yield about_exposed(exposed)
        else:
            yield from self._about_set_aside(part, subject)
        for name in part:
            for other, condition in self._wanted[name].depends_on.items():
                is_awaited = condition == "service_healthy" and other not in self._own_changes
                if is_awaited and any(
                    self._baseline(deployed) in _UNWELL for deployed in self._deployed.get(other, ())
                ):
                    text = f"{subject} {name} depends on {other}, which is unhealthy and has no new version"
                    yield refusal(f"unhealthy {other}", text, f"Repair {other}. `docker why` shows what is wrong.")

    def _is_exposed(self, name: str) -> bool:
        """Return whether a plain `compose up` would give a service the images or the settings of its new version."""
        hashes = {(container.config.labels or {}).get(CONFIG_HASH_LABEL) for container in self._deployed.get(name, ())}
        has_new_settings = bool(self._wanted[name].hash) and bool(hashes - {self._wanted[name].hash})
        has_held_settings = has_new_settings and not self._is_edited_since_rollback(name)
        return has_held_settings or has_its_tags(self._version_of(name), self._views.images)

    def _is_edited_since_rollback(self, name: str) -> bool:
        """Return whether a service is to get new settings, and only its new image is held back."""
        is_image_alone = not any(version.settings for version in self._held_versions_of(name))
        return is_image_alone and name in self._deployed and bool(self._change_of_settings(name))

    def _about_set_aside(self, part: Sequence[str], subject: str) -> Iterator[Omission]:
        """Yield each image that has lost its tag in an earlier run. The user may no longer want it."""
        images = {image for name in part if name in self._own_changes for image in self._wanted[name].images}
        for image in sorted(filter(self.images.set_aside, images)):
            image_id = short(self.images.set_aside(image).removeprefix("sha256:"))
            text = (
                f"{subject} an earlier `docker upgrade` has left a new image for {image} on this host, "
                "untagged and not deployed"
            )
            advice = shell.message(
                t"Deploy that image with `{self.command} --retry`, or remove it with `docker rmi {image_id}`."
            )
            yield refusal(f"aside {image}", text, advice)

    def _about_switches(self, name: str, subject: str) -> Iterator[Omission]:
        """Yield each path that would lose its files, unless `--retry` names the service."""
        request = self._request
        if (request.retry and name in (*request.only, request.named_service)) or not self._wanted[name].replicas:
            return
        check = "Check the mounts in the Compose file, and the variables in their paths, such as HOME."
        retry = t"{self.command} --retry {name:operand}"
        if request.is_from_recipes:
            check = "Read the release notes of the new image."
            retry = t"docker upgrade --container {self._deployed[name][0].name} --retry"
        for entry in self._facts.inventory:
            is_mounted = any(mount.service == name and mount.is_writable for mount in entry.mounts)
            if entry.category is Category.PARTIAL_FILE and entry.obstacle is not None and is_mounted:
                text = f"{subject} a part of the data in {entry.name} would be lost when the container is recreated"
                advice = shell.message(
                    t"{entry.obstacle.problem}. To upgrade anyway and lose that part, run `{retry}`."
                )
                yield refusal(f"partial {entry.source}", text, advice)
        for switch in self._switches(name):
            if danger := danger_of(switch, self._facts.empty):
                advice = shell.message(t"{check} To start {name} without those files, run `{retry}`.")
                yield refusal(f"switch {name} {switch.path}", f"{subject} {danger}", advice)

    def _about_shared_network(self, name: str, subject: str) -> Iterator[Omission]:
        """Yield each service that would lose its network, because it is stopped or its profile is not active."""
        owner_ids = {container.container_id for container in self._deployed.get(name, ())}
        for other in sorted(self._stopped):
            if name in self._wanted[other].shares_with:
                text = (
                    f"{subject} {other} is stopped, "
                    f"and could not be started again once the container of {name} is replaced"
                )
                advice = shell.message(t"Start it with `docker start {self._deployed[other][0].name}`, or remove it.")
                yield self._by_choice(f"{STOPPED}{other}", text, advice)
        for other in self._request.inactive:
            running = (container for container in self._deployed.get(other, ()) if container.alive)
            if not owner_ids.isdisjoint(map(self._views.containers.network_owner, running)):
                text = f"{subject} {other} uses the network of {name}, and its profile is not active"
                advice = f"Add the profile of {other} to `COMPOSE_PROFILES` in the project's `.env`."
                yield refusal(f"profile {other}", text, advice)

    def _about_network_guests(self, part: Sequence[str], subject: str) -> Iterator[Omission]:
        """Yield each container outside the project that would lose its network, as one behind a VPN container does."""
        stopped = self._own_changes.keys() & set(part) if self._request.online else part
        owners = {container.container_id: name for name in stopped for container in self._deployed.get(name, ())}
        for guest in self._views.containers:
            used = (self._views.containers.network_owner(guest), *(link.container_id for link in guest.links))
            name = next(filter(None, map(owners.get, used)), "")
            project = owning_project(guest.config.labels)
            # A stopped service could never start again, because it names its owner by id.
            if name and (guest.alive or project) and guest.project != self._state.project:
                use = "uses the network of" if used[0] in owners else "has a link to"
                text = f"{subject} {guest.name} {use} {name}, and is not in this project"
                again = "with `docker compose up -d --force-recreate` in its project" if project else "by hand"
                advice = shell.message(t"Run `{self.command} --retry`, and then recreate {guest.name} {again}.")
                yield refusal(f"network guest {guest.name}", text, advice)

    def _pull_error(self, name: str) -> str:
        """Return why a service's images cannot be had from their registries; "" if they can."""
        for image, answer in self.images.answers(name):
            if answer.problem and name not in self._request.failed_pulls:
                problem = "is not in its registry" if answer.problem is NoDigest.MISSING else "cannot be looked up"
                return f"the image {image} {problem}"
        return self._request.failed_pulls.get(name, "")

    def _about_images(self, name: str, subject: str) -> Iterator[Omission]:
        request = self._request
        if name in request.failed_builds:
            advice = "See the output of `docker upgrade`."
            yield refusal(f"image {name}", f"{subject} an image of {name} cannot be built", advice)
            return
        for image, answer in self.images.answers(name):
            is_young = request.min_age > 0 and answer.at < answer.since + request.min_age
            if is_young and not (parse(image).digest or self.images.runs(name, image)):
                sighting = self._state.noted.tags.get(image)
                text = (
                    f"{subject} the image {image} will not be old enough for `--min-age` until "
                    f"{utc_minute(answer.since + request.min_age)}"
                )
                if sighting and answer.at >= sighting.waiting_since + OVERDUE_AGES * request.min_age:
                    advice = (
                        "That tag gets new images so often that none of them becomes old enough. "
                        "Choose another tag or a lower `--min-age`."
                    )
                    yield Omission(key=f"overdue {image}", text=text, advice=advice)
                else:
                    yield Omission(key=f"young {image}", text=text, is_warning=False)

    def missing_images(self, name: str) -> list[str]:
        """Return the names of a service's images that are not on this host."""
        images = self._wanted[name].images
        return sorted(image for image in images if not self._views.images.get(self.images.id_of(image)))

    def _held(self, part: Collection[str]) -> set[str]:
        """Return the services of a part that would get a version which is held back, or an image of the same release.

        A worker often has the image of its server, and runs the same migration on a database that it reaches by name.
        """

        def is_held(name: str) -> bool:
            # A version without settings is an image alone, which the service may have got since.
            return any(version.settings or self._new_release(name) for version in self._held_versions_of(name))

        held = set(filter(is_held, self._own_changes))
        releases = set(map(self._new_release, held)) - {""}
        return {name for name in part if name in held or self._new_release(name) in releases}

    def _held_versions_of(self, name: str) -> list[Version]:
        return list(filter(self._version_of(name).is_same, self._state.held_versions))

    def _new_release(self, name: str) -> str:
        """Return the source and version of a service's new image, or else its id; "" if it gets no new image."""
        image_name = self._wanted[name].image
        if name not in self._own_changes or self.images.runs(name, image_name):
            return ""
        image_id = self.images.id_of(image_name)
        labels = image.labels if (image := self._views.images.get(image_id)) else {}
        source, version = labels.get(SOURCE_LABEL), labels.get(VERSION_LABEL)
        return f"{source} {version}" if source and version else image_id

    def _baseline(self, container: ContainerState) -> Baseline:
        return baseline_of(container, self._facts.steady_since_ns)

    # -- what refuses the run ------------------------------------------------------------------------------------------

    def refusals(self) -> Iterator[Omission]:
        """Yield problems that prevent the whole upgrade, such as a missing image or a paused container.

        Whether the snapshot can be taken, and whether a rollback would succeed, is checked elsewhere.
        """
        for name, service in self._wanted.items():
            # Its owner has said that the data must not go back, so a warning about an unknown label is not enough.
            if (value := service.labels.get("ishmael.on-failed-update")) in ("rollback", "none"):
                text = (
                    f"{name} has the label `ishmael.on-failed-update: {value}`, which has no effect any more: "
                    "if an upgrade fails, the data is rolled back too"
                )
                advice = (
                    "Remove that label. If the data must never be rolled back, also use `docker upgrade --no-rollback`."
                )
                yield refusal(f"label {name}", text, advice)
            if name in self.services and not self._request.dry_run and (missing := self.missing_images(name)):
                text = f"{name} needs the image {missing[0]}, which is not on this host and was not pulled"
                yield refusal(f"image {name}", text, "Pull or build that image.")
        paused_by_snapshots = {container_id for snapshot in self._views.snapshots for container_id in snapshot.paused}
        restarted = self.restarted()
        for container in self.containers:
            name = container.service
            is_paused = container.status is Status.PAUSED and container.container_id not in paused_by_snapshots
            if is_paused and (name in self.services or container in restarted):
                yield refusal(
                    f"paused {name}",
                    f"{container.name} is paused",
                    shell.message(t"Run `docker unpause {container.name}`."),
                )
            is_staying = name not in self.services and container not in self.orphans
            if self.recreates_all and is_staying and (network := self._changed_network(container)):
                text = f"the network {network} would have to be recreated, but {name} uses it and is not updated"
                yield refusal(
                    f"network {network}",
                    text,
                    "Undo the change to that network in the Compose file, "
                    "until all services that use it can be updated.",
                )
        yield from self._about_other_writers()

    def _about_other_writers(self) -> Iterator[Omission]:
        of_new = self._mounted_by([name for name, change in self.changes.items() if change == "new"])
        shared = [data for data in self._covered if any(is_within(other, data) for other in of_new)]
        for name in (name for name in self._orphaned if name not in self.changes):
            written = self._mounted_by([name], writable=True)
            if data := next((data for data in written if any(overlap(data, other) for other in shared)), None):
                text = (
                    f"{name} is no longer in the Compose file, but its container can write to {data.name}, "
                    "which a new service would use too"
                )
                yield refusal(
                    f"orphan {name}", text, shell.message(t"Remove {name} with `{self.command} --remove-orphans`.")
                )
        for container in self._views.containers:
            labels = container.config.labels
            is_running = (
                is_one_off(labels) and owning_project(labels) == self._state.project and not is_stopped(container)
            )
            if is_running and any(writes_to(container, data, self._views) for data in self._covered):
                text = f"the one-off container {container.name} is still running, and can write to the project's data"
                yield refusal("one-off", text, "Wait until that container has exited, and try again.")

    def notes(self) -> Iterator[str]:
        """Yield remarks about what the upgrade ignores, such as services that are not in the Compose file."""
        yield from unmatched_labels(self._facts.inventory, self._wanted)
        if self._request.is_from_recipes:
            return
        if unknown := [name for name in self.selected if self._wanted[name].replicas and not self._wanted[name].hash]:
            yield (
                f"Only the images of {listed(unknown)} were compared, and not the settings, "
                "because Compose works those out only during `docker compose up`."
            )
        if others := self._deployed.keys() - self._wanted.keys() - self.changes.keys():
            yield (
                "These services are left unchanged, "
                f"because they are not in the Compose file or its active profiles: {listed(others)}."
            )


def _from_to(old: str, new: str) -> str:
    return f"{old} to {new}" if old and new and old != new else ""


def _about_pulls(left_out: Collection[str], errors: Mapping[str, str]) -> Omission:
    """Return one reason for all failed pulls, because a registry that is away fails those of many services."""
    first = min(errors)
    more = f" and of {len(errors) - 1} more" if len(errors) > 1 else ""
    text = f"Not updated: {listed(left_out)}, because the pull of {first}{more} has failed: {errors[first].rstrip('.')}"
    advice = "If this happens again, check the registry, your login and the names of the images."
    return refusal(f"pull {first} {len(errors)}", text, advice)
