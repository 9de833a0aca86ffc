"""The command line of `docker backup` (docs/guides/project-backups.md)."""

from __future__ import annotations

import os
import signal
from argparse import Namespace
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import quote

from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.namespace import join_rootless_engine
from engine.cli.plugins.backup.plan import Choices, lay_out
from engine.cli.plugins.backup.project_files import find_files, project_name
from engine.cli.plugins.backup.restic import Restic, take_variables
from engine.cli.plugins.backup.restore import Restore, choose_backup, confirm, read_backup
from engine.cli.plugins.backup.save import Backup, Job, print_plan
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import PROJECT_OPTIONS
from engine.cli.plugins.output import print_table, print_warnings, say
from engine.cli.plugins.plugin import Argument, Command, run_plugin
from engine.cli.plugins.projects import absolute, duration_of, projects_in_folder
from engine.lib.files import has_entry
from engine.lib.gocompat.units import human_size


def _back_up(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    variables = take_variables(os.environ)
    if arguments.dry_run:
        _join_engine(client)
        print_plan(client, _job(client, project_name(client, arguments), arguments, 0))
        return
    project, backup, every_ns = "", None, 0
    with ExitStack() as run:  # A run that is closed before its report counts as interrupted.
        try:
            every_ns = duration_of("--every", arguments.every)
            project = project_name(client, arguments)
            scratch_folder = _join_engine(client)
            restic = Restic(variables)
            restic.check_version()
            backup = Backup(client, restic, _job(client, project, arguments, every_ns), scratch_folder)
            saved, undecided = backup.save(run.enter_context(backup.start()))
        except BaseException as error:
            report = {"Run": backup.run_id if backup else "", "Failure": _failure_of(error), "Every": every_ns}
            # The engine raises its warning, because nobody may be reading this output. It may be away itself.
            with suppress(CommandError):
                for name in [project] if project else projects_in_folder(client, arguments):
                    client.post_json(_path(name, "/report"), report)
            if isinstance(error, CommandError | OSError):
                raise CommandError(f"The backup has failed: {_failure_of(error)}") from error
            raise
        backup_id = saved.snapshot_id[:8]
        client.post_json(_path(project, "/report"), {"Run": backup.run_id, "BackupId": backup_id})
    print_warnings(f"the backup lacks {sentence}." for sentence in undecided)
    result = "is stored, but lacks what the warnings name" if undecided else "is complete"
    sizes = f"It has {human_size(saved.total_bytes)}, and has added {human_size(saved.added_bytes)} to the repository."
    say(f"The backup {backup_id} of {project} {result}. {sizes}")


def _job(client: Client, project: str, arguments: Namespace, every_ns: int) -> Job:
    def source_of(value: str) -> str:
        is_volume = "/" not in value and not has_entry(value) and objects.find(client, "volumes", value)
        return value if is_volume else absolute(value)

    return Job(project, find_files(client, project, arguments), list(map(source_of, arguments.exclude)), every_ns)


def _failure_of(error: BaseException) -> str:
    if isinstance(error, CommandError | OSError):
        return str(error)
    return "`docker backup` was interrupted" if isinstance(error, KeyboardInterrupt) else "`docker backup` has crashed"


def _join_engine(client: Client) -> str:
    """Get the engine's view of files and their owners, and return the real path of its folder for temporary files.

    Raises:
        CommandError: This process does not run on the engine's host, or not as the engine's user.
    """
    info = client.json("GET", "/info")
    path = Path(info["DockerRootDir"], "engine-id")
    is_same = False
    with suppress(OSError, ValueError):
        is_same = path.read_text(encoding="ascii").strip() == info["ID"] and path.stat().st_uid == os.geteuid()
    if not is_same:
        raise CommandError("`docker backup` must run on the engine's host and as the engine's user, usually root.")
    scratch_folder = os.path.realpath(path.with_name("tmp"))
    if os.geteuid():
        join_rootless_engine(client.json("GET", "/backups")["Pid"], scratch_folder)
    return scratch_folder


def _restore(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    restic = Restic(take_variables(os.environ))
    scratch_folder = _join_engine(client)
    restic.check_version()
    choices = Choices(dict(map(_parse_folder, arguments.folder)), arguments.to and absolute(arguments.to))
    wanted = "" if arguments.backup == "latest" else arguments.backup
    backup = read_backup(restic, choose_backup(restic.stored(), arguments.project, arguments.host, wanted))
    layout = lay_out(backup.index, backup.stored.snapshot_id, choices, os.path.realpath)
    restore = Restore(client, restic, backup, choices, layout, scratch_folder)
    plan = restore.plan()
    for line in restore.describe(plan):
        say(line)
    print_warnings(backup.index.differences)
    if plan.refusals:
        raise CommandError("\n".join(["The restore has not begun.", *plan.refusals]))
    confirm(is_confirmed=arguments.yes)
    restore.finish(plan, restore.write(plan))


def _parse_folder(option: str) -> tuple[str, str]:
    """Read `--folder OLD=NEW` or `OLD=`."""
    old, equals, new = option.rpartition("=")
    if not equals or ("/" not in old and new):
        raise CommandError(f"--folder needs `OLD=NEW` or `OLD=`, with the full path that the folder had: {option}")
    return os.path.abspath(old) if "/" in old else old, new and absolute(new)


def _list(_client: Client, _arguments: Namespace) -> None:
    stored = Restic(os.environ).stored()
    backups = sorted(
        (backup for backup in stored if not backup.is_legacy), key=lambda found: (found.host, found.project)
    )
    rows = (
        (
            found.host,
            found.project,
            found.snapshot_id[:8],
            f"{found.time.astimezone():%Y-%m-%d %H:%M}",
            human_size(found.size_bytes),
        )
        for found in backups
    )
    print_table(("HOST", "PROJECT", "BACKUP", "TIME", "SIZE"), rows)
    if len(backups) < len(stored):
        print_warnings(["the repository also has backups of version 0.7, which this version cannot restore."])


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
        Argument("--dry-run", "only make the checks, and print what would be saved, with the sizes"),
    ),
    subcommands=(
        Command("ls", "List the backups in the repository", _list),
        Command(
            "restore",
            "Bring back a project's files, data and images",
            _restore,
            (
                _PROJECT,
                Argument("--backup", "restore this backup instead of the last one", "ID"),
                Argument("--host", "the host whose backup to restore, if several have such a project", "NAME"),
                Argument("--to", "the project's folder (default: the one that it had)", "FILE"),
                Argument("--folder", "move OLD=NEW, or keep OLD= as it is; repeatable", "OLD=NEW", "*"),
                Argument("-y --yes", "do not ask"),
            ),
        ),
        Command("reset", "Stop watching a project's backups, and give up an unfinished restore", _reset, (_PROJECT,)),
    ),
    examples="backup\nbackup --every 1d --exclude ./downloads\nbackup ls\nbackup restore wiki --folder /mnt/photos=",
)


def main() -> int:
    return run_plugin(PLUGIN)
