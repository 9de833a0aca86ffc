"""The command line of `docker backup` (docs/guides/project-backups.md)."""

from __future__ import annotations

import os
import signal
from argparse import Namespace
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import quote

from engine.cli.plugins.backup.restore import Restore
from engine.cli.plugins.backup.save import Backup
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import PROJECT_OPTIONS
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.plugin import Argument, Command, run_plugin
from engine.cli.plugins.projects import duration_of, projects_in_folder


def _back_up(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    backup = None
    every_ns = 0
    with ExitStack() as run:  # A run that is closed before its report counts as interrupted.
        try:
            every_ns = duration_of("--every", arguments.every)
            backup = Backup(client, arguments)
            _check_same_host(client)
            backup_id = backup.save(run.enter_context(backup.start(every_ns)))
        except BaseException as error:
            _report_failure(client, arguments, backup, _failure_of(error), every_ns)
            if isinstance(error, CommandError | OSError):
                raise CommandError(f"The backup has failed: {_failure_of(error)}") from error
            raise
        client.post_json(_path(backup.project, "/report"), {"Run": backup.run_id, "BackupId": backup_id})
    print_warnings([f"the backup lacks {sentence}." for sentence in backup.undecided])
    result = "is stored, but lacks what the warnings name" if backup.undecided else "is complete"
    say(f"The backup {backup_id} of {backup.project} {result}. {backup.summary()}")


def _failure_of(error: BaseException) -> str:
    if isinstance(error, CommandError | OSError):
        return str(error)
    return "`docker backup` was interrupted" if isinstance(error, KeyboardInterrupt) else "`docker backup` has crashed"


def _report_failure(client: Client, arguments: Namespace, backup: Backup | None, failure: str, every_ns: int) -> None:
    """Let the engine raise its warning, because nobody may be reading this output."""
    report = {"Run": backup.run_id if backup else "", "Failure": failure, "Every": every_ns}
    with suppress(CommandError):  # The engine is away. The user sees the first error.
        for project in (
            [backup.project] if backup else arguments.project_name[-1:] or projects_in_folder(client, arguments)
        ):
            client.post_json(_path(project, "/report"), report)


def _check_same_host(client: Client) -> None:
    """Raise CommandError unless this process sees the same files as the engine, as the same user."""
    info = client.json("GET", "/info")
    path = Path(info["DockerRootDir"], "engine-id")
    with suppress(OSError, ValueError):
        if path.read_text(encoding="ascii").strip() == info["ID"] and path.stat().st_uid == os.geteuid():
            return
    raise CommandError("`docker backup` must run on the engine's host and as the engine's user, which is usually root.")


def _restore(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _check_same_host(client)
    Restore(client, arguments).run()


def _reset(client: Client, arguments: Namespace) -> None:
    client.json("DELETE", _path(arguments.project))
    say(f"The engine no longer expects a backup or a restore of {arguments.project}. The repository is unchanged.")


def _path(project: str, verb: str = "") -> str:
    return f"/backups/{quote(project, safe='')}{verb}"


_PROJECT = Argument("project", "the name of a Compose project", "PROJECT")
PLUGIN = Command(
    "backup",
    "Back up a Compose project with restic, or restore it",
    _back_up,
    (
        *PROJECT_OPTIONS,
        Argument("--exclude", "do not save this volume, path of the host, or label's -PATH; repeatable", "PATH", "*"),
        Argument("--every", "warn if no backup succeeds for twice this time, such as 1d", "DURATION"),
    ),
    subcommands=(
        Command(
            "restore",
            "Bring back a project's files, data and images",
            _restore,
            (
                _PROJECT,
                Argument("--backup", "restore this backup instead of the last one", "ID"),
                Argument("--to", "the project's folder (default: the one that it had)", "FILE"),
                Argument("--folder", "allow PATH, move OLD=NEW, or keep OLD= as it is; repeatable", "OLD=NEW", "*"),
                Argument("--volume", "allow a volume with a foreign name or driver options; repeatable", "NAME", "*"),
            ),
        ),
        Command("reset", "Stop watching a project's backups, and give up an unfinished restore", _reset, (_PROJECT,)),
    ),
    examples="backup\nbackup --every 1d --exclude ./downloads\nbackup restore wiki --folder /mnt/photos=",
)


def main() -> int:
    return run_plugin(PLUGIN)
