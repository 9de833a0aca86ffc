"""The backup status of one project.

The engine records the result of the last backup, the expected time between backups, and any unfinished restore. The
backups themselves are in a restic repository, which only the client knows. See docs/guides/project-backups.md.
"""

from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.lib import shell
from engine.lib.errors import Reason, Rejected

ALL_PROJECTS = "--all"
"""The key of the stream of `docker backup --all` itself, whose backup is that of the engine's configuration.

Each run of it takes every project, and records a failure for those that it cannot save. So to watch this stream is to
watch all projects, including new ones.
"""


class SavedSource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A volume, a folder or a single file as a backup has saved it.

    Attributes:
        identity: Tells it from a later source of that name, and stays the same if it is moved.
        name: The name for messages.
        was_emptied: It has lost all its files before, as a folder of downloads does.
        mount_points: The host's mount points at, above or below the source.
    """

    source: str
    name: str
    identity: str = ""
    is_writable: bool = False
    has_files: bool = False
    was_emptied: bool = False
    mount_points: tuple[str, ...] = ()


class Group(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Backups that have the same data, so that `restic forget` may keep the newer ones in place of the older ones.

    Attributes:
        name: The value of the backups' tag `group`; "" before the first backup.
        sources: What the newest backup has saved.
        lost: The sources of former groups that this one lacks, until they are back or the user has accepted that.
    """

    name: str = ""
    sources: tuple[SavedSource, ...] = ()
    lost: tuple[SavedSource, ...] = ()


