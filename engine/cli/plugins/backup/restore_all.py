"""`docker backup restore --all`: brings back the projects of one host (docs/reference/backups.md).

All that exists is examined before the first write, so the restore of one project never refuses that of another.
"""

import os
import traceback
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from engine.cli.plugins.backup.configuration import configuration_of, read_host_index, restore_configuration
from engine.cli.plugins.backup.index import Image
from engine.cli.plugins.backup.plan import Choices, RestorePlan, check_choices, lay_out, share_out
from engine.cli.plugins.backup.restic import HOST_BACKUP, Restic, Stored
from engine.cli.plugins.backup.restore import FoundBackup, Restore, confirm, read_backup
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.plugin import FAILED
from engine.lib import shell


class Selection(NamedTuple):
    """The backups from which a host is restored.

    Attributes:
        restored: The newest backup of each project that is restored, oldest first.
        removed: The newest backup of each project that the host no longer had.
        missing: The projects that the host had, and that have no backup.
    """

    restored: Sequence[Stored]
    removed: Sequence[Stored]
    missing: Sequence[str]


def choose_host_backup(stored: Sequence[Stored], host: str) -> Stored:
    """Return the newest backup of a host's configuration. `host` may be "". Raises CommandError."""
    runs = [backup for backup in stored if backup.project == HOST_BACKUP and host in ("", backup.host)]
    if not runs:
        advice = "Restore each project by its name; `docker backup ls` lists them"
        raise CommandError(f"The repository has no run of `docker backup --all`{host and f' on {host}'}. {advice}.")
    if len(hosts := sorted({backup.host for backup in runs})) > 1:
        raise CommandError(f"The repository has several hosts. Choose one with `--host`: {', '.join(hosts)}.")
    return runs[-1]


def select_backups(stored: Sequence[Stored], last_run: Stored, projects: Sequence[str]) -> Selection:
    """Choose the projects of a host's last run, and those that were backed up since. Pure.

    The backups of a project that was removed or renamed can be months old, and may have the paths of a present one.
    """
    of_host = (backup for backup in stored if backup.host == last_run.host and not backup.is_legacy)
    newest = {backup.project: backup for backup in of_host if backup.project != HOST_BACKUP}
    backups = sorted(newest.values(), key=lambda backup: backup.time)
    restored = [backup for backup in backups if backup.project in projects or backup.time > last_run.time]
    removed = [backup for backup in backups if backup not in restored]
    return Selection(restored, removed, sorted(set(projects).difference(newest)))


def in_order_of_names(images: Mapping[str, Sequence[Image]]) -> list[str]:
    """Sort projects so that a name which meant several images goes to the one that most of them ran. Pure."""
    users = Counter((name, image.image_id) for found in images.values() for image in found for name in image.names)
    winners = {name: image_id for (name, image_id), _ in reversed(users.most_common())}

    def needs_other_image(project: str) -> bool:
        return any(winners[name] != image.image_id for image in images[project] for name in image.names)

    return sorted(images, key=needs_other_image)


