"""Plans a run of `docker upgrade`: collects the facts for planning/upgrade/plan.py, and makes all checks."""

import hashlib
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import Upgrade, UpgradeState, check_unlocked
from engine.aggregates.values.upgrade import Member
from engine.aggregates.values.volume.folders import Data, parse_data
from engine.eventlog.store import StateStore
from engine.formats.project.inventory import Method, Purpose
from engine.lib.errors import Rejected
from engine.operations.container.recipes import copied_files
from engine.operations.project.survey import ProjectSurveyor, Survey, SurveyRequest
from engine.operations.upgrade.observer import ProjectObserver
from engine.operations.upgrade.rehearsal import RollbackRehearsal
from engine.operations.upgrade.sessions import Assignment, Deploy
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.project.inventory import data_of
from engine.planning.project.refusals import refusal
from engine.planning.snapshot import writes_to
from engine.planning.upgrade.check import EXTENSION_S_MAX
from engine.planning.upgrade.plan import Facts, UpgradePlan
from engine.planning.upgrade.switches import switched_sources
from engine.planning.upgrade.wanted import UpgradeRequest, WantedImages
from engine.reactors.container.start_stop import stop_timeout_s
from engine.reactors.image.image_configs import ImageConfigs
from engine.reactors.settings import LiveSettings


class Run(NamedTuple):
    """One invocation of `docker upgrade`: the client's request, with the project's data and the plan for it."""

    state: UpgradeState
    request: UpgradeRequest
    survey: Survey
    plan: UpgradePlan