class Restore(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The progress of a `docker backup restore` that has not finished.

    If the user repeats the command, it may overwrite the data that the first attempt has written.

    Attributes:
        key: Identifies this restore: the backup that it reads, and the destinations that it writes to.
        folders: The folders and files of the host that were empty when the restore began to use them. Each path maps to
            an id that distinguishes it from a later one at the same path.
    """

    key: str
    folders: Mapping[str, str] = {}


class BackupCommand(Command, frozen=True, kw_only=True):
    project: str

    @property
    @override
    def key(self) -> str:
        return self.project


class WatchBackups(BackupCommand, frozen=True, kw_only=True):
    """Tell the engine to expect a backup of the project every `every_ns` nanoseconds.

    Does nothing if `every_ns` is 0, or equals the current interval.
    """

    at: int
    every_ns: int


class EndBackup(BackupCommand, frozen=True, kw_only=True):
    at: int
    backup_id: str = ""
    failure: str = ""
    undecided: tuple[str, ...] = ()
    group: Group = Group()


class BeginRestore(BackupCommand, frozen=True, kw_only=True):
    """Begin to restore a project from a backup, or repeat an unfinished restore.

    If an unfinished restore has the same `restore_key`, its progress is kept. Otherwise the new restore replaces it.
    """

    restore_key: str
    folders: Mapping[str, str]


class EndRestore(BackupCommand, frozen=True, kw_only=True):
    restore_key: str


class ResetBackups(BackupCommand, frozen=True, kw_only=True):
    """Accept a new group if that is the only problem, and otherwise forget the project's backups."""


class BackupsWatched(Event, frozen=True, kw_only=True):
    """The engine now expects a backup every `every_ns` nanoseconds.

    It reports a problem if no backup succeeds for twice that time, unless the project has no containers.
    """

    NAME: ClassVar[str] = "backup.watched"
    at: int
    every_ns: int


class BackupSucceeded(Event, frozen=True, kw_only=True):
    """A backup has been stored in the restic repository.

    Attributes:
        backup_id: The id of restic's snapshot.
        undecided: What the backup lacks until the user has it saved or excludes it, each with these choices.
    """

    NAME: ClassVar[str] = "backup.succeeded"
    at: int
    backup_id: str
    undecided: tuple[str, ...] = ()
    group: Group = Group()


class GroupAccepted(Event, frozen=True, kw_only=True):
    """The user has accepted that the project's backups lack data which those of a former group have."""

    NAME: ClassVar[str] = "backup.group_accepted"


class BackupFolderMissing(Event, frozen=True, kw_only=True):
    """Version 0.8 has created an empty folder in place of a saved one. The event no longer has an effect."""

    NAME: ClassVar[str] = "backup.folder_missing"
    path: str


class BackupFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "backup.failed"
    at: int
    failure: str


class RestoreProgressed(Event, frozen=True, kw_only=True):
    """A restore from a backup has begun, or has written more data.

    Until the restore has ended, other clients' requests to create a container in the project are refused.
    """

    NAME: ClassVar[str] = "backup.restore_progressed"
    restore: Restore


class RestoreEnded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "backup.restore_ended"


class BackupsReset(Event, frozen=True, kw_only=True):
    """The engine forgets the last backup, the interval and an unfinished restore."""

    NAME: ClassVar[str] = "backup.reset"


BackupEvent = (
    BackupsWatched
    | BackupSucceeded
    | GroupAccepted
    | BackupFolderMissing
    | BackupFailed
    | RestoreProgressed
    | RestoreEnded
    | BackupsReset
)
BackupCommands = WatchBackups | EndBackup | BeginRestore | EndRestore | ResetBackups


class BackupState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The backup status of one project. Times are in ns, and 0 means never.

    Attributes:
        backup_id: The id of the last backup that has succeeded.
        undecided: What that backup lacks; see `BackupSucceeded`.
        failure: Why the last backup has failed, or "".
        restored_key: The `Restore.key` of the last restore that has finished, or "".
    """

    project: str
    every_ns: int = 0
    watched_since: int = 0
    succeeded_at: int = 0
    backup_id: str = ""
    undecided: tuple[str, ...] = ()
    group: Group = Group()
    failed_at: int = 0
    failure: str = ""
    restore: Restore | None = None
    restored_key: str = ""

    def is_overdue(self, now_ns: int) -> bool:
        return self.every_ns > 0 and now_ns - (self.succeeded_at or self.watched_since) > 2 * self.every_ns


def initial(key: str) -> BackupState:
    return BackupState(project=key)


def evolve(state: BackupState, event: BackupEvent) -> BackupState:
    match event:
        case BackupsWatched():
            return replace(state, every_ns=event.every_ns, watched_since=event.at)
        case BackupSucceeded():
            state = replace(state, succeeded_at=event.at, backup_id=event.backup_id, failed_at=0, failure="")
            return replace(state, undecided=event.undecided, group=event.group)
        case GroupAccepted():
            # The user may just have put another folder in place, so only the habits of the sources stay.
            sources = (
                SavedSource(source=s.source, name=s.name, was_emptied=s.was_emptied) for s in state.group.sources
            )
            return replace(state, group=Group(name=state.group.name, sources=tuple(sources)))
        case BackupFolderMissing():
            return state
        case BackupFailed():
            return replace(state, failed_at=event.at, failure=event.failure)
        case RestoreProgressed():
            return replace(state, restore=event.restore)
        case RestoreEnded():
            restored_key = state.restore.key if state.restore else ""
            return replace(state, restore=None, restored_key=restored_key, group=Group())
        case BackupsReset():
            return initial(state.project)
        case _:
            assert_never(event)


def decide(state: BackupState, command: BackupCommands) -> tuple[Event, ...]:
    match command:
        case WatchBackups():
            is_new = command.every_ns not in (0, state.every_ns)
            return (BackupsWatched(at=command.at, every_ns=command.every_ns),) if is_new else ()
        case EndBackup():
            if command.failure:
                return (BackupFailed(at=command.at, failure=command.failure),)
            undecided, group = command.undecided, command.group
            return (BackupSucceeded(at=command.at, backup_id=command.backup_id, undecided=undecided, group=group),)
        case BeginRestore():
            is_repeated = state.restore is not None and state.restore.key == command.restore_key
            restore = _restore(state, command.restore_key) if is_repeated else Restore(key=command.restore_key)
            return (RestoreProgressed(restore=replace(restore, folders={**restore.folders, **command.folders})),)
        case EndRestore():
            _restore(state, command.restore_key)
            return (RestoreEnded(),)
        case ResetBackups():
            if state == initial(state.project):
                raise Rejected(Reason.NOT_FOUND, f"the engine has no record of a backup or restore of {state.project}")
            is_in_doubt = state.group.lost and not (state.restore or state.failure)
            return (GroupAccepted(),) if is_in_doubt else (BackupsReset(),)
        case _:
            assert_never(command)


def _restore(state: BackupState, key: str) -> Restore:
    if state.restore is None or state.restore.key != key:
        raise Rejected(
            Reason.CONFLICT,
            f"this restore of {state.project} was cancelled with `docker backup reset`, or another restore has begun",
        )
    return state.restore


def unfinished_restore(project: str) -> str:
    """Return the error message for a project whose restore from a backup has not finished.

    It is used to refuse a new backup, or a container that is not created by the restore itself. The message says how to
    finish or cancel the restore.
    """
    remedy = shell.message(
        t"run `docker backup restore` again with the same options, "
        t"or cancel the restore with `docker backup reset {project}`"
    )
    return f"the restore of the project {project} has not finished: {remedy}"


DECIDER: Decider[BackupState] = Decider(
    name="backup",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state == initial(state.project),
    commands=BackupCommands.__args__,
    events=BackupEvent.__args__,
    endings=(BackupsReset,),
)
