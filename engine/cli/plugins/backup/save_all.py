"""`docker backup --all`: saves every project, and the engine's configuration (docs/guides/project-backups.md)."""

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from engine.cli.plugins.backup.configuration import HostIndex, configuration_of, save_configuration
from engine.cli.plugins.backup.project_files import NO_FILES
from engine.cli.plugins.backup.restic import HOST_BACKUP, Restic
from engine.cli.plugins.backup.save import Options, Result, back_up, path_of
from engine.cli.plugins.client import Client
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.plugin import FAILED
from engine.formats.project.inventory import OTHER_VOLUMES, Category, LeftOut
from engine.formats.project.listing import with_reason
from engine.formats.project.messages import Notice, TimerReport

ALL_PROJECTS = "--all"
"""The name under which the engine records the end of the whole run, and watches for the next."""


def back_up_all(client: Client, engine: Mapping[str, Any], options: Options) -> int:
    """Take all projects, report the run, and return the exit code. `engine` is the answer to `GET /backups`.

    Raises:
        CommandError, OSError: The engine or the repository cannot be used. No project is at fault then.
    """
    # A backup that never ends is recorded as failed when the run is killed. It then holds up no good one again.
    projects = sorted(engine["Projects"], key=lambda name: (name in engine["Failed"], engine["EndedAt"].get(name, 0)))
    index = HostIndex(projects=projects, left_out={name: LeftOut(why) for name, why in engine["LeftOut"].items()})
    for sentence in index.about_left_out():
        say(sentence)
    if not projects:  # The host may be waiting for its restore, which needs the last list of its projects.
        say("Nothing was backed up, because the engine has no project, no long-running container and no named volume.")
        return 0
    configuration, restic = configuration_of(engine["ConfigFile"]), options.restic
    backup_id = restic and save_configuration(restic, configuration, index, options.scratch_folder)[:8]
    paths = [os.path.realpath(value) if "/" in value else value for value in options.excluded]
    results = {}
    for project in projects:
        say(f"Project {project}:")
        if result := back_up(client, project, options._replace(excluded=paths, every_ns=0)):
            results[project] = result
    failed = sorted(name for name in projects if name not in results or results[name].has_failed)
    entries = [(name, entry) for name, result in results.items() for entry in result.inventory]
    excluded = {entry.source for _, entry in entries if entry.category is Category.EXCLUDED}
    if not failed:
        print_warnings(
            f"--exclude {value} has no effect, because it matches nothing that would be backed up."
            for value in paths
            if value not in excluded
        )
    if restic is None:
        say(f"This was a dry run. A backup would also save {configuration}.")
    else:
        report = TimerReport(notices=[*_about_gaps(results), *_about_removed(restic, projects)])
        client.post_json("/timers/backup/report", msgspec.to_builtins(report))
        client.post_json(path_of(ALL_PROJECTS, "/report"), {"BackupId": backup_id, "Every": options.every_ns})
        say(f"The engine's configuration and {len(projects) - len(failed)} of {len(projects)} projects are backed up.")
    if incomplete := sorted({name for name, entry in entries if entry.is_undecided}.difference(failed)):
        say(f"The backups of these projects are incomplete: {', '.join(incomplete)}.")
    if failed:
        say(f"The backups of these projects have failed: {', '.join(failed)}.")
    return FAILED if failed else 0


def _about_gaps(results: Mapping[str, Result]) -> Iterator[Notice]:
    """Yield what the backups lack without the user's choice, and without a warning."""
    for project, result in results.items():
        unused = (with_reason(entry) for entry in result.inventory if entry.category is Category.UNUSED)
        if gaps := [*result.gaps, *unused]:
            text = f"The backup of {project} does not have: {', '.join(gaps)}."
            advice = " If you have moved the Compose files, run `docker upgrade --force-recreate` in their new folder."
            yield Notice(text, text + (advice if NO_FILES in gaps else ""), project)


def _about_removed(restic: Restic, projects: Sequence[str]) -> Iterator[Notice]:
    """Name the projects that have backups but no longer containers, as after `compose down`."""
    with_backups = {stored.project for stored in restic.stored() if stored.host == restic.host}
    for project in sorted(with_backups - {HOST_BACKUP, OTHER_VOLUMES, *projects}):
        text = (
            f"{project} no longer has containers, so its folders are not saved. "
            f"Its named volumes are saved in the backup {OTHER_VOLUMES}."
        )
        say(text)
        yield Notice(f"removed {project}", text, project)
