"""`docker upgrade --all`: repeats the recorded `docker upgrade` of each project (docs/reference/upgrades.md).

This process only decides which projects to take. Each upgrade runs in a child that has become the recorded user, so
nothing reads a project's files, or a user's logins and plugins, with other rights than that user's.
"""

import os
from argparse import Namespace
from collections.abc import Callable, Collection, Mapping, Sequence
from string.templatelib import Template
from typing import Any, NamedTuple
from urllib.parse import quote

from engine.cli.plugins.accounts import account_of
from engine.cli.plugins.all_projects import (
    NAMES_MAX,
    Notice,
    local_client,
    outside_projects,
    report_run,
    writer_of_files,
)
from engine.cli.plugins.backup.index import Deployment
from engine.cli.plugins.backup.project_files import files_in, recorded_deployments
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.compose import ChangedProjectError, compose_options
from engine.cli.plugins.compose_files import default_paths
from engine.cli.plugins.output import print_outcome, say
from engine.cli.plugins.plugin import FAILED
from engine.cli.plugins.projects import COMPOSE, duration_of, service_containers
from engine.lib import shell
from engine.lib.files import is_directory, is_file
from engine.lib.printable import abridged

_OWN_OPTIONS = ("all", "except", "min_age", "dry_run", "run", "parser")
_RUNNING = ("running", "restarting", "paused")

Repeat = Callable[[Client, Namespace, str, Mapping[str, Any]], Any]
"""Runs the upgrade of a project with these arguments and this recorded invocation.

It returns the outcome, with the names of the model's `Services`, and of those that have an `image` and can be `Built`.
"""


class Result(NamedTuple):
    """How the turn of one project has ended. `summary` is its part of the night's message, or ""."""

    exit_code: int = 0
    summary: str = ""
    notice: Notice | None = None


def upgrade_all(client: Client, arguments: Namespace, repeat: Repeat) -> int:
    """Take all projects, report the night, and return the exit code. Raises CommandError."""
    if other := [name for name, value in vars(arguments).items() if value and name not in _OWN_OPTIONS]:
        option = "the name of a service" if other[0] == "service" else f"--{other[0].replace('_', '-')}"
        raise CommandError(f"--all repeats the last `docker upgrade` of each project, so it cannot take {option}.")
    duration_of("--min-age", arguments.min_age)
    projects = client.json("GET", "/projects")
    excepted = getattr(arguments, "except")
    client = local_client(client)
    for name in sorted(set(excepted).difference(projects)):
        say(f"--except names {name}, but there is no such project.")
    results: list[Result] = []
    notices: list[Notice] = []
    for project in (project for project in projects if project not in excepted):
        try:
            result = _take(client, project, arguments, repeat)
        except ConnectionLostError:
            raise
        except (CommandError, OSError) as error:
            say(f"{project}: {error}")
            result = Result(FAILED) if arguments.dry_run else _failed(client, project, str(error))
        results.append(result)
        if result.notice:
            say(result.notice.text)
            notices.append(result.notice)
    for project in projects:  # Also those that were left alone, whose notices would otherwise be told again later.
        texts = (f"In {project}, {sentence}" for sentence in _recorded(client, project)["Pinned"])
        notices += (Notice(text, text, project) for text in texts)
    notices += outside_projects(client)
    if not arguments.dry_run:
        report_run(client, "upgrade", [result.summary for result in results if result.summary], notices)
    return max((result.exit_code for result in results), default=0)


def _recorded(client: Client, project: str) -> Any:
    return client.json("GET", f"/upgrades/{quote(project, safe='')}/record")


def _take(client: Client, project: str, arguments: Namespace, repeat: Repeat) -> Result:
    """Upgrade a project, unless there is a reason to leave it alone. Raises CommandError and OSError."""
    rows = service_containers(client, project)
    record = _recorded(client, project)["Record"]
    if record and record["Online"]:
        return _not_covered(project, "online", "its last upgrade used `--online`")
    if not any(row["State"] in _RUNNING for row in rows):
        return _not_covered(project, "stopped", "all its containers are stopped")
    if record is None or record["Uid"] is None:
        return _without_record(client, project, rows, is_from_elsewhere=bool(record))
    invocation = record["Invocation"]
    # A start creates the folders above a missing bind source again, so the folder alone proves nothing.
    has_files = any(map(is_file, (*invocation["ComposeFiles"], *default_paths(invocation["Folder"]))))
    if not (has_files and is_directory(invocation["Folder"])):
        return _about_moved(project, invocation["Folder"], record)
    files = [*invocation["ComposeFiles"], *invocation["OtherFiles"]]
    if skipped := _about_writable(client, project, invocation["ProjectFolder"], files):
        return skipped
    options = _options_of(record)
    command = _command(invocation["Folder"], options)
    deployments = recorded_deployments(client, rows)
    if deployments and not _real_paths(deployments[0].files) <= _real_paths(invocation["ComposeFiles"]):
        # The recorded options would drop the settings of the file that `compose up` has added since.
        own_options = options[len(invocation["Options"]) :]
        command = t"{_command_for(project, deployments[0])} {own_options}"
    try:
        account = account_of(record["Uid"], invocation["Folder"])
    except CommandError as error:
        return _skipped(project, "user", shell.message(t"its user is gone. {error} As its new owner, run `{command}`."))
    if os.geteuid() not in (0, account.user.pw_uid):
        raise CommandError(f"Only root can upgrade {project} as {account.user.pw_name}.")

    advice = shell.message(t"Check its files, and then run `{command}` as {account.user.pw_name}.")
    # Compose's hash of a service lacks some settings, such as the files of its secrets.
    if deployments and (unread := sorted(_real_paths(deployments[0].files) - _real_paths(files))):
        return _skipped(project, "changed", f"it was deployed with {unread[0]} since its last upgrade. {advice}")

    def attempt() -> Any:
        repeated = arguments.parser.parse_args(options)
        repeated.min_age, repeated.dry_run = arguments.min_age, arguments.dry_run
        try:
            outcome = repeat(client, repeated, project, invocation)
        except ChangedProjectError as error:
            return {"Changed": str(error)}
        print_outcome(outcome)
        return outcome

    answer = account.call(attempt)
    if "Changed" in answer:
        return _skipped(project, "changed", f"{answer['Changed']} {advice}")
    running = {row["Labels"].get(f"{COMPOSE}service", "") for row in rows if row["State"] in _RUNNING}
    notice = _about_other_services(project, sorted(running.difference(answer["Services"])), answer["Built"])
    return Result(answer["ExitCode"], answer.get("Summary", ""), notice)


