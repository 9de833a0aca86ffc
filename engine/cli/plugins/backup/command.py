"""The command line of `docker backup` (docs/guides/project-backups.md)."""

import os
import signal
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from engine.cli.plugins.all_projects import local_client
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.namespace import join_rootless_engine
from engine.cli.plugins.backup.plan import Choices, check_choices, lay_out
from engine.cli.plugins.backup.project_files import find_files, project_name
from engine.cli.plugins.backup.restic import Restic, take_variables
from engine.cli.plugins.backup.restore import Restore, choose_backup, confirm, read_backup
from engine.cli.plugins.backup.restore_all import HostRestore
from engine.cli.plugins.backup.save import Job, back_up, path_of, print_plan, report_failure
from engine.cli.plugins.backup.save_all import ALL_PROJECTS, Night, back_up_all
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import PROJECT_OPTIONS, compose_options
from engine.cli.plugins.output import print_table, print_warnings, say
from engine.cli.plugins.plugin import Argument, Command, run_plugin
from engine.cli.plugins.projects import absolute, duration_of, projects_in_folder
from engine.lib.files import has_entry
from engine.lib.gocompat.units import human_size


def _back_up(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    variables = take_variables(os.environ)
    if arguments.all:
        raise SystemExit(_back_up_all(client, arguments, variables))
    if arguments.dry_run:
        _join_engine(client)
        print_plan(client, _job(client, project_name(client, arguments), arguments, 0))
        return
    project, every_ns = "", 0
    with _saying_that_it_failed():
        try:
            every_ns = duration_of("--every", arguments.every)
            project = project_name(client, arguments)
            scratch_folder = _join_engine(client)
            restic = _repository(variables)
            job = _job(client, project, arguments, every_ns)
        except BaseException as error:
            with suppress(CommandError):
                for name in [project] if project else projects_in_folder(client, arguments):
                    report_failure(client, name, error, every_ns)
            raise
        back_up(client, restic, job, scratch_folder)


def _back_up_all(client: Client, arguments: Namespace, variables: Mapping[str, str]) -> int:
    if options := compose_options(arguments):
        raise CommandError(f"--all finds the files of each project by itself, so it cannot take {options[0]}.")
    every_ns = 0
    with _saying_that_it_failed():
        try:
            every_ns = duration_of("--every", arguments.every)
            client = local_client(client)
            scratch_folder = _join_engine(client)
            restic = None if arguments.dry_run else _repository(variables)
            excluded = [os.path.realpath(value) if "/" in value else value for value in _excluded(client, arguments)]
            return back_up_all(client, Night(restic, excluded, every_ns, scratch_folder))
        except BaseException as error:
            if not arguments.dry_run:
                report_failure(client, ALL_PROJECTS, error, every_ns)
            raise


@contextmanager
def _saying_that_it_failed() -> Iterator[None]:
    try:
        yield
    except (CommandError, OSError) as error:
        raise CommandError(f"The backup has failed: {error}") from error


def _repository(variables: Mapping[str, str]) -> Restic:
    restic = Restic(variables)
    restic.check_version()
    return restic


def _job(client: Client, project: str, arguments: Namespace, every_ns: int) -> Job:
    return Job(project, find_files(client, project, arguments), _excluded(client, arguments), every_ns)


def _excluded(client: Client, arguments: Namespace) -> list[str]:
    """Return the values of `--exclude` as names of volumes and absolute paths."""

    def source_of(value: str) -> str:
        is_volume = "/" not in value and not has_entry(value) and objects.find(client, "volumes", value)
        return value if is_volume else absolute(value)

    return list(map(source_of, arguments.exclude))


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
    project = _project_or_all(arguments)
    if arguments.all and (arguments.to or arguments.backup):
        raise CommandError("--to and --backup are about one project, so --all cannot take them.")
    variables = take_variables(os.environ)
    scratch_folder = _join_engine(client)
    restic = _repository(variables)
    choices = Choices(dict(map(_parse_folder, arguments.folder)), arguments.to and absolute(arguments.to))
    if arguments.all:
        host_restore = HostRestore(client, restic, choices, scratch_folder)
        raise SystemExit(host_restore.run(arguments.host, is_confirmed=arguments.yes))
    wanted = "" if arguments.backup == "latest" else arguments.backup
    backup = read_backup(restic, choose_backup(restic.stored(), project, arguments.host, wanted))
    check_choices([backup.index], choices)
    layout = lay_out(backup.index, backup.stored.snapshot_id, choices, os.path.realpath)
    restore = Restore(client, restic, backup, choices, layout, scratch_folder)
    plan = restore.plan()
    for line in restore.describe(plan):
        say(line)
    print_warnings(backup.index.differences)
    if refusals := [*plan.refusals, *restore.about_taken_names()]:
        raise CommandError("\n".join(["The restore has not begun.", *refusals]))
    confirm(is_confirmed=arguments.yes)
    restore.write_data(plan)
    restore.finish(plan, restore.complete())


def _project_or_all(arguments: Namespace) -> str:
    if bool(arguments.project) == arguments.all:
        raise CommandError("Give either the name of a project, or --all.")
    return arguments.project or ALL_PROJECTS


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
            found.project or "(configuration)",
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
    client.json("DELETE", path_of(_project_or_all(arguments)))
    expected = "runs of `docker backup --all`" if arguments.all else f"a backup or a restore of {arguments.project}"
    say(f"The engine no longer expects {expected}. The repository is unchanged.")


_PROJECT = Argument("project", "the name of a Compose project", "PROJECT", "?")
PLUGIN = Command(
    "backup",
    "Back up a Compose project with restic, or restore it",
    _back_up,
    (
        *PROJECT_OPTIONS,
        Argument("--all", "save every project, and the engine's configuration"),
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
                Argument("--all", "restore all projects of a host, and put its configuration beside the present one"),
                Argument("--backup", "restore this backup instead of the last one", "ID"),
                Argument("--host", "the host whose backup to restore, if several have such a project", "NAME"),
                Argument("--to", "the project's folder (default: the one that it had)", "FILE"),
                Argument("--folder", "move OLD=NEW, or keep OLD= as it is; repeatable", "OLD=NEW", "*"),
                Argument("-y --yes", "do not ask"),
            ),
        ),
        Command(
            "reset",
            "Stop watching a project's backups, and give up an unfinished restore",
            _reset,
            (_PROJECT, Argument("--all", "stop watching the runs of `docker backup --all`")),
        ),
    ),
    examples="backup\nbackup --all --every 1d --exclude /srv/downloads\nbackup ls\nbackup restore --all\n"
    "backup restore wiki --folder /mnt/photos=",
)


def main() -> int:
    return run_plugin(PLUGIN)
