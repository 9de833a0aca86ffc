"""Updates the images of what runs, without Compose: `docker upgrade --all` and `docker upgrade --container`.

The services come from the containers and their recipes. The engine pulls, and then runs an ordinary upgrade in which
it replaces the containers itself.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.container.commands import AmendRecipe
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.timer import UpgradeRecord
from engine.aggregates.values.container.compose import LONE_PREFIX, is_one_off, project_scope
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.upgrade import Outcome
from engine.drivers.interfaces.registry import Credentials, credentials_for
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.container.recipes import requested_config
from engine.operations.upgrade.planner import Run, UpgradePlanner
from engine.operations.upgrade.runs import Send, UpgradeRuns
from engine.operations.upgrade.successors import ContainerTools, Succession
from engine.planning.container.status import is_stopped
from engine.planning.image.requests import PullRequest
from engine.planning.upgrade.coverage import Coverage, Uncovered, consent, coverage_of
from engine.planning.upgrade.wanted import UpgradeRequest
from engine.reactors.image.reactor import ImageReactor

PULLS_S_MAX = 2 * 3600
"""How long the pulls of one project may take. A registry that sends a byte now and then must not hold up the others."""
_OPTIONS = ("retry", "no_rollback", "dry_run", "timeout", "min_age", "is_repeated", "named_service")


class Candidate(NamedTuple):
    """A project that runs or has run. `registries` are those of its covered images, by the uid of their creator."""

    project: str
    uncovered: Sequence[Uncovered]
    registries: Mapping[int | None, Sequence[str]]


class Updates:
    """Updates projects from their containers' recipes. Methods raise Rejected and DriverError."""

    def __init__(
        self, store: StateStore, runs: UpgradeRuns, planner: UpgradePlanner, images: ImageReactor, tools: ContainerTools
    ) -> None:
        self._store = store
        self._runs = runs
        self._planner = planner
        self._images = images
        self._tools = tools

    def projects(self) -> list[str]:
        """Return the Compose projects that have containers, and the containers outside them that run."""
        states = (state for state in self._store.views.containers if not is_one_off(state.config.labels))
        return sorted({s.project for s in states if not (s.project.startswith(LONE_PREFIX) and is_stopped(s))})

    def find(self, container: str) -> ContainerState:
        return self._store.views.containers.find(container)

    def candidate(self, project: str, *, is_asked: bool = False) -> Candidate:
        """Say what an update of a project would cover. With `is_asked`, a person asks for it."""
        coverage = self._coverage(project, is_asked=is_asked)
        registries: dict[int | None, list[str]] = {}
        for state in self._store.views.containers.of_scope(project_scope(project)):
            if state.recipe and (service := coverage.services.get(state.service)):
                registries.setdefault(state.recipe.uid, []).extend(parse(name).domain for name in service.refreshed)
        return Candidate(project, coverage.uncovered, registries)

    def _coverage(self, project: str, *, is_asked: bool) -> Coverage:
        store = self._store
        states = list(map(store.unsealed_if_possible, store.views.containers.of_scope(project_scope(project))))
        # A recipe whose key is lost is as good as none.
        states = [s if s.recipe and store.vault.has_key(s.recipe.config) else replace(s, recipe=None) for s in states]
        volumes = {s.container_id: requested_config(store, s.recipe).volumes or () for s in states if s.recipe}
        record = self._runs.records.get(project)
        has_consent = record is not None
        if project.startswith(LONE_PREFIX):  # Another container may have had this name.
            has_consent = all(state.recipe and state.recipe.has_consent for state in states)
        record = record or UpgradeRecord() if has_consent or is_asked else None
        return coverage_of(project, states, volumes, record, store.views)

    async def run(
        self, project: str, options: UpgradeRequest, logins: Mapping[str, Credentials], send: Send, cause: Cause
    ) -> Outcome | None:
        """Give a project the newer images of its tags, and return the outcome; None if it is not covered.

        `send` gets the progress, and what is not covered. Of `options`, only those of the command count.
        """
        async with self._runs.locks.taken(project, send):
            coverage = self._coverage(project, is_asked=not options.is_repeated)
            for uncovered in coverage.uncovered:
                await send(uncovered)
            if not coverage.services:
                return None
            containers = self._store.views.containers.of_scope(project_scope(project))
            inactive = {state.service for state in containers} - coverage.services.keys()
            chosen = {name: getattr(options, name) for name in _OPTIONS}
            request = UpgradeRequest(
                services=dict(coverage.services), inactive=tuple(inactive), is_from_recipes=True, **chosen
            )
            record = self._runs.records.get(project)
            is_lone = project.startswith(LONE_PREFIX)
            if is_lone and not (options.is_repeated or options.dry_run):
                consenting = AmendRecipe(container_id=containers[0].container_id, has_consent=True)
                await self._store.log.execute(consenting, cause=cause)
            elif options.is_repeated and (is_lone or record is not None):
                record = record or UpgradeRecord()
                request = replace(request, no_rollback=record.no_rollback, timeout=record.timeout_ns)
            elif options.is_repeated and not (await self._planner.plan(project, request)).survey.snapshot_trees:
                running = next(state for state in containers if not is_stopped(state))
                await send(
                    Uncovered(
                        project, "it has no volume or folder with data that a snapshot could save", consent(running)
                    )
                )
                return None
            preview = await self._runs.preview(project, request, logins, cause)
            errors = {} if request.dry_run else await self._pull(project, preview.pulls, logins, send, cause)
            request = replace(request, answers=dict(preview.answers), failed_pulls={**preview.failed_pulls, **errors})
            return await self._runs.perform(project, request, send, cause, partial(self._succession, containers))

    async def _pull(
        self,
        project: str,
        pulls: Mapping[str, Sequence[str]],
        logins: Mapping[str, Credentials],
        send: Send,
        cause: Cause,
    ) -> dict[str, str]:
        """Pull images by their digests, which moves no tag. Return the error of each service for which that fails."""
        states = {state.service: state for state in self._store.views.containers.of_scope(project_scope(project))}
        errors = {service: "it has timed out" for service in pulls if pulls[service]}
        with trio.move_on_after(PULLS_S_MAX):
            for service in list(errors):
                (name,) = pulls[service]
                await send(f"Pulling {name.partition('@')[0]}.")
                reference = parse(name)
                request = PullRequest(
                    reference=reference,
                    platform=self._store.views.images.find(states[service].image_id).platform,
                    is_preferred=True,
                    credentials=credentials_for(reference, logins),
                    keeps_digest=True,
                )
                try:
                    await self._images.pull(request, lambda _progress: send(None), cause)
                    del errors[service]
                except (Rejected, DriverError) as error:
                    errors[service] = error.message
        return errors

    def _succession(self, described: Sequence[ContainerState], run: Run) -> Succession:
        plan = run.plan
        if {state.container_id for state in described} != {state.container_id for state in plan.containers}:
            raise Rejected(Reason.CONFLICT, f"the containers of {run.state.project} have just changed: try again")
        image_ids = {name: plan.images.id_of(run.request.services[name].image) for name in plan.changes}
        states = [state for state in plan.containers if state.service in plan.services]
        return Succession(self._store, self._tools, states, image_ids)