def _about_moved(project: str, folder: str, record: Mapping[str, Any]) -> Result:
    """Advise commands that name the project, because a folder with another name would get new, empty volumes."""
    recorded = record["Invocation"]["Options"]
    name = [] if "--project-name" in recorded else ["--project-name", project]
    up = t"docker compose {name} {recorded} up -d"
    upgrade = t"docker upgrade {name} {_options_of(record)}"
    advice = shell.message(t"If it was moved, run `{up} && {upgrade}` in its new place.")
    return _skipped(project, "moved", f"its files are gone from {folder}. {advice}")


def _about_other_services(project: str, unknown: Sequence[str], built: Sequence[str]) -> Notice | None:
    """Name the services that get no updates: those that the recorded run lacks, and those that can be built."""
    sentences = []
    if unknown:
        sentences.append(
            f"In {project}, {abridged(unknown, NAMES_MAX)} is not covered, because the last `docker upgrade` lacked "
            "it. Run that command again with its `--profile`, or with a `-f` for each Compose file of the project."
        )
    if built:
        sentences.append(
            f"In {project}, {abridged(built, NAMES_MAX)} is not covered, because it has `build`. "
            "Remove that to get its image from the registry."
        )
    text = " ".join(sentences)
    return Notice(text, text, project) if text else None


def _without_record(client: Client, project: str, rows: Sequence[Any], *, is_from_elsewhere: bool) -> Result:
    """Say how a project gets its record. Labels only word that advice: nothing is run because of them."""
    deployments = [] if is_from_elsewhere else recorded_deployments(client, rows)
    if not deployments:
        return _not_covered(project, "elsewhere", "it is deployed from another host or from a container")
    used = max(deployments, key=lambda deployment: len(deployment.files))
    if skipped := _about_writable(client, project, used.folder, [*used.files, *used.env_files]):
        return skipped
    advice = shell.message(t"As its owner, run `{_command_for(project, used)}`, with any `--profile` that it has.")
    return _skipped(project, "unrecorded", f"no `docker upgrade` of it is recorded. {advice}")


def _command_for(project: str, deployment: Deployment) -> Template:
    """Return the `docker upgrade` for a deployment. It names no default files, so that a later override counts."""
    folder = deployment.folder
    has_default_files = deployment.files == files_in(folder)
    options = Namespace(
        file=[] if has_default_files else deployment.files,
        project_name=[project],
        project_directory=[] if os.path.dirname(deployment.files[0]) == folder else [folder],
        env_file=deployment.env_files,
        profile=[],
    )
    return _command(folder, compose_options(options))


def _real_paths(paths: Sequence[str]) -> set[str]:
    return set(map(os.path.realpath, paths))


def _about_writable(client: Client, project: str, folder: str, files: Collection[str]) -> Result | None:
    """Return the result for a project whose containers can change what Compose would read; None if they cannot."""
    if not (writer := writer_of_files(client, project, folder, files)):
        return None
    advice = (
        "Check that the project's files are as you wrote them. Add `:ro` to that mount, or mount only a folder "
        "without those files. Then run `docker compose up -d` and `docker upgrade`, with the project's options."
    )
    return _skipped(project, "writable", f"{writer}. {advice}")


def _options_of(record: Mapping[str, Any]) -> list[str]:
    options = list(record["Invocation"]["Options"])
    if record["NoRollback"]:
        options.append("--no-rollback")
    if record["Timeout"]:
        options += ("--timeout", record["Timeout"])
    return options


def _command(folder: str, options: Sequence[str]) -> Template:
    return t"cd {folder:path} && docker upgrade {options}"


def _failed(client: Client, project: str, error: str) -> Result:
    """Let the engine raise the project's warning, and send its message at once."""
    try:
        query = {"failure": error.partition("\n")[0]}
        return Result(client.json("POST", f"/upgrades/{quote(project, safe='')}/report", query)["ExitCode"])
    except CommandError:  # The engine is busy with this project.
        return Result(FAILED, f"{project} was not updated: {error}")


def _skipped(project: str, kind: str, reason: str) -> Result:
    text = f"{project} is skipped, because {reason}"
    return Result(notice=Notice(f"{kind} {project}", text, project, is_warning=True))


def _not_covered(project: str, kind: str, reason: str) -> Result:
    return Result(notice=Notice(f"{kind} {project}", f"{project} is not covered, because {reason}.", project))
