"""`docker backup --all`: saves every project, and the engine's configuration (docs/reference/backups.md).

Nobody watches it, and it runs as root. So the containers say what the data is. Compose reads a project's files only as
their owner, and can add nothing to a backup but single files which that user can read.
"""

import os
import traceback
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from engine.cli.plugins import compose_model
from engine.cli.plugins.accounts import account_of
from engine.cli.plugins.all_projects import NAMES_MAX, Notice, outside_projects, report_run, writer_of_files
from engine.cli.plugins.backup.configuration import configuration_of, save_configuration
from engine.cli.plugins.backup.index import Deployment
from engine.cli.plugins.backup.project_files import ProjectFiles, read_files, recorded_deployments, unread_files
from engine.cli.plugins.backup.restic import HOST_BACKUP, Restic
from engine.cli.plugins.backup.save import Job, back_up, path_of, print_plan, report_failure, unsaved_files
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.compose import LOCAL_FILES_ONLY
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.plugin import FAILED
from engine.cli.plugins.projects import COMPOSE, first_containers, service_containers
from engine.formats.project.inventory import Category, Inventory
from engine.formats.project.listing import with_reason
from engine.lib.files import is_file
from engine.lib.printable import abridged

ALL_PROJECTS = "--all"
"""The name under which the engine records the end of the whole run, and watches for the next."""


class Night(NamedTuple):
    """The options of a run.

    Attributes:
        restic: The repository; None for a dry run.
        excluded: The values of `--exclude`: names of volumes, and real paths.
        every_ns: The interval at which runs are due; 0 keeps the one that was set before.
        scratch_folder: A folder in the engine's data root.
    """

    restic: Restic | None
    excluded: Sequence[str]
    every_ns: int
    scratch_folder: str


def back_up_all(client: Client, night: Night) -> int:
    """Take all projects, report the run, and return the exit code.

    Raises:
        CommandError, OSError: The engine or the repository cannot be used. No project is at fault then.
    """
    engine = client.json("GET", "/backups")
    # A backup that never ends is recorded as failed when the run is killed. It then holds up no good one again.
    projects: list[str] = client.json("GET", "/projects")
    projects.sort(key=lambda name: (name in engine["Failed"], engine["EndedAt"].get(name, 0)))
    if not projects:  # The host may be waiting for its restore, which needs the last list of its projects.
        say("Nothing was backed up, because no Compose project has containers.")
        return 0
    configuration = configuration_of(engine["ConfigFile"])
    backup_id = night.restic and save_configuration(night.restic, configuration, projects, night.scratch_folder)[:8]
    inventories: dict[str, Inventory] = {}
    notices: list[Notice] = []
    for project in projects:
        if (taken := _take(client, project, night)) is not None:
            job, inventories[project] = taken
            notices += _about_gaps(job, inventories[project])
    failed = sorted(set(projects).difference(inventories))
    excluded = {
        entry.source for found in inventories.values() for entry in found if entry.category is Category.EXCLUDED
    }
    if not failed:
        print_warnings(f"--exclude {value} has left nothing out." for value in night.excluded if value not in excluded)
    notices += outside_projects(client)
    if night.restic is None:
        say(f"This was a dry run. A backup would also save {configuration}.")
    else:
        notices += _about_removed(client, night.restic, projects)
        report_run(client, "backup", (), notices)
        client.post_json(path_of(ALL_PROJECTS, "/report"), {"BackupId": backup_id, "Every": night.every_ns})
        say(f"The engine's configuration and {len(inventories)} of {len(projects)} projects are backed up.")
    if failed:
        say(f"Failed: {abridged(failed, NAMES_MAX)}.")
    return FAILED if failed else 0


def _take(client: Client, project: str, night: Night) -> tuple[Job, Inventory] | None:
    """Back up one project. Return None if that has failed, which the engine then reports."""
    say(f"Project {project}:")
    job = None
    try:
        job = Job(project, _find_files(client, project), night.excluded, is_for_all=True)
        if night.restic is None:
            return job, print_plan(client, job)
        return job, back_up(client, night.restic, job, night.scratch_folder)
    except ConnectionLostError:
        raise
    except Exception as error:
        if not isinstance(error, CommandError | OSError):
            traceback.print_exc()
        if night.restic and job is None:
            report_failure(client, project, error)
        say(f"The backup of {project} has failed: {error}")
        return None


