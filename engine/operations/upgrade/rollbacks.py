"""Handles the requests of `docker rollback`: it lists a project's upgrades, reverts them, or deletes their records.

rollback_workflow.py performs the rollback itself.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.decider import Cause, Command
from engine.aggregates.kept import DiscardKept
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.upgrade import (
    DropUpgrade,
    ForgetProject,
    RequestRollback,
    Rollback,
    SetBreakage,
    Upgrade,
    UpgradeState,
    check_unlocked,
)
from engine.aggregates.values.container.compose import lone_project, project_of
from engine.aggregates.values.ids import short
from engine.aggregates.values.upgrade import Outcome
from engine.aggregates.values.volume.folders import Folder
from engine.drivers.interfaces.registry import Credentials
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.errors import DriverError, Reason, Rejected, prefixed
from engine.operations.undo.requests import UndoOperations
from engine.operations.upgrade.observer import ProjectObserver
from engine.operations.upgrade.rehearsal import Rehearsed, RollbackRehearsal
from engine.operations.upgrade.sessions import Sessions
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.upgrade import targets
from engine.planning.upgrade.rollback import rollback_of, were_replaced_by_others
from engine.reactors.kept_files import wait_until_discarded


class RollbackOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `docker rollback`.

    Attributes:
        to: The number of the upgrade to revert, together with all later ones. With 0, that is normally the newest
            upgrade that was not reverted yet.
        revision: `RollbackResult.revision` of the dry run that the user has confirmed. The rollback is refused if the
            project has changed since then. "" skips this check.
        force: Go on although other clients have replaced containers since that upgrade.
        accept_folders: Go on although a folder in that upgrade's snapshot is gone, or is another folder now.
    """

    to: int = 0
    revision: str = ""
    with_data: bool = False
    force: bool = False
    dry_run: bool = False
    accept_folders: bool = False


class RollbackResult(NamedTuple):
    """What a rollback does.

    Attributes:
        restored: The snapshots that the data goes back to.
        revision: A digest of the project's upgrade count and containers when the rollback was planned. The client sends
            it back to confirm a dry run.
        is_abort: The rollback aborts an upgrade that is still in progress.
        outcome: How the rollback has ended; None for a dry run.
    """

    upgrade: Upgrade
    rehearsed: Rehearsed
    restored: Sequence[SnapshotState]
    revision: str
    is_abort: bool = False
    outcome: Outcome | None = None