class UpgradePlanner:
    """Plans upgrades, and changes nothing itself. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        observer: ProjectObserver,
        surveyor: ProjectSurveyor,
        rehearsal: RollbackRehearsal,
        snapshots: SnapshotOperations,
        configs: ImageConfigs,
    ) -> None:
        self._store = store
        self._settings = settings
        self._observer = observer
        self._surveyor = surveyor
        self._rehearsal = rehearsal
        self._snapshots = snapshots
        self._configs = configs

    async def plan(self, project: str, request: UpgradeRequest) -> Run:
        views = self._store.views
        state = self._store.log.state(UPGRADE, project)
        check_unlocked(state)
        survey = await self._surveyor.survey(SurveyRequest(project, Purpose.UPGRADE, request.services, request.files))
        empty = await self._surveyor.empty_among(survey, switched_sources(survey.inventory))
        images = WantedImages(state, request, views)
        image_volumes = {
            name: list((await self._configs.read(image)).config.volumes or ())
            for name, service in request.services.items()
            if (image := views.images.get(images.id_of(service.image)))
        }
        replaced = () if request.is_from_recipes else await self._surveyor.replaced_sources(survey)
        outdated = dict(self._outdated_files(survey.containers, request))
        facts = Facts(survey.inventory, empty, image_volumes, self._observer.steady_since_ns(), replaced, outdated)
        return Run(state, request, survey, UpgradePlan(state, request, facts, views))

    def _outdated_files(
        self, containers: Sequence[ContainerState], request: UpgradeRequest
    ) -> Iterator[tuple[str, str]]:
        """Yield each service with a path at which Compose has copied another content in than the file has now."""
        for state in containers:
            wanted = request.services[state.service].files if state.service in request.services else {}
            for file in copied_files(self._store, state.recipe) if wanted and state.recipe else ():
                if wanted.get(file.path) not in (None, hashlib.sha256(file.content).hexdigest()):
                    yield state.service, file.path

    async def check(self, run: Run, cause: Cause) -> Run:
        """Check before an upgrade that its snapshot could be taken, and that a rollback would succeed.

        The result's `survey.refusals` lists the reasons not to begin the upgrade. With `--no-rollback`, the rollback is
        not checked.
        """
        plan = run.plan
        survey = await self._surveyor.check(run.survey)
        refusals = [*plan.refusals(), *survey.refusals]
        try:
            if not run.request.no_rollback:
                await self._rehearsal.check_return(plan.containers, self._replaced(run), cause)
        except Rejected as error:
            text = f"if this upgrade failed, it could not be rolled back: {error.message}"
            refusals.append(
                refusal(
                    "rollback",
                    text,
                    "Fix that problem, or upgrade without a rollback by using `docker upgrade --no-rollback`.",
                )
            )
        return run._replace(survey=survey._replace(refusals=refusals))

    def _replaced(self, run: Run) -> list[ContainerState]:
        """Return the containers that the upgrade stops, and may replace or remove."""
        of_services = (state for state in run.plan.containers if state.service in run.plan.services)
        return [*of_services, *run.plan.orphans, *run.plan.restarted()]

    def _stopped_services(self, run: Run) -> set[str]:
        """Return the services that `compose stop` is run for.

        In an online upgrade, a changed service that writes no saved data runs on until `compose up` replaces it.
        """
        if not run.request.online:
            return run.plan.services
        saved = list(map(data_of, run.survey.snapshot_trees))
        writers = {state.service for state in run.plan.containers if self._writes(state, saved)}
        return writers & run.plan.services & run.plan.changes.keys()

    def assignment(self, run: Run, deploy: Deploy | None) -> Assignment:
        config = self._settings.config
        services = self._stopped_services(run)
        stopped = [state for state in run.plan.containers if state.service in services]
        stopped += (*run.plan.orphans, *run.plan.restarted())
        if not config.can_pause:
            saved = list(map(data_of, run.survey.snapshot_trees))
            stopped += (state for state in run.plan.containers if self._writes(state, saved))
        grace_s = (stop_timeout_s(state, config.default_stop_timeout_s) for state in stopped)
        limits = self._observer.limits(run.request.timeout)
        return Assignment(
            sources=self._surveyor.snapshot_sources(run.survey),
            left_out=run.survey.left_out,
            selected=run.plan.selected,
            stopped_services=sorted(services),
            stopped_ids={state.container_id for state in stopped},
            orphan_ids=[state.container_id for state in run.plan.orphans],
            tags=run.plan.images.tags_to_set(run.plan.services),
            stop_timeout_s=limits.timeout_s + sum(EXTENSION_S_MAX if seconds < 0 else seconds for seconds in grace_s),
            timeout_ns=run.request.timeout,
            check_stopped=partial(self._surveyor.check_journals, run.survey),
            writable=[
                parse_data(mount.source)
                for entry in run.survey.inventory
                for mount in entry.mounts
                if entry.is_writable
            ],
            compose_files=run.request.files,
            deploy=deploy,
        )

    def upgrade(self, run: Run, members: tuple[Member, ...], cause: Cause) -> Upgrade:
        """Return the `Upgrade` record that is written to the event log when the upgrade begins."""
        state, request, survey, plan = run
        saved_data = list(map(data_of, survey.snapshot_trees))
        saved_names = tuple(data.name for data in saved_data)
        absent_names = tuple(tree.source for tree in survey.inventory.trees(Method.SNAPSHOT) if not tree.exists)
        writers = (state for state in plan.containers if state.alive and self._writes(state, saved_data))
        paused = {writer.service for writer in writers} - self._stopped_services(run)
        return Upgrade(
            number=state.count + 1,
            began_at=self._store.clock.now_ns(),
            by=Cause(actor=cause.actor, correlation=cause.correlation),
            members=members,
            services=tuple(sorted(plan.services)),
            replicas=plan.replicas(),
            changes=plan.changes,
            versions=plan.versions(),
            tag_moves=plan.tag_moves(),
            omissions=tuple(plan.omissions),
            has_hooks=any(request.services[name].hook_images for name in plan.services),
            may_roll_back=not request.no_rollback,
            is_online=request.online,
            is_repeated=request.is_repeated,
            follows_other_changes=not set(state.container_ids).issuperset(member.container_id for member in members),
            snapshot_name=self._snapshots.new_name("upgrade-", (*saved_names, *absent_names)),
            saved_data=saved_names,
            absent_data=absent_names,
            unsaved_data=tuple(entry.name for entry in survey.inventory.unsaved() if entry.is_writable),
            paused_services=tuple(sorted(paused)),
        )

    def _writes(self, state: ContainerState, sources: Collection[Data]) -> bool:
        return any(writes_to(state, data, self._store.views) for data in sources)
