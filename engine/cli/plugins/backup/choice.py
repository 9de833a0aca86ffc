"""Chooses the backups that a restore reads. Functions raise CommandError."""

from collections.abc import Sequence

from engine.cli.plugins.backup.index import INDEX_NAME, Index
from engine.cli.plugins.backup.restic import HOST_BACKUP, Restic, Stored
from engine.cli.plugins.client import CommandError
from engine.lib import shell

_LISTING = "`docker backup ls` lists the backups"


FoundBackup = tuple[Stored, Index]


def backups_of(stored: Sequence[Stored], project: str, host: str) -> list[Stored]:
    """Return the backups of a project or of HOST_BACKUP, oldest first. `host` may be "" if only one has any."""
    matching = [backup for backup in stored if backup.project == project and host in ("", backup.host)]
    name = project or "`docker backup --all`"
    if not matching:
        raise CommandError(f"The repository has no backup of {name}{host and f' from {host}'}; {_LISTING}.")
    if not (current := [backup for backup in matching if not backup.is_legacy]):
        page = "guides/upgrade-the-engine.md#coming-from-a-version-before-08"
        advice = f"The manual says how to get its files with restic, in {page}"
        raise CommandError(
            f"That backup of {name} was made by Ishmael 0.7, and this version cannot restore it. {advice}."
        )
    if len(hosts := sorted({backup.host for backup in current})) > 1:
        raise CommandError(f"Several hosts have backups of {name}. Choose one with `--host`: {', '.join(hosts)}.")
    return current


def with_ids(stored: Sequence[Stored], ids: Sequence[str]) -> dict[str, Stored]:
    """Return the backups that `--backup` names, by their projects. `latest` names the newest of each."""
    chosen = {backup.project: backup for backup in stored if "latest" in ids and not backup.is_legacy}
    for wanted in (wanted for wanted in ids if wanted != "latest"):
        matching = [backup for backup in stored if backup.snapshot_id.startswith(wanted) and not backup.is_legacy]
        if not matching or matching[-1].project == HOST_BACKUP:
            raise CommandError(f"The repository has no such backup: {wanted}; {_LISTING}.")
        chosen[matching[-1].project] = matching[-1]
    return chosen


def read_backup(restic: Restic, backups: Sequence[Stored], chosen: Stored | None) -> FoundBackup:
    """Read the chosen one of a project's backups, or else the newest, unless the user has to choose a group."""
    stored = chosen or backups[-1]
    index = restic.read_index(stored, INDEX_NAME, Index)
    groups = {backup.group: backup for backup in backups}
    if index.lost and len(groups) > 1 and not chosen:
        problem = (
            f"The newest backup of {stored.project} was made after files had disappeared "
            f"from these volumes or folders: {', '.join(index.lost)}"
        )
        options = (
            shell.message(t"`--backup {last.snapshot_id[:8]}`, made at {last.when}")
            for last in reversed(groups.values())
        )
        raise CommandError(
            "\n".join(
                [
                    f"{problem}. Older backups may still have those files. "
                    "Choose which backup to restore, by adding one of these options (newest first):",
                    *options,
                ]
            )
        )
    return stored, index
