"""Handles the requests of `docker upgrade`.

A request only begins the upgrade; workflow.py performs it. The request then relays the workflow's instructions, such as
"run `compose up`", to the client.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import BeginUpgrade, NoteImages, ReportOutcome, Upgrade, UpgradeState
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.upgrade import ExitCode, Failure, Omission, Outcome
from engine.drivers.interfaces.registry import Credentials
from engine.eventlog.store import StateStore
from engine.formats.project.listing import describe
from engine.lib.errors import Reason, Rejected
from engine.operations.image.delete import ImageRemovals
from engine.operations.upgrade.locks import PING_S, RunLock, RunLocks
from engine.operations.upgrade.observer import ProjectObserver
from engine.operations.upgrade.planner import Run, UpgradePlanner
from engine.operations.upgrade.records import UpgradeRecords
from engine.operations.upgrade.sessions import Session, Sessions, Step
from engine.operations.upgrade.successors import Succession
from engine.operations.upgrade.tags import LocalTags, TagChecks
from engine.planning.upgrade import messages, pins
from engine.planning.upgrade.coverage import Uncovered
from engine.planning.upgrade.local_tags import still_aside
from engine.planning.upgrade.tags import Answer
from engine.planning.upgrade.wanted import UpgradeRequest

POLL_S = 0.05
_CLIENT_GONE = Failure(
    cause="The `docker upgrade` command was stopped, or has lost its connection to the engine", is_interruption=True
)


class Preview(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What the client of `docker upgrade` needs to know to pull and build images before the upgrade begins.

    Attributes:
        selected: The services that the user has asked for, and those that must be upgraded together with them. It is
            empty if the project has no containers.
        registries: The host names of the registries that a preview with credentials would ask for digests.
        answers: The digests that the registries have reported, by image name. The client sends them back in its next
            requests.
        failed_pulls: The error for each service with an image about which its registry has not answered.
        pulls: The images to pull for each service, as `name@digest`.
        missing: The selected services whose image is not on this host.
    """

    selected: Sequence[str] = ()
    registries: Sequence[str] = ()
    answers: Mapping[str, Answer] = {}
    failed_pulls: Mapping[str, str] = {}
    pulls: Mapping[str, Sequence[str]] = {}
    missing: Sequence[str] = ()


class Instruction(NamedTuple):
    """Tells the client to run a Compose command, such as `compose stop` or `compose up`.

    With `force_recreate`, all those services are to get new containers.
    """

    step: Step
    token: str
    services: Sequence[str]
    force_recreate: bool = False


Message = str | RunLock | Upgrade | Instruction | Uncovered | Outcome | None
"""A sentence for the user, the client's lock, the upgrade that has begun, a command to run, what is not
covered, the result, or a ping."""
Send = Callable[[Message], Awaitable[None]]
Performer = RunLock | Callable[[Run], Succession] | None
"""Who replaces the containers: a client with Compose, which may have a lock, or the engine."""