class HostRestore:
    """One run of the command. Methods raise CommandError and OSError for what is not the fault of one project.

    Args:
        scratch_folder: A folder in the engine's data root.
    """

    def __init__(self, client: Client, restic: Restic, choices: Choices, scratch_folder: str) -> None:
        self._client = client
        self._restic = restic
        self._choices = choices
        self._scratch_folder = scratch_folder
        self._failures: dict[str, str] = {}

    def run(self, host: str, *, is_confirmed: bool) -> int:
        """Restore all projects of a host, which may be "" if there is only one. Return the exit code."""
        stored = self._restic.stored()
        last_run = choose_host_backup(stored, host)
        index = read_host_index(self._restic, last_run)
        selection = select_backups(stored, last_run, index.projects)
        self._failures = dict.fromkeys(selection.missing, "The repository has no backup of it.")
        outdated = {backup.project: backup for backup in selection.restored if backup.time < last_run.time}
        restores = self._prepare(selection.restored, outdated)
        plans = self._plan(restores)
        print_warnings(
            f"the last run has not saved {project}. Its backup is of {backup.time.astimezone():%Y-%m-%d %H:%M}."
            for project, backup in outdated.items()
        )
        present = configuration_of(self._client.json("GET", "/backups")["ConfigFile"])
        beside = f"{present}.restored-{last_run.snapshot_id[:8]}"
        if index.configuration:
            say(f"The engine's configuration is restored to {beside}.")
        for backup in selection.removed:
            when = f"Its last backup is of {backup.time.astimezone():%Y-%m-%d}"
            command = shell.command(t"docker backup restore --host {backup.host} {backup.project}")
            say(f"{backup.project} is left out, because it no longer had containers. {when}: `{command}`.")
        self._print_failures("cannot be restored")
        confirm(is_confirmed=is_confirmed)
        missing_images = self._write(restores, plans)
        if index.configuration:
            with self._containing("The configuration"):
                restore_configuration(self._restic, last_run, index, beside, self._scratch_folder)
                say(f"The old configuration is in {beside}. Copy what you need to {present}, except `data-root`.")
        return self._finish(restores, plans, missing_images)

    @contextmanager
    def _containing(self, project: str) -> Iterator[None]:
        """Note the failure of a block for one project, and go on."""
        try:
            yield
        except ConnectionLostError:
            raise
        except Exception as error:
            if not isinstance(error, CommandError | OSError):
                traceback.print_exc()
            self._failures[project] = str(error)

    def _prepare(self, selected: Sequence[Stored], outdated: Collection[str]) -> dict[str, Restore]:
        backups: dict[str, FoundBackup] = {}
        layouts = {}
        for stored in selected:
            with self._containing(stored.project):
                backup = backups[stored.project] = read_backup(self._restic, stored)
                layouts[stored.project] = lay_out(backup.index, stored.snapshot_id, self._choices, os.path.realpath)
        check_choices([backup.index for backup in backups.values()], self._choices)
        return {
            project: Restore(self._client, self._restic, backups[project], self._choices, layout, self._scratch_folder)
            for project, layout in sorted(share_out(layouts, outdated).items())
        }

    def _plan(self, restores: Mapping[str, Restore]) -> dict[str, RestorePlan]:
        """Print and return the plans. One that still has refusals is that of a project which is restored already."""
        plans = {}
        for project, restore in restores.items():
            with self._containing(project):
                plan = restore.plan()
                if not plan.refusals:
                    for line in restore.describe(plan):
                        say(line)
                elif restore.was_finished():
                    say(f"{project} was restored from its last backup before, and is left as it is.")
                else:
                    raise CommandError("\n".join(plan.refusals))
                print_warnings(restore.index.differences)
                plans[project] = plan
        return plans

    def _write(self, restores: Mapping[str, Restore], plans: Mapping[str, RestorePlan]) -> dict[str, list[Image]]:
        """Write the data of all projects, and then their images. Return the images that each restored one lacks."""
        projects = in_order_of_names({project: restores[project].index.images for project in plans})
        for project in (project for project in projects if not plans[project].refusals):
            with self._containing(project):
                say(f"Project {project}:")
                restores[project].write_data(plans[project])
        missing_images = {}
        for project in (project for project in projects if project not in self._failures):
            with self._containing(project):
                say(f"Project {project}:")
                restore = restores[project]
                missing_images[project] = restore.write_images() if plans[project].refusals else restore.complete()
        return missing_images

    def _finish(
        self,
        restores: Mapping[str, Restore],
        plans: Mapping[str, RestorePlan],
        missing_images: Mapping[str, Sequence[Image]],
    ) -> int:
        """Say how to start each project, or why it must not be started yet."""
        commands, problem_count = [], 0
        redeploy = "Deploy it as you did before, under the same name."
        for project in sorted(missing_images, key=lambda name: restores[name].index.joins_other_projects):
            restore = restores[project]
            start = None
            with self._containing(project):
                start = restore.check(plans[project], missing_images[project], tries_homes=True)
            if start is None:
                continue
            problems = [*start.problems, *_about_suppliers(restore.suppliers(), self._failures)]
            if restore.index.unsaved:
                say(f"The backup of {project} does not have: {', '.join(restore.index.unsaved)}.")
            if problems:
                problem_count += 1
                say(f"The files and data of {project} are restored, but do not start it yet.")
                last_line = "Then run this command again, which says how to start it." if start.command else redeploy
                for problem in (*problems, last_line):
                    say(f"  {problem}")
            elif start.command:
                commands.append(start.command)
            else:
                say(f"{project} is restored without Compose files. {redeploy}")
        self._print_failures("is not restored")
        if commands:
            say("These projects are restored. Start them with:")
        for command in commands:
            say(f"  {command}")
        return FAILED if self._failures or problem_count else 0

    def _print_failures(self, verdict: str) -> None:
        for project, failure in sorted(self._failures.items()):
            say(f"{project} {verdict}:")
            for line in failure.splitlines():
                say(f"  {line}")


def _about_suppliers(suppliers: Mapping[str, str], failures: Mapping[str, str]) -> Iterator[str]:
    for path, project in suppliers.items():
        if project in failures:
            yield f"{path} comes from the backup of {project}, which is not restored."