class RollbackOperations:
    """The requests of `docker rollback`, by the name of a project. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        observer: ProjectObserver,
        sessions: Sessions,
        rehearsal: RollbackRehearsal,
        undo: UndoOperations,
        snapshots: SnapshotOperations,
    ) -> None:
        self._store = store
        self._observer = observer
        self._sessions = sessions
        self._rehearsal = rehearsal
        self._undo = undo
        self._snapshots = snapshots

    def projects(self) -> list[str]:
        """Return the names of the Compose projects that have an upgrade in progress, or one kept for a rollback."""
        return sorted(state.project for state in self._store.views.upgrades if state.kept or state.open)

    def find(self, name: str) -> UpgradeState:
        views = self._store.views
        for state in filter(None, map(views.upgrades.get, (name, lone_project(name)))):
            if state.kept or state.is_locked:
                return state
        container = views.containers.named(name)
        if container is not None and (project := project_of(container.config.labels)) not in ("", name):
            raise Rejected(
                Reason.INVALID,
                f"only a whole project can be rolled back, and the container {name} belongs to the project {project}",
            )
        hint = "`docker undo --replace` brings back containers that another command has replaced"
        raise Rejected(
            Reason.NOT_FOUND, f"no project named {name} has a `docker upgrade` that can be rolled back; {hint}"
        )

    def snapshots_of(self, upgrade: Upgrade) -> list[SnapshotState]:
        return list(filter(None, map(self._store.views.snapshots.ready, upgrade.snapshots)))

    async def forget(self, name: str, cause: Cause) -> int:
        """Delete what is kept to roll a project back, and return the number of upgrades that were dropped.

        That is the record of each upgrade, its snapshots, and the containers that it has replaced, with their
        encryption keys.
        """
        views = self._store.views
        state = self.find(name)
        name = state.project
        check_unlocked(state)
        reason = "a user asked to forget it"
        commands: list[Command] = [
            DropUpgrade(project=name, number=upgrade.number, reason=reason) for upgrade in state.kept
        ]
        if state.breakage is not None and state.breakage.number:
            breakage = replace(state.breakage, number=0, remedy="Repair the project.")
            commands.append(SetBreakage(project=name, breakage=breakage))
        if not targets.has_containers(state, views):
            commands.append(ForgetProject(project=name))
        # After `down`, the last containers are an ordinary removal.
        container_ids = {key for upgrade in state.kept for key in upgrade.container_ids} - set(state.container_ids)
        records = list(filter(None, map(views.kept.of_container, sorted(container_ids))))
        commands += [DiscardKept(kept_id=record.kept_id, reason=reason, forget=True) for record in records]
        snapshots = [snapshot for upgrade in state.kept for snapshot in self.snapshots_of(upgrade)]
        await self._snapshots.remove(snapshots, cause, *commands)
        for record in records:
            await wait_until_discarded(self._store, record)
        return len(state.kept)

    async def roll_back(
        self, name: str, options: RollbackOptions, cause: Cause, credentials: Mapping[str, Credentials]
    ) -> RollbackResult:
        """Bring back the containers that a project had before an upgrade, and wait until the rollback has ended.

        If the request is refused, the project is unchanged. A rollback that fails later says so in the result's
        outcome.
        """
        store = self._store
        state = self.find(name)
        name = state.project
        revision = self._revision(name)

        def check_revision(planned: str) -> None:
            if planned not in ("", self._revision(name)):
                raise Rejected(Reason.CONFLICT, f"{name} has changed since the rollback was planned: try again")

        session = self._sessions.get(name)
        if state.open and state.rollback is None and session and options.to in (0, state.open.number):
            check_revision(options.revision)
            restored = self.snapshots_of(state.open) if options.with_data or not state.open.is_online else []
            result = RollbackResult(state.open, Rehearsed((), (), (), ()), restored, revision, True)
            if options.dry_run:
                return result
            session.abort(with_data=options.with_data)
            return result._replace(outcome=await self._outcome(name))
        check_unlocked(state)
        check_revision(options.revision)
        upgrade = self._target(state, options)
        with prefixed(f"cannot roll back to before upgrade {upgrade.number}: "):
            rollback = await self._plan(state, upgrade, options, cause)
            rehearsed = await self._rehearsal.rehearse(state.scope, rollback)
            rehearsed = rehearsed._replace(warnings=(*rollback.warnings, *rehearsed.warnings))
            if not rehearsed.actions and not rollback.restore:
                raise Rejected(Reason.CONFLICT, "the containers from before that upgrade are already running")
            result = RollbackResult(
                upgrade, rehearsed, list(map(store.views.snapshots.find, rollback.restore)), revision
            )
            if options.dry_run:
                return result
            await self._undo.restore_records(rehearsed.images, cause, credentials)
            request = RequestRollback(project=name, rollback=replace(rollback, warnings=tuple(rehearsed.warnings)))
            await store.log.execute(request, cause=cause, check=lambda: check_revision(revision))
        return result._replace(outcome=await self._outcome(name))

    async def _outcome(self, project: str) -> Outcome:
        await self._store.pump.outcome(UPGRADE, project, lambda state: not state.is_locked)
        return self._store.log.state(UPGRADE, project).outcome  # It is a later event of the same transaction.

    def _revision(self, project: str) -> str:
        """Return a digest that changes with each upgrade, and outside one with each new or removed container."""
        state = self._store.log.state(UPGRADE, project)
        container_ids = (
            [] if state.open else [container.container_id for container in self._observer.containers(project)]
        )
        return short(hashlib.sha256(msgspec.json.encode((state.count, bool(state.open), container_ids))).hexdigest())

    def _target(self, state: UpgradeState, options: RollbackOptions) -> Upgrade:
        target = (
            state.numbered(options.to) if options.to else targets.default_target(state, with_data=options.with_data)
        )
        if target is None:
            problem = f"has no upgrade {options.to}" if options.to else "has no upgrade left to roll back"
            raise Rejected(
                Reason.NOT_FOUND,
                shell.message(t"{state.project} {problem}; see `docker rollback --list {state.project}`"),
            )
        return target

    async def _plan(self, state: UpgradeState, upgrade: Upgrade, options: RollbackOptions, cause: Cause) -> Rollback:
        views = self._store.views
        present = await self._observer.members(state.project)
        if not options.force and were_replaced_by_others(state, upgrade, [member.container_id for member in present]):
            problem = "another command has replaced containers since that upgrade, and the rollback would undo that too"
            raise Rejected(Reason.CONFLICT, f"{problem}; to roll back anyway, use --force")
        snapshots = self.snapshots_of(upgrade)
        exchanged = [snapshot for snapshot in snapshots if await self._is_exchanged(snapshot)]
        if exchanged and not options.accept_folders:
            problem = f"the {exchanged[0].data.kind} {exchanged[0].volume} was removed or replaced after that upgrade"
            raise Rejected(
                Reason.CONFLICT,
                f"{problem}; put the original back, or use --accept-folders to roll back without restoring it",
            )
        lost = set(upgrade.saved_data).difference(snapshot.volume for snapshot in snapshots)
        if options.with_data and (lost or not snapshots):
            problem = (
                f"its snapshot of {min(lost)} was removed"
                if lost and upgrade.snapshot_at
                else "that upgrade has no snapshot of any data"
            )
            raise Rejected(Reason.CONFLICT, f"{problem}; to roll back only the containers, leave out --with-data")
        restore = [snapshot.reference for snapshot in snapshots if options.with_data and snapshot not in exchanged]
        later = (
            kept_upgrade
            for kept_upgrade in state.kept
            if kept_upgrade.number >= upgrade.number and not kept_upgrade.is_taken_back
        )
        return replace(
            rollback_of(upgrade, present, restore, cause, views),
            keep_as=self._snapshots.new_name("rollback-", [snapshot.volume for snapshot in snapshots]),
            held_versions=tuple(version for later_upgrade in later for version in later_upgrade.versions),
            warnings=tuple(
                f"The {snapshot.data.kind} {snapshot.volume} was removed or replaced after that upgrade, "
                "so the rollback leaves it as it is."
                for snapshot in exchanged
            ),
        )

    async def _is_exchanged(self, snapshot: SnapshotState) -> bool:
        if not isinstance(folder := snapshot.data, Folder):
            return False
        try:
            return await self._snapshots.existing([folder], required=[folder.name]) != [folder]
        except DriverError:  # It exists, and the error is for a restore to report.
            return False