class UpgradeRuns:
    """The requests of `docker upgrade`, by the name of a project. Methods raise Rejected and DriverError.

    Attributes:
        local_tags: Moves the tags on this host.
        locks: Makes the runs for one project wait for each other.
        records: Knows how a person has last upgraded each project.
    """

    def __init__(
        self,
        store: StateStore,
        planner: UpgradePlanner,
        observer: ProjectObserver,
        sessions: Sessions,
        tags: TagChecks,
        local_tags: LocalTags,
        image_removals: ImageRemovals,
    ) -> None:
        self._store = store
        self._planner = planner
        self._observer = observer
        self._sessions = sessions
        self._tags = tags
        self._image_removals = image_removals
        self.local_tags = local_tags
        self.locks = RunLocks(store)
        self.records = UpgradeRecords(store)

    async def preview(
        self, project: str, request: UpgradeRequest, credentials: Mapping[str, Credentials] | None, cause: Cause
    ) -> Preview:
        """Plan an upgrade without starting it, to tell the client which images to pull.

        If `credentials` (a login for each registry) is not None, this first asks the registries for the images' current
        digests.
        """
        run = await self._planner.plan(project, request)
        if not run.plan.containers:
            return Preview()
        names = run.plan.images.to_ask(run.plan.selected)
        errors: Mapping[str, str] = {}
        if credentials is not None:
            running = run.plan.images.running_digests
            answers, errors = await self._tags.ask(project, request, names, running, credentials, cause)
            run = await self._planner.plan(project, replace(request, answers=answers))
        plan = run.plan
        selected = sorted(plan.selected)
        return Preview(
            selected=selected,
            registries=sorted({parse(name).domain for name in names}),
            answers=run.request.answers,
            failed_pulls={
                name: errors[image]
                for name, service in request.services.items()
                for image in service.images & errors.keys()
            },
            pulls={name: plan.to_pull(name) for name in selected},
            missing=[name for name in selected if request.services[name].image in plan.missing_images(name)],
        )

    async def run(self, project: str, request: UpgradeRequest, send: Send, cause: Cause) -> None:
        """Upgrade a Compose project if its containers differ from the services in the request.

        `send` passes progress and instructions to the client, and last the outcome. If this is cancelled before
        `compose up` has ended, the upgrade fails, and is normally rolled back. That also happens if the client has a
        lock, and its heartbeats end. The lock is released at the end.
        """
        lock = self.locks.renew(project, request.lock) if request.lock else None
        try:
            outcome = await self.perform(project, request, send, cause, lock)
        finally:
            if lock is not None:
                self.locks.release(project, lock)
        await send(outcome)

    async def perform(self, project: str, request: UpgradeRequest, send: Send, cause: Cause, by: Performer) -> Outcome:
        """Like `run`, for a caller that has the lock. Return the outcome."""
        count = self._state(project).count
        outcome = await self._run(project, request, by, send, cause)
        await self.records.record(project, request, outcome, cause, has_upgraded=self._state(project).count > count)
        return outcome

    async def _run(self, project: str, request: UpgradeRequest, by: Performer, send: Send, cause: Cause) -> Outcome:
        run = await self._planner.plan(project, request)
        if not run.plan.containers:
            return messages.without_containers(project, request.projects_in_folder)
        if run.plan.changes and not request.dry_run:
            await self._observer.settle(project, send)
            run = await self._planner.plan(project, request)
        plan = run.plan
        if plan.changes or request.dry_run:
            run = await self._planner.check(run, cause)
        refusals = run.survey.refusals
        for note in (*plan.notes(), *self.about_pins(project)):
            await send(note)
        if (plan.changes or request.dry_run) and not refusals:
            for sentence in describe(run.survey.inventory):
                await send(sentence)
        if request.is_repeated:  # Its own warning and message tell of it, so it is only a row of the table.
            for refusal in (*refusals, *(omission for omission in plan.omissions if omission.exit_code)):
                await send(Uncovered(project, refusal.text, refusal.advice, is_refusal=True))
        troubles = self._observer.troubles(project, plan.selected)
        if request.dry_run:
            changes = {} if refusals else plan.changes
            reasons = (*refusals, *plan.omissions, *messages.about_troubles(troubles))
            outcome = messages.dry_run(run.state, changes, reasons, plan.new_digests(), plan.command)
            return await self._report_run(run, outcome, cause)
        await self._note_images(project, plan.pulled_or_replaced(), cause)
        if plan.changes and not refusals:
            outcome = await self._upgrade(run, by, send, cause)
            await self._note_images(project, (), cause)
        else:
            pinned = plan.selected.intersection(pins.pinned_services(request.services))
            outcome = messages.without_upgrade(run.state, (*refusals, *plan.omissions), troubles, pinned)
            outcome = await self._report_run(run, outcome, cause)
        if outcome.exit_code < ExitCode.ROLLED_BACK and messages.UNREPAIRED not in outcome.reasons:
            await self._remove_old_images(run, send, cause)
        return outcome

    async def _upgrade(self, run: Run, by: Performer, send: Send, cause: Cause) -> Outcome:
        store = self._store
        project = run.state.project
        upgrade = self._planner.upgrade(run, await self._observer.members(project), cause)

        def check_unchanged() -> None:
            planned = {state.container_id for state in run.plan.containers}
            present = {state.container_id for state in self._observer.containers(project)}
            if (
                not planned == present == upgrade.container_ids
                or store.log.newest(UPGRADE, project).count != run.state.count
            ):
                raise Rejected(Reason.CONFLICT, f"the containers of {project} have just changed: try again")

        lock, deploy = (None, by(run).deploy) if callable(by) else (by, None)
        session = self._sessions.open(project, self._planner.assignment(run, deploy))
        try:
            with trio.CancelScope(shield=True):
                await store.log.execute(
                    BeginUpgrade(project=project, upgrade=upgrade), cause=cause, check=check_unchanged
                )
        except BaseException:
            self._sessions.close(session)
            raise
        try:
            await send(upgrade)
            await send(f"Updating {messages.described(upgrade.changes)}.")
            stopped = {*session.assignment.stopped_services, *(state.service for state in run.plan.restarted())}
            if connected := stopped - upgrade.changes.keys():
                await send(
                    "These services are also restarted, so that the snapshot is consistent: "
                    f"{', '.join(sorted(connected))}."
                )
            return await self._follow(session, run, upgrade, lock, send)
        finally:
            if session.needs_client:
                session.fail(_CLIENT_GONE)

    async def _follow(self, session: Session, run: Run, upgrade: Upgrade, lock: RunLock | None, send: Send) -> Outcome:
        """Pass the workflow's instructions and progress on to the client, and return the outcome."""
        sent_step, last_status, ping_at = None, "", 0.0
        must_recreate = run.plan.recreates_all
        while (state := self._state(session.project)).is_locked and state.count == run.state.count + 1:
            if lock is not None and lock.is_silent and session.needs_client:
                session.fail(_CLIENT_GONE)
            if (step_run := session.step_run) is not None and step_run is not sent_step:
                sent_step, step = step_run, step_run.step
                services = upgrade.services if step is Step.UP else session.assignment.stopped_services
                await send(Instruction(step, session.token, services, must_recreate and step is Step.UP))
                must_recreate = must_recreate and step is not Step.UP  # A repeated `up` keeps the new containers.
            elif (status := _status(state, session)) not in ("", last_status):
                last_status = status
                await send(status)
            elif trio.current_time() >= ping_at:
                ping_at = trio.current_time() + PING_S
                await send(None)
            await trio.sleep(POLL_S)
        return state.outcome

    def about_pins(self, project: str) -> list[str]:
        """Return a sentence for each pinned tag of which a later version is known."""
        return pins.about_newer_tags(self._state(project).noted.newer_tags)

    def end_step(self, project: str, token: str, exit_code: int, failed_hook: str) -> None:
        """Accept the client's report that the Compose command of the last `Instruction` has ended with `exit_code`.

        `failed_hook` is the service of which Compose has named a hook as the reason, or "".
        """
        session = self._sessions.by_token(token)
        if session.project != project:
            raise Rejected(Reason.CONFLICT, f"this request belongs to the upgrade of another project, not {project}")
        session.end_step(exit_code, failed_hook)

    async def outcome(self, project: str) -> Outcome:
        """Wait until no upgrade or rollback is in progress, and return how the last one has ended."""
        await self._store.pump.until(UPGRADE, project, lambda state: not state.is_locked)
        outcome = self._state(project).outcome  # It is a later event of the transaction that unlocks the project.
        if not outcome.lines:
            raise Rejected(Reason.NOT_FOUND, f"no upgrade of {project} is recorded")
        return outcome

    async def report_failure(self, project: str, failure: str, cause: Cause) -> Outcome:
        """Record that `docker upgrade` has failed in the client before the project was changed, as in a pull.

        If the project has no containers, the outcome is only returned, and not recorded.
        """
        state = self._state(project)
        advice = "See the output of `docker upgrade`."
        refusal = Omission(key="client", text=failure.removesuffix("."), advice=advice, exit_code=ExitCode.INCOMPLETE)
        outcome = messages.without_upgrade(state, [refusal], {})
        return await self._report(project, outcome, cause) if self._observer.containers(project) else outcome

    def _state(self, project: str) -> UpgradeState:
        return self._store.log.state(UPGRADE, project)

    async def _report_run(self, run: Run, outcome: Outcome, cause: Cause) -> Outcome:
        outcome = messages.for_summary(outcome) if run.request.is_repeated else outcome
        return await self._report(run.state.project, outcome, cause)

    async def _report(self, project: str, outcome: Outcome, cause: Cause) -> Outcome:
        await self._store.log.execute(ReportOutcome(project=project, outcome=outcome), cause=cause)
        return outcome

    async def _note_images(self, project: str, image_ids: Collection[str], cause: Cause) -> None:
        """Add images to those that were pulled or replaced, and forget those that are removed or no longer aside."""
        state = self._state(project)
        images = filter(None, map(self._store.views.images.get, sorted({*state.noted.images, *image_ids})))
        set_aside = still_aside(state.noted.set_aside, self._store.views.images)
        command = NoteImages(project=project, images=tuple(image.image_id for image in images), set_aside=set_aside)
        if not state.is_locked:
            await self._store.log.execute(command, cause=cause)

    async def _remove_old_images(self, run: Run, send: Send, cause: Cause) -> None:
        """Remove the images that this or an earlier run has pulled or replaced, unless something still needs them."""
        project = run.state.project
        wanted = {run.plan.images.id_of(name) for service in run.request.services.values() for name in service.images}
        wanted.update(move.new for move in self._state(project).noted.set_aside)
        old = [image_id for image_id in self._state(project).noted.images if image_id not in wanted]
        if count := sum([await self._image_removals.remove_superseded(image_id, cause) for image_id in old]):
            await self._note_images(project, (), cause)
            await send(f"Removed {count} old image{'s' if count > 1 else ''}.")


def _status(state: UpgradeState, session: Session) -> str:
    if state.rollback is not None and state.rollback.failure is not None:
        return f"{state.rollback.failure.cause}. Rolling back."
    return session.waiting_for
