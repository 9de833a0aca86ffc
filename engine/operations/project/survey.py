"""Gathers the facts about the sources of a Compose project, from which planning/project/inventory.py makes its entries.

This changes nothing. It has two steps, because `docker upgrade` needs the entries several times, and only once the
slow part: whether each can really be saved and restored.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import CONFIG_FILES_LABEL, PROJECT_LABEL, project_scope
from engine.aggregates.values.upgrade import Omission
from engine.aggregates.values.volume.folders import Data, Folder, SingleFile, Volume, is_within, overlap, parse_data
from engine.aggregates.values.volume.path_info import Zone
from engine.aggregates.values.volume.resolved_path import ResolvedPath
from engine.aggregates.volume import VolumeState
from engine.drivers.interfaces.snapshots import CopySize, SnapshotReader
from engine.drivers.interfaces.volume import HostPathReader
from engine.eventlog.store import StateStore
from engine.formats.project.inventory import (
    Category,
    Entry,
    Inventory,
    Kind,
    Label,
    Method,
    Mount,
    Obstacle,
    Purpose,
    folders_above,
)
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.gocompat.units import human_size
from engine.operations.project.mount_checks import MountChecks
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.container.status import is_stopped
from engine.planning.project.backup_scopes import Scope, backup_scopes
from engine.planning.project.inventory import ProjectFacts, SourceFacts, classify, data_of
from engine.planning.project.mounts import (
    ForeignPlace,
    ReplacedSource,
    mounts_of,
    places_of_other_projects,
    volume_named,
)
from engine.planning.project.redirects import doubt_about
from engine.planning.project.refusals import UNCOPYABLE, refusal, refusals_of
from engine.planning.project.services import WantedService
from engine.planning.snapshot import has_own_files, no_snapshots_of, normalized
from engine.projections.views import Views
from engine.reactors.settings import LiveSettings
from engine.reactors.volume.freezing import users_of


class SurveyRequest(NamedTuple):
    """Which project to survey. Paths are absolute, and may contain symbolic links.

    Attributes:
        services: The services of the Compose file; none if that is not known.
        files: The Compose files. A backup saves them, and also names env files here.
        folder: The project's folder, if it is to be saved.
        excluded: The values of `--exclude`: sources, paths of containers that a label leaves out, or paths in a copy.
        is_for_all: `excluded` has only volumes and real paths, some of which may be about other projects.
    """

    project: str
    purpose: Purpose
    services: Mapping[str, WantedService] = {}
    files: Sequence[str] = ()
    folder: str = ""
    excluded: Sequence[str] = ()
    is_for_all: bool = False


class Survey(NamedTuple):
    """The inventory of a project, with what it was made from.

    Attributes:
        refusals: Why the command must not go on. Only `ProjectSurveyor.check` looks for them.
        sizes: The size of each tree that `check` has measured, by its source.
    """

    request: SurveyRequest
    containers: Sequence[ContainerState]
    facts: ProjectFacts
    inventory: Inventory
    refusals: Sequence[Omission] = ()
    sizes: Mapping[str, CopySize] = {}

    @property
    def snapshot_trees(self) -> list[Entry]:
        """The entries that get a snapshot of their own now."""
        return [entry for entry in self.inventory.trees(Method.SNAPSHOT) if entry.exists]

    @property
    def left_out(self) -> dict[str, tuple[str, ...]]:
        """The paths in each of `snapshot_trees` that its snapshot lacks, as `SnapshotTerms` takes them."""
        return {entry.source: self.inventory.relative_holes(entry) for entry in self.snapshot_trees}


class ProjectSurveyor:
    """Surveys projects. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        snapshots: SnapshotOperations,
        files: SnapshotReader,
        paths: HostPathReader,
        mount_checks: MountChecks,
    ) -> None:
        self._store = store
        self._settings = settings
        self._snapshots = snapshots
        self._files = files
        self._paths = paths
        self._mount_checks = mount_checks

    def scope_of(self, request: SurveyRequest) -> Scope:
        """Return the containers of a project, and the volumes that count although none of those may mount them."""
        views = self._store.views
        if request.purpose is Purpose.BACKUP:
            return backup_scopes(views, self._store.clock.now_ns()).get(request.project, Scope([], []))
        scope = Scope(views.containers.of_scope(project_scope(request.project)), [])
        if request.purpose is Purpose.EXPORT:
            scope.volumes.extend(v.name for v in views.volumes if v.labels.get(PROJECT_LABEL) == request.project)
        return scope

    async def survey(self, request: SurveyRequest) -> Survey:
        """Find what each source of a project is. A source that cannot be examined gets that error as its obstacle."""
        views = self._store.views
        containers, own_volumes = self.scope_of(request)
        finder = _SourceFinder(self._files, self._paths)
        mounts = mounts_of(containers, request.services, views)
        if request.purpose is Purpose.BACKUP:  # The containers say what the data is. The file only adds to it.
            deployed = {(mount.service, mount.path) for mount in mounts if mount.container_id}
            added = (mount for mount in mounts if (mount.service, mount.path) not in deployed)
            mounts = [*(m for m in mounts if m.container_id), *(m for m in added if m.source in own_volumes)]
        for mount in mounts:
            if isinstance(parse_data(mount.source), Folder):
                await finder.add_path(mount.source, mount)
            else:
                finder.add_volume(mount.source, volume_named(mount.source, request.services, views), mount)
        for source, found in finder.sources.items():
            if found.kind is Kind.VOLUME:
                finder.sources[source] = found._replace(exists=views.volumes.get(source) is not None)
            elif found.kind is Kind.FILE and found.zone is not Zone.NO_DATA and _is_written(found.mounts):
                companion = await self._snapshots.find_companion(SingleFile(source))
                companion = companion or await self._mount_checks.find_journal(found.mounts)
                finder.sources[source] = found._replace(companion=companion)
        facts = ProjectFacts(request.project, request.purpose, tuple(request.services), finder.sources)
        mounted = {point.name for state in containers for point in state.mounts}  # Some stand for folders.
        for volume in filter(None, map(views.volumes.get, set(own_volumes) - mounted)):
            finder.sources.setdefault(volume.name, SourceFacts(Kind.VOLUME, has_files=has_own_files(volume)))
        required, optional = ((), request.excluded) if request.is_for_all else (request.excluded, ())
        if request.purpose is Purpose.BACKUP:
            places = places_of_other_projects(request.project, views)
            facts = facts._replace(
                folder=await finder.add_path(normalized(request.folder)) if request.folder else "",
                files=[await finder.add_path(normalized(path)) for path in request.files],
                excluded=[source for value in required for source in await finder.add_excluded(value)],
                paths_without_data=await self._files.paths_without_data(),
                foreign=await finder.saved_by_others(places, optional),
            )
            finder.doubt_links(views)
        facts = facts._replace(obstacles=finder.errors)
        inventory = classify(facts)
        _check_exclusions(inventory)
        if present := [source for source in optional if _can_exclude(inventory, source)]:
            excluded = [source if source in finder.sources else await finder.add_path(source) for source in present]
            facts = facts._replace(excluded=[*facts.excluded, *excluded])
            inventory = classify(facts)
        return Survey(request, containers, facts, inventory)

    async def check(self, survey: Survey) -> Survey:
        """Find out whether each tree can be saved and restored, and return the survey with obstacles and refusals."""
        faults = await self._mount_checks.faults(survey.inventory)
        if faults and survey.inventory.purpose is not Purpose.BACKUP:
            return survey._replace(refusals=[refusal(f"source {s}", f.problem, f.remedy) for s, f in faults.items()])
        facts = survey.facts._replace(obstacles={**survey.facts.obstacles, **faults})
        inventory = classify(facts)
        sizes: dict[str, CopySize] = {}
        checked: set[str] = set()
        refusals = list(refusals_of(inventory))
        # What lies in a tree with an obstacle may be saved on its own, and is then checked in the next round.
        while pending := [tree for tree in _trees(inventory) if tree.source not in checked]:
            checked.update(tree.source for tree in pending)
            obstacles = await self._obstacles(survey._replace(inventory=inventory), pending, sizes)
            facts = facts._replace(obstacles={**facts.obstacles, **obstacles})
            inventory = classify(facts)
            if refusals := list(refusals_of(inventory)):
                break
        survey = survey._replace(facts=facts, inventory=inventory, sizes=sizes)
        return survey._replace(refusals=refusals or await self._lack_of_room(survey))

    async def _obstacles(
        self, survey: Survey, trees: Sequence[Entry], sizes: dict[str, CopySize]
    ) -> dict[str, Obstacle]:
        """Return the obstacles of these trees, and add the sizes of those that it measures to `sizes`."""
        obstacles = {}
        for tree in trees:
            try:
                obstacle = await self._obstacle(survey, tree)
            except (DriverError, Rejected) as error:
                is_fault = isinstance(error, DriverError) and error.kind is not ErrorKind.INVALID
                obstacle = Obstacle(error.message, is_fault=is_fault)
            if obstacle is not None:
                obstacles[tree.source] = obstacle
        limited = (Category.WRITABLE, Category.READ_ONLY)
        measured = [tree for tree in trees if tree.exists and tree.category in limited and tree.source not in obstacles]
        found = await self._files.copy_sizes(
            {data_of(tree): survey.inventory.relative_holes(tree) for tree in measured}
        )
        sizes |= {data.name: size for data, size in found.items()}
        limit = self._settings.config.folder_snapshot_bytes_max
        for tree in (tree for tree in measured if tree.source in sizes and not _is_included(tree, survey.inventory)):
            if (size := sizes[tree.source].file_bytes) > limit:
                amounts = f"{human_size(size)}, which is more than {human_size(limit)}"
                obstacles[tree.source] = Obstacle(f"the {tree.kind.value} {tree.name} has {amounts}", may_include=True)
        return obstacles

    async def _obstacle(self, survey: Survey, tree: Entry) -> Obstacle | None:
        data = data_of(tree)
        volume = volume_named(tree.source, survey.request.services, self._store.views)
        if tree.method is Method.COPY:
            return await self._obstacle_to_copy(tree, data, volume)
        if volume is not None and not has_own_files(volume):
            return Obstacle(no_snapshots_of(volume))
        if not tree.exists:
            return None
        # Only an upgrade restores in place, so only there must a label give way to a share or to other users.
        is_forced = survey.inventory.purpose is not Purpose.UPGRADE and _is_included(tree, survey.inventory)
        own_ids = {state.container_id for state in survey.containers}
        is_for_backup = survey.inventory.purpose is Purpose.BACKUP  # Its snapshot pauses all writers, and is only read.
        if isinstance(data, Volume):
            return await self._obstacle_of_volume(data, own_ids, may_have_other_users=is_forced or is_for_backup)
        folder = await self._files.find_folder(data.name)
        if not is_forced and (problems := await self._snapshots.shares_among([folder])):
            return Obstacle(problems[0])
        if is_for_backup:
            return None
        if not tree.has_label(Label.INCLUDE) and any(
            is_within(file, data) for file in await self._compose_files(survey)
        ):
            verb = "is" if tree.kind is Kind.FILE else "contains"
            problem = f"the {data.kind} {data.name} {verb} the Compose file, which a rollback would restore too"
            return Obstacle(problem, may_include=True)
        await self._snapshots.check_folders([folder], own_ids, may_pause=True)
        return None

    async def _obstacle_to_copy(self, tree: Entry, data: Data, volume: VolumeState | None) -> Obstacle | None:
        if volume is not None and not has_own_files(volume):
            return Obstacle("its files are not on this host")
        if tree.source in UNCOPYABLE:
            return Obstacle("it contains the host's operating system, which needs a backup of its own")
        is_unasked = tree.category is Category.READ_ONLY and not tree.has_label(Label.INCLUDE)
        if is_unasked and tree.exists and (remote_type := await self._files.remote_type(data)):
            return Obstacle(f"it is on {remote_type}", may_include=True)
        return None

    async def _obstacle_of_volume(
        self, data: Volume, own_ids: Collection[str], *, may_have_other_users: bool
    ) -> Obstacle | None:
        if not may_have_other_users:
            for _, user in users_of(self._store, [data]):
                if user.container_id not in own_ids and not is_stopped(user):
                    problem = f"{user.name} is not a service of the project, and uses the volume {data.name}"
                    return Obstacle(problem, remedy=f"stop {user.name} during the upgrade")
        if not await self._files.can_swap(data.name) and (problems := await self._snapshots.shares_among([data])):
            return Obstacle(problems[0])
        return None

    async def _compose_files(self, survey: Survey) -> list[Folder]:
        labelled = ((state.config.labels or {}).get(CONFIG_FILES_LABEL, "").split(",") for state in survey.containers)
        named = {path for paths in (survey.request.files, *labelled) for path in paths if path.startswith("/")}
        return [Folder(await self._files.real_path(normalized(path))) for path in named]

    async def _lack_of_room(self, survey: Survey) -> list[Omission]:
        """Refuse an upgrade if space is short for its snapshot and its rollback.

        A volume is copied again for its restore, but a folder is restored in place. Other commands restore nothing, and
        the snapshot itself checks that the files that have changed since the last one fit.
        """
        measured = (tree for tree in survey.snapshot_trees if tree.source in survey.sizes)
        needed = sum(survey.sizes[tree.source].copy_bytes * (2 if tree.kind is Kind.VOLUME else 1) for tree in measured)
        if survey.inventory.purpose is not Purpose.UPGRADE or needed <= (free := await self._files.free_bytes()):
            return []
        room = f"{human_size(free)} is free, not counting the space that the engine keeps in reserve"
        text = f"the snapshot and its restore need up to {human_size(needed)}, but only {room}"
        advice = "Free space in the data root, or leave out media and caches with the label `ishmael.snapshot: -PATH`."
        return [refusal("room", text, advice)]

    async def check_journals(self, survey: Survey) -> None:
        """Raise Rejected if a container that was stopped since the survey has left a journal beside a single file."""
        for tree in (tree for tree in survey.snapshot_trees if tree.kind is Kind.FILE):
            if problem := await self._mount_checks.find_journal(tree.mounts):
                raise Rejected(Reason.CONFLICT, problem)

    async def replaced_sources(self, survey: Survey) -> list[ReplacedSource]:
        """Return the files and folders of which a running container has a former one."""
        return await self._mount_checks.replaced_sources(survey.inventory)

    async def sizes(self, survey: Survey) -> dict[str, int]:
        """Return the size in bytes of each tree that is saved, by its source. One that cannot be read is omitted."""
        inventory = survey.inventory
        unknown = (tree for tree in _trees(inventory) if tree.exists and tree.source not in survey.sizes)
        found = await self._files.copy_sizes({data_of(tree): inventory.relative_holes(tree) for tree in unknown})
        sizes = {**survey.sizes, **{data.name: size for data, size in found.items()}}
        return {source: size.file_bytes for source, size in sizes.items()}

    async def empty_among(self, survey: Survey, sources: Collection[str]) -> set[str]:
        """Return those of the sources that are missing or have no files. If that is not known, a source has files."""
        empty = set()
        for entry in (survey.inventory.entries[source] for source in sources):
            volume = volume_named(entry.source, survey.request.services, self._store.views)
            if entry.obstacle is not None or (volume is not None and not has_own_files(volume)):
                continue
            if not entry.exists or await self._files.is_empty(data_of(entry)):
                empty.add(entry.source)
        return empty

    def snapshot_sources(self, survey: Survey) -> list[VolumeState | Folder]:
        """Return `snapshot_trees` as `SnapshotOperations.create` takes them."""
        found = map(data_of, survey.snapshot_trees)
        return [data if isinstance(data, Folder) else self._store.views.volumes.find(data.name) for data in found]


