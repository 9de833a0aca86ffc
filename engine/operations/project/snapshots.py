"""Takes the snapshot of a whole Compose project, for `docker backup` and `docker snapshot --project`."""

from collections.abc import Iterator

from engine.aggregates.decider import Cause
from engine.aggregates.snapshot import ProjectData
from engine.aggregates.values.container.compose import service_name
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.formats.project.inventory import Method, Purpose
from engine.formats.project.listing import with_reason
from engine.lib.errors import Reason, Rejected
from engine.operations.project.survey import ProjectSurveyor, Survey, SurveyRequest
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms


class ProjectSnapshots:
    """Takes snapshots of Compose projects. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, surveyor: ProjectSurveyor, snapshots: SnapshotOperations) -> None:
        self._store = store
        self.surveyor = surveyor
        self._snapshots = snapshots

    async def survey(self, request: SurveyRequest) -> Survey:
        """Return the checked survey of a project. Raises Rejected if it has no containers, or has refusals."""
        scope = self.surveyor.scope_of(request)
        if not (scope.containers or (scope.volumes and request.purpose is Purpose.BACKUP)):
            remedy = "after `docker compose down`, run `docker compose create` first"
            raise Rejected(Reason.NOT_FOUND, f"no container belongs to the project {request.project}; {remedy}")
        survey = await self.surveyor.check(await self.surveyor.survey(request))
        if survey.refusals:
            problems = (f"{refusal.text}. {refusal.advice}".rstrip() for refusal in survey.refusals)
            raise Rejected(Reason.CONFLICT, " Also, ".join(problems))
        return survey

    async def take(
        self, survey: Survey, name: str, terms: SnapshotTerms, progress: Progress, cause: Cause
    ) -> list[str]:
        """Snapshot `survey.snapshot_trees`, all at the same moment.

        Return the reference of each snapshot, such as `shop_db@NAME`. Raises Rejected if there is nothing to save.
        """
        project = survey.request.project
        sources = self.surveyor.snapshot_sources(survey)
        if not sources:
            reasons = "".join(f"; {warning}" for warning in self.warnings(survey))
            raise Rejected(Reason.INVALID, f"the project {project} has no data for a snapshot{reasons}")
        images = {}
        for state in survey.containers:
            digests = self._store.views.images.names_of(state.image_id).digests
            images[service_name(state.config.labels) or state.name] = min(digests, default=state.image_id)
        terms = terms._replace(
            project=ProjectData(name=project, sources=tuple(source.name for source in sources), images=images),
            left_out=survey.left_out,
            has_any_size=True,
        )
        return await self._snapshots.create(sources, name, progress, cause, terms)

    def warnings(self, survey: Survey) -> Iterator[str]:
        """Yield warnings about what would be lost if the project were moved to another host with its snapshot.

        Read-only bind mounts are missing too, but get no warning.
        """
        for entry in survey.inventory.unsaved():
            yield f"not saved: {with_reason(entry)}"
        for entry in survey.inventory.trees(Method.SNAPSHOT):
            if (volume := self._store.views.volumes.get(entry.source)) and volume.anonymous:
                yield f"volume {entry.name} is anonymous: it is saved, but Compose will not find it after an import"
