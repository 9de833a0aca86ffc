"""Plans a run of `docker upgrade`: collects the facts for planning/upgrade/plan.py, and makes all checks."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import Upgrade, UpgradeState, check_unlocked
from engine.aggregates.values.container.compose import service_name
from engine.aggregates.values.upgrade import ExitCode, Member, Omission
from engine.aggregates.values.volume.folders import Data
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.operations.upgrade.observer import ProjectObserver
from engine.operations.upgrade.rehearsal import RollbackRehearsal
from engine.operations.upgrade.sessions import Assignment
from engine.operations.upgrade.survey import Coverage, DataSurvey
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.snapshot import data_in, writes_to
from engine.planning.upgrade.check import EXTENSION_S_MAX
from engine.planning.upgrade.data import ProjectMounts
from engine.planning.upgrade.plan import Facts, UpgradePlan
from engine.planning.upgrade.wanted import UpgradeRequest, WantedImages
from engine.reactors.container.start_stop import stop_timeout_s
from engine.reactors.image.image_configs import ImageConfigs
from engine.reactors.settings import LiveSettings


class Run(NamedTuple):
    """One invocation of `docker upgrade`: the client's request, with the facts and the plan for it.

    Attributes:
        non_data: The writable binds that are system paths, sockets or single files.
    """

    state: UpgradeState
    request: UpgradeRequest
    facts: Facts
    plan: UpgradePlan
    non_data: Collection[Data]

    def about_data(self, coverage: Coverage) -> Iterator[str]:
        """Yield sentences that list the volumes and folders in the upgrade's snapshot, and those left out."""
        describe = self.facts.mounts.describe
        saved = [describe(data) for data in (*map(data_in, coverage.sources), *coverage.absent)]
        yield f"The snapshot covers: {', '.join(sorted(saved))}." if saved else "There is no data for a snapshot."
        unsaved = [f"{describe(data)} ({reason})" for data, reason in coverage.unsaved.items()]
        unsaved += (f"{data.name} (a system path or a single file)" for data in self.non_data)
        if unsaved:
            yield f"It leaves out: {', '.join(sorted(unsaved))}."


class UpgradePlanner:
    """Plans upgrades, and changes nothing itself. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        observer: ProjectObserver,
        survey: DataSurvey,
        rehearsal: RollbackRehearsal,
        snapshots: SnapshotOperations,
        configs: ImageConfigs,
    ) -> None:
        self._store = store
        self._settings = settings
        self._observer = observer
        self._survey = survey
        self._rehearsal = rehearsal
        self._snapshots = snapshots
        self._configs = configs

    async def plan(self, project: str, request: UpgradeRequest) -> Run:
        views = self._store.views
        state = self._store.log.state(UPGRADE, project)
        check_unlocked(state)
        mounts = ProjectMounts(self._observer.containers(project), request.services, views)
        non_data = await self._survey.non_data(mounts)
        images = WantedImages(state, request, views)
        image_volumes = {
            name: list((await self._configs.read(image)).config.volumes or ())
            for name, service in request.services.items()
            if (image := views.images.get(images.id_of(service.image)))
        }
        facts = Facts(mounts, mounts.covered(non_data), image_volumes, self._observer.steady_since_ns())
        return Run(state, request, facts, UpgradePlan(state, request, facts, views), non_data)

    async def check(self, run: Run, cause: Cause) -> Coverage:
        """Check before an upgrade that its snapshot could be taken, and that a rollback would succeed.

        Return what the snapshot would include. The result's `refusals` lists the reasons not to begin the upgrade.
        With `--no-rollback`, the rollback is not checked.
        """
        plan = run.plan
        coverage = await self._survey.coverage(run.facts.mounts, run.facts.covered, plan.containers, run.request.files)
        coverage.refusals[:0] = plan.refusals()
        try:
            if not run.request.no_rollback:
                await self._rehearsal.check_return(plan.containers, self._replaced(run), cause)
        except Rejected as error:
            text = f"a failed upgrade could not be rolled back: {error.message}"
            advice = "Change that, or use `docker upgrade --no-rollback`."
            coverage.refusals.append(Omission(key="rollback", text=text, advice=advice, exit_code=ExitCode.INCOMPLETE))
        return coverage

    def _replaced(self, run: Run) -> list[ContainerState]:
        """Return the containers that the upgrade stops, and may replace or remove."""
        of_services = (state for state in run.plan.containers if service_name(state.config.labels) in run.plan.services)
        return [*of_services, *run.plan.orphans]

    def assignment(self, run: Run, coverage: Coverage) -> Assignment:
        config = self._settings.config
        stopped = self._replaced(run)
        if not config.can_pause:
            saved = list(map(data_in, coverage.sources))
            stopped += (state for state in run.plan.containers if self._writes(state, saved))
        grace_s = (stop_timeout_s(state, config.default_stop_timeout_s) for state in stopped)
        limits = self._observer.limits(run.request.timeout)
        return Assignment(
            sources=coverage.sources,
            left_out={source.name: run.facts.mounts.left_out_of(source.name) for source in coverage.sources},
            stopped_ids={state.container_id for state in stopped},
            orphan_ids=[state.container_id for state in run.plan.orphans],
            stop_timeout_s=limits.timeout_s + sum(EXTENSION_S_MAX if seconds < 0 else seconds for seconds in grace_s),
            timeout_ns=run.request.timeout,
        )

    def upgrade(self, run: Run, coverage: Coverage, members: tuple[Member, ...], cause: Cause) -> Upgrade:
        """Return the `Upgrade` record that is written to the event log when the upgrade begins."""
        state, request, facts, plan, _ = run
        saved_data = list(map(data_in, coverage.sources))
        saved_names = tuple(source.name for source in coverage.sources)
        absent_names = tuple(data.name for data in coverage.absent)
        writers = (state for state in plan.containers if state.alive and self._writes(state, saved_data))
        return Upgrade(
            number=state.count + 1,
            began_at=self._store.clock.now_ns(),
            by=Cause(actor=cause.actor, correlation=cause.correlation),
            members=members,
            services=tuple(sorted(plan.services)),
            replicas=plan.replicas(),
            changes=plan.changes,
            versions=plan.versions(),
            omissions=tuple(plan.omissions),
            has_hooks=any(request.services[name].hook_images for name in plan.services),
            may_roll_back=not request.no_rollback,
            follows_other_changes=not set(state.container_ids).issuperset(member.container_id for member in members),
            snapshot_name=self._snapshots.new_name("upgrade-", (*saved_names, *absent_names)),
            saved_data=saved_names,
            absent_data=absent_names,
            unsaved_data=tuple(sorted(map(facts.mounts.describe, coverage.unsaved))),
            paused_services=tuple(sorted({service_name(writer.config.labels) for writer in writers} - plan.services)),
        )

    def _writes(self, state: ContainerState, sources: Collection[Data]) -> bool:
        return any(writes_to(state, data, self._store.views) for data in sources)