class _SourceFinder:
    """Collects the facts of sources by their real paths, and examines each path once.

    Attributes:
        errors: Why some sources could not be examined. They are listed by the paths that were given.
    """

    def __init__(self, files: SnapshotReader, paths: HostPathReader) -> None:
        self._files = files
        self._paths = paths
        self._real_paths: dict[str, str] = {}
        self.sources: dict[str, SourceFacts] = {}
        self.errors: dict[str, Obstacle] = {}

    def add_volume(self, name: str, volume: VolumeState | None, mount: Mount) -> None:
        is_in_memory = volume is not None and volume.local_options.get("type") == "tmpfs"
        found = self.sources.get(name, SourceFacts(Kind.VOLUME, Zone.NO_DATA if is_in_memory else Zone.ORDINARY))
        self.sources[name] = found._replace(mounts=(*found.mounts, mount))

    async def add_path(self, path: str, *mounts: Mount) -> str:
        """Add a normalized path, with the mounts that have it as their source, and return the real path."""
        if path not in self._real_paths:
            self._real_paths[path] = await self._examine(path)
        real_path = self._real_paths[path]
        found = self.sources[real_path]
        self.sources[real_path] = found._replace(mounts=(*found.mounts, *mounts))
        return real_path

    async def _examine(self, path: str) -> str:
        resolved = ResolvedPath(path)
        try:
            resolved = await self._paths.resolve(path)
            info = await self._files.examine(path, resolved.real_path)
        except DriverError as error:
            self.errors[resolved.real_path] = Obstacle(error.message, is_fault=True)
            self.sources.setdefault(resolved.real_path, SourceFacts(Kind.FOLDER))
            return resolved.real_path
        found = SourceFacts(Kind.FILE if info.is_file else Kind.FOLDER, info.zone, info.exists)
        earlier = self.sources.get(resolved.real_path, found)
        links = {**earlier.links, **{link.path: link.target for link in resolved.links}}
        # A path such as /var/lib/docker may be a link, and another mount may name its target.
        zone = info.zone if earlier.zone is Zone.ORDINARY else earlier.zone
        self.sources[resolved.real_path] = earlier._replace(links=links, zone=zone)
        return resolved.real_path

    def doubt_links(self, views: Views) -> None:
        """Mark the sources that no container has, and to which a container may have made a link.

        The start of a container records where its binds lead. Nothing does that for an env file, for example.
        """
        for source, found in self.sources.items():
            has_container = any(mount.container_id for mount in found.mounts)
            if not has_container and (doubt := doubt_about(found.links, views)):
                self.sources[source] = found._replace(doubtful_link=f"{doubt} that leads there")

    async def add_excluded(self, value: str) -> list[str]:
        """Return the sources that a value of `--exclude` names, and add it if it is none of them."""
        # A path in a label must not also stand for the host's folder of that name, such as /media.
        labelled = [
            source
            for source, found in self.sources.items()
            if any(mount.label is Label.LEAVE_OUT and mount.path == value for mount in found.mounts)
        ]
        if labelled or value in self.sources:
            return labelled or [value]
        if not value.startswith("/"):
            raise _nothing_to_exclude(value)
        return [await self.add_path(normalized(value))]

    async def saved_by_others(self, places: Mapping[str, ForeignPlace], excluded: Collection[str]) -> dict[str, str]:
        """Return the places that this project can leave to the backups of others, each with that other project.

        Only places that overlap this project's sources are examined, so that the others' disks may sleep or be away.
        """
        own = [Folder(source) for source in self.sources]
        found = {}
        for name, place in places.items():
            if name in excluded:
                continue
            with suppress(DriverError):
                is_near = any(overlap(Folder(name), source) for source in own)
                if not name.startswith("/") or (is_near and await self._is_saved(name, place)):
                    found[name] = place.project
        return found

    async def _is_saved(self, path: str, place: ForeignPlace) -> bool:
        if (await self._files.examine(path, path)).zone is not Zone.ORDINARY:
            return False
        if not place.compose_file:
            return True
        # A project's folder may be a home, which a restore keeps. So each project saves what it mounts from there.
        if any(path in folders_above(source) for source in self.sources):
            return False
        return (await self._files.examine(place.compose_file, place.compose_file)).exists