def _find_files(client: Client, project: str) -> ProjectFiles | None:
    """Return the files that the containers name, with what Compose adds if it can be asked; None if they are gone."""
    rows = service_containers(client, project)
    upgraded = _of_last_upgrade(client, project)
    if not (recorded := recorded_deployments(client, rows) or upgraded):
        return None
    # A container with fewer files may come from a careless `up`. If the last upgrade had the same, they were meant.
    is_confirmed = bool(upgraded) and upgraded[0].files == recorded[0].files
    used = recorded[0] if is_confirmed else max(recorded, key=lambda deployment: len(deployment.files))
    known = unread_files(used, recorded)
    folder = known.deployment.folder
    unknown = f"files outside {folder} that only the Compose files name, such as env files"
    if writer := writer_of_files(client, project, folder, [*known.compose_files, *known.env_files]):
        warning = f"Check the Compose files and env files of {project} before you start it, because {writer}."
        return replace(known, unknown=[f"{unknown} ({writer})"], warnings=[warning])
    own_volumes = {volume["Name"] for volume in _volumes(client) if _project_of(volume) == project}

    def read() -> object:
        os.environ.update(LOCAL_FILES_ONLY)
        return msgspec.to_builtins(
            _without_new_data(read_files(client, project, known, rows), known, rows, own_volumes)
        )

    try:
        account = account_of(os.stat(known.deployment.files[0]).st_uid, folder)
        files = msgspec.convert(account.call(read), ProjectFiles)
    except CommandError as error:
        return replace(known, unknown=[f"{unknown} (their owner cannot read them: {str(error).rstrip('.')})"])
    variables = {"HOME": account.user.pw_dir, "USER": account.user.pw_name}
    return replace(files, deployment=replace(files.deployment, owner_variables=variables))


def _of_last_upgrade(client: Client, project: str) -> list[Deployment]:
    """Return the files of a project's recorded `docker upgrade`. Its containers do not know if its folder has moved."""
    record = client.json("GET", f"/upgrades/{quote(project, safe='')}/record")["Record"]
    if record is None or record["Uid"] is None or record["Invocation"] is None:
        return []
    invocation = record["Invocation"]
    files = invocation["ComposeFiles"]
    options = pairwise(invocation["Options"])
    env_files = [os.path.join(invocation["Folder"], path) for option, path in options if option == "--env-file"]
    deployment = Deployment(folder=invocation["ProjectFolder"], files=files, env_files=env_files)
    return [deployment] if files and all(map(is_file, (*files, *env_files))) else []


def _without_new_data(
    files: ProjectFiles, known: ProjectFiles, rows: Sequence[Any], own_volumes: set[str]
) -> ProjectFiles:
    """Keep only those further paths that are the project's own volumes, or single files that this user can read.

    A container may have written a file that the Compose file includes, and so named any path of the host.
    """
    absent = files.services.keys() - first_containers(rows).keys()
    named = {*files.env_files, *(path for name in absent for path in compose_model.bound_paths(files.model, name))}
    further = {path for path in named.difference(known.env_files) if os.access(path, os.R_OK) and is_file(path)}
    unreadable = sorted(set(files.env_files) - further - set(known.env_files))
    services = {}
    for name, service in files.services.items():
        mounts = {path: mount for path, mount in service["Mounts"].items() if mount["Source"] in own_volumes}
        helpers = [(path, mount) for path, mount in service["HelperMounts"] if mount["Source"] in own_volumes]
        services[name] = {**service, "Mounts": mounts, "HelperMounts": helpers}
    return replace(
        files,
        env_files=sorted({*known.env_files, *further}),
        services=services,
        unsaved_services={**files.unsaved_services, **dict.fromkeys(absent, "which has no container")},
        unknown=[*files.unknown, *(f"{path} (the owner of the Compose file cannot read it)" for path in unreadable)],
    )


def _about_gaps(job: Job, inventory: Inventory) -> Iterator[Notice]:
    """Yield what a backup lacks without the user's choice, and without a warning."""
    unused = (with_reason(entry) for entry in inventory if entry.category is Category.UNUSED)
    if gaps := [*unsaved_files(inventory, job), *unused]:
        text = f"The backup of {job.project} does not have: {', '.join(gaps)}."
        advice = "" if job.files else " If you have moved them, run `docker upgrade` in their new folder."
        yield Notice(text, text + advice, job.project)


def _about_removed(client: Client, restic: Restic, projects: Sequence[str]) -> Iterator[Notice]:
    """Name the projects without containers that have volumes or earlier backups, as after `compose down`."""
    with_backups = {stored.project for stored in restic.stored() if stored.host == restic.host} - {HOST_BACKUP}
    with_volumes = set(filter(None, map(_project_of, _volumes(client))))
    for project in sorted((with_backups | with_volumes).difference(projects)):
        text = f"{project} is not covered, because it has no containers."
        say(text)
        yield Notice(f"removed {project}", text, project)


def _volumes(client: Client) -> Sequence[Mapping[str, Any]]:
    return client.json("GET", "/volumes")["Volumes"] or ()


def _project_of(volume: Mapping[str, Any]) -> str:
    return str((volume["Labels"] or {}).get(f"{COMPOSE}project", ""))
