"""The command line of `docker backup` (docs/guides/project-backups.md)."""

import os
import signal
from argparse import Namespace
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import Deployment
from engine.cli.plugins.backup.namespace import join_rootless_engine
from engine.cli.plugins.backup.plan import Choices
from engine.cli.plugins.backup.project_files import recorded_deployments
from engine.cli.plugins.backup.restic import Restic, take_variables
from engine.cli.plugins.backup.restore_run import RestoreOptions, RestoreRun
from engine.cli.plugins.backup.save import Options, back_up, path_of, report_failure
from engine.cli.plugins.backup.save_all import ALL_PROJECTS, back_up_all
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import PROJECT_OPTIONS, Compose, compose_options
from engine.cli.plugins.compose_files import files_of_run
from engine.cli.plugins.launch import SUMMARIES
from engine.cli.plugins.output import print_table, print_warnings, say
from engine.cli.plugins.plugin import FAILED, Argument, Command
from engine.cli.plugins.projects import absolute, duration_of, projects_in_folder, service_containers
from engine.lib import shell
from engine.lib.files import has_entry, is_file
from engine.lib.gocompat.units import human_size


def _back_up(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    variables = take_variables(os.environ)
    if arguments.all and (named := compose_options(arguments)):
        raise CommandError(
            f"--all finds the files of each project by itself, so it cannot be combined with {named[0]}."
        )
    project, every_ns = ALL_PROJECTS if arguments.all else "", 0
    try:
        every_ns = duration_of("--every", arguments.every)
        project = project or _project_name(client, arguments)
        engine, scratch_folder = _join_engine(client)
        restic = None if arguments.dry_run else _repository(variables)
        given = None if arguments.all else _given_files(client, project, arguments)
        excluded, writable = _excluded(client, arguments), engine["WritableFolders"]
        options = Options(restic, excluded, every_ns, scratch_folder, writable, arguments.all, given)
        if arguments.all:
            exit_code = back_up_all(client, engine, options)
        else:
            result = back_up(client, project, options)
            exit_code = FAILED if result is None or result.has_failed else 0
    except BaseException as error:
        with suppress(CommandError):
            for name in [project] if project else projects_in_folder(client, arguments):
                if not arguments.dry_run:
                    report_failure(client, name, error, every_ns)
        if isinstance(error, CommandError | OSError):
            raise CommandError(f"The backup has failed: {error}") from error
        raise
    raise SystemExit(exit_code)


def _project_name(client: Client, arguments: Namespace) -> str:
    """Return the name of the project that the options or the working directory stand for."""
    if arguments.project_name:
        return str(arguments.project_name[-1])
    name: str = Compose(client, arguments).model()["name"]
    deployed = projects_in_folder(client, arguments)
    if deployed and not service_containers(client, name):
        raise CommandError(
            shell.message(t"The project in this folder has the name {deployed[0]}: add `-p {deployed[0]}`.")
        )
    return name


def _given_files(client: Client, project: str, arguments: Namespace) -> Deployment | None:
    """Return the files that the options name, or those of this folder if the project was moved here."""
    is_named = arguments.file or arguments.env_file or arguments.project_directory
    is_known = arguments.project_name or any(recorded_deployments(client, service_containers(client, project)))
    if is_known and not is_named:
        return None
    folder, files = files_of_run(Compose(client, arguments), arguments)
    given = Deployment(folder=folder, files=tuple(files), env_files=tuple(map(absolute, arguments.env_file)))
    return given if files and all(map(is_file, files)) else None


def _repository(variables: Mapping[str, str]) -> Restic:
    restic = Restic(variables)
    restic.check_version()
    return restic


def _excluded(client: Client, arguments: Namespace) -> list[str]:
    """Return the values of `--exclude` as names of volumes and absolute paths."""

    def source_of(value: str) -> str:
        is_volume = "/" not in value and not has_entry(value) and objects.find(client, "volumes", value)
        return value if is_volume else absolute(value)

    return list(map(source_of, arguments.exclude))


def _join_engine(client: Client) -> tuple[Mapping[str, Any], str]:
    """Get the engine's view of files and their owners.

    Returns:
        Its answer to `GET /backups`, and the real path of its folder for temporary files.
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
    engine = client.json("GET", "/backups")
    if os.geteuid():
        join_rootless_engine(engine["Pid"], scratch_folder)
    return engine, scratch_folder


def _restore(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    project = _project_or_all(arguments)
    if arguments.all and arguments.to:
        raise CommandError("--to sets the folder of a single project, so it cannot be combined with --all.")
    variables = take_variables(os.environ)
    _, scratch_folder = _join_engine(client)
    choices = Choices(dict(map(_parse_folder, arguments.folder)), arguments.to and absolute(arguments.to))
    options = RestoreOptions(choices, arguments.host, arguments.backup, arguments.yes, arguments.start)
    run = RestoreRun(client, _repository(variables), options, scratch_folder)
    raise SystemExit(run.restore_host() if arguments.all else run.restore_project(project))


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
        (b.host, b.project or "(configuration)", b.snapshot_id[:8], b.when, human_size(b.size_bytes), b.group)
        for b in backups
    )
    print_table(("HOST", "PROJECT", "BACKUP", "TIME", "SIZE", "GROUP"), rows)
    if len(backups) < len(stored):
        print_warnings(["the repository also has backups of version 0.7, which this version cannot restore."])


def _reset(client: Client, arguments: Namespace) -> None:
    if group := client.json("DELETE", path_of(_project_or_all(arguments)))["Group"]:
        say(
            f"The warning about data that has disappeared from {arguments.project} is cleared. "
            f"`docker backup ls` lists its new backups under the group {group}. "
            "The older backups stay in the repository until you delete them."
        )
        return
    expected = (
        "runs of `docker backup --all`"
        if arguments.all
        else f"backups of {arguments.project}, or about an unfinished restore"
    )
    say(f"The engine no longer warns about missed {expected}. No backup was deleted.")


_PROJECT = Argument("project", "the name of a project, as `docker backup ls` shows it", "PROJECT", "?")
PLUGIN = Command(
    "backup",
    SUMMARIES["backup"],
    _back_up,
    (
        *PROJECT_OPTIONS,
        Argument(
            "--all", "back up all projects, long-running containers and named volumes, and the engine's configuration"
        ),
        Argument(
            "--exclude", "do not back up this volume, or this folder or file of the host; repeatable", "PATH", "*"
        ),
        Argument(
            "--every",
            "how often backups are expected, such as 1d; the engine warns if none succeeds for twice that time",
            "DURATION",
        ),
        Argument("--dry-run", "only run the checks, and print what would be saved, with the sizes"),
    ),
    subcommands=(
        Command("ls", "List the backups in the repository", _list),
        Command(
            "restore",
            "Bring back a project's files, data, images and containers",
            _restore,
            (
                _PROJECT,
                Argument(
                    "--all",
                    "restore all projects of a host, and put the saved engine configuration next to the current one",
                ),
                Argument("--start", "start the containers that were running when the backup was made"),
                Argument(
                    "--backup",
                    "restore the backup with this id instead of the project's newest backup; repeatable",
                    "ID",
                    "*",
                ),
                Argument(
                    "--host", "restore the backup that this host has made, if several hosts use the repository", "NAME"
                ),
                Argument("--to", "restore the project's folder to this path (default: its original path)", "FILE"),
                Argument(
                    "--folder",
                    "restore the folder OLD to the path NEW; "
                    "with an empty NEW, do not restore OLD and keep what is there; repeatable",
                    "OLD=NEW",
                    "*",
                ),
                Argument("-y --yes", "do not ask for confirmation"),
            ),
        ),
        Command(
            "reset",
            "Clear the warning that data of a project has disappeared. "
            "If there is none, stop warning about its missed backups, and cancel its unfinished restore",
            _reset,
            (_PROJECT, Argument("--all", "stop warning about missed runs of `docker backup --all`")),
        ),
    ),
    examples="backup\nbackup --all --every 1d --exclude /srv/downloads\nbackup ls\nbackup restore --all --start\n"
    "backup restore wiki --folder /mnt/photos=",
)