def _is_written(mounts: Sequence[Mount]) -> bool:
    return any(mount.is_writable and mount.container_id for mount in mounts)


def _trees(inventory: Inventory) -> list[Entry]:
    return [*inventory.trees(Method.SNAPSHOT), *inventory.trees(Method.COPY)]


def _is_included(entry: Entry, inventory: Inventory) -> bool:
    """Return whether the user has asked for an entry whatever its size. An export has all volumes."""
    return entry.has_label(Label.INCLUDE) or (inventory.purpose is Purpose.EXPORT and entry.kind is Kind.VOLUME)


def _can_exclude(inventory: Inventory, source: str) -> bool:
    parent = inventory.parent_of(source)
    return source in inventory.entries or (parent is not None and parent.method is Method.COPY)


def _check_exclusions(inventory: Inventory) -> None:
    """Raise Rejected if `--exclude` names a path that is neither a mount's source nor a part of a copy."""
    for entry in inventory:
        if entry.category is not Category.EXCLUDED or entry.mounts or entry.kind is Kind.VOLUME:
            continue
        parent = inventory.parent_of(entry.source)
        if parent is not None and parent.method is Method.SNAPSHOT:
            remedy = "mount it separately, or leave out all of that with the label `ishmael.snapshot: -PATH`"
            problem = f"--exclude cannot take {entry.source} out of the snapshot of {parent.source}"
            raise Rejected(Reason.INVALID, f"{problem}: {remedy}")
        if parent is None or not entry.exists:
            raise _nothing_to_exclude(entry.source)


def _nothing_to_exclude(value: str) -> Rejected:
    return Rejected(Reason.INVALID, f"--exclude {value} matches nothing that could be left out")
