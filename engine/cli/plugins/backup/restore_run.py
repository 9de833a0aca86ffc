"""One run of `docker backup restore`, for one project or for all of a host (docs/guides/project-backups.md).

All that exists is examined before the first write, so the restore of one project never refuses that of another.
"""

import os
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import NamedTuple

from engine.cli.plugins.backup.choice import FoundBackup, backups_of, read_backup, with_ids
from engine.cli.plugins.backup.configuration import INDEX_NAME, HostIndex, configuration_of, restore_configuration
from engine.cli.plugins.backup.containers import PLACEHOLDER
from engine.cli.plugins.backup.index import Image
from engine.cli.plugins.backup.plan import Choices, RestorePlan, check_choices, lay_out, share_out
from engine.cli.plugins.backup.restic import HOST_BACKUP, Restic, Stored
from engine.cli.plugins.backup.restore import Restore
from engine.cli.plugins.backup.save import path_of
from engine.cli.plugins.backup.save_all import ALL_PROJECTS
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.plugin import FAILED
from engine.cli.plugins.projects import containers_with
from engine.lib import shell

_RESUMABLE = timedelta(days=30)


class RestoreOptions(NamedTuple):
    """The options of the command. `host` may be "" if there is only one, and `backup_ids` may have `latest`."""

    choices: Choices
    host: str
    backup_ids: Sequence[str]
    is_confirmed: bool
    should_start: bool


def in_order_of_names(images: Mapping[str, Sequence[Image]]) -> list[str]:
    """Sort projects so that a name which meant several images goes to the one that most of them ran. Pure."""
    users = Counter((name, image.image_id) for found in images.values() for image in found for name in image.names)
    winners = {name: image_id for (name, image_id), _ in reversed(users.most_common())}

    def needs_other_image(project: str) -> bool:
        return any(winners[name] != image.image_id for image in images[project] for name in image.names)

    return sorted(images, key=needs_other_image)


class RestoreRun:
    """Methods return the exit code, and raise CommandError and OSError for what is not the fault of one project.

    Args:
        scratch_folder: A folder in the engine's data root.
    """

    def __init__(self, client: Client, restic: Restic, options: RestoreOptions, scratch_folder: str) -> None:
        self._client = client
        self._restic = restic
        self._options = options
        self._scratch_folder = scratch_folder
        self._failures: dict[str, str] = {}
        self._restores: dict[str, Restore] = {}
        self._plans: dict[str, RestorePlan] = {}
        """The projects that were restored by an earlier run have none."""

    def restore_project(self, project: str) -> int:
        stored = [backup for backup in self._restic.stored() if backup.project == project]
        named = with_ids(stored, [wanted for wanted in self._options.backup_ids if wanted != "latest"]).get(project)
        backups = backups_of(stored, project, self._options.host or (named.host if named else ""))
        chosen = with_ids(backups, self._options.backup_ids).get(project)
        self._plan([read_backup(self._restic, backups, chosen)], (), Restore.awaits_start)
        if self._failures:
            raise CommandError(f"The restore has not begun.\n{self._failures[project]}")
        self._confirm()
        self._write()
        return self._finish()

    def restore_host(self) -> int:
        """Restore the projects of a host's last run, and those that were backed up since.

        The backups of a project that was removed or renamed can be months old, and may have the paths of a present one.
        """
        stored = self._backups_of_host()
        last_run = backups_of(stored, HOST_BACKUP, "")[-1]
        index = self._restic.read_index(last_run, INDEX_NAME, HostIndex)
        newest = {backup.project: backup for backup in stored if backup.project != HOST_BACKUP}
        chosen = with_ids(stored, self._options.backup_ids)
        projects = {*index.projects, *(name for name in newest if newest[name].time > last_run.time)}
        projects.update(name for name in chosen if "latest" not in self._options.backup_ids)
        backups = []
        for project in projects:
            with self._containing(project):
                backups.append(read_backup(self._restic, backups_of(stored, project, ""), chosen.get(project)))
        outdated = {backup.project: backup for backup, _ in backups if backup.time < last_run.time}
        self._plan(sorted(backups, key=lambda found: found[0].time), outdated, lambda _: True)
        print_warnings(
            f"{name} was not saved by the last `docker backup --all`. Its backup is older, from {outdated[name].when}."
            for name in outdated
        )
        present = configuration_of(self._client.json("GET", "/backups")["ConfigFile"])
        beside = f"{present}.restored-{last_run.snapshot_id[:8]}"
        if index.configuration:
            say(f"The engine's configuration is restored to {beside}.")
        for name in sorted(newest.keys() - projects):
            command = shell.command(t"docker backup restore --host {last_run.host} {name}")
            say(
                f"{name} is not restored, because it no longer existed at the last `docker backup --all`. "
                f"To restore its backup from {newest[name].when}, run `{command}`."
            )
        self._print_failures("cannot be restored")
        self._confirm()
        self._client.post_json(path_of(ALL_PROJECTS, "/restore"), {"Key": stored[-1].snapshot_id})
        self._write()
        if index.configuration:
            with self._containing("The configuration"):
                restore_configuration(self._restic, last_run, index, beside, self._scratch_folder)
                say(f"The old configuration is in {beside}. Copy what you need to {present}, except `data-root`.")
        for sentence in index.about_left_out():
            say(sentence)
        if not (exit_code := self._finish()):
            self._client.json("POST", path_of(ALL_PROJECTS, "/finish"), {"key": stored[-1].snapshot_id})
        return exit_code

    def _backups_of_host(self) -> list[Stored]:
        """Leave out the backups since a restore that is unfinished or not started. This host may have made them."""
        stored = self._restic.stored()
        host = backups_of(stored, HOST_BACKUP, self._options.host)[-1].host
        stored = [backup for backup in stored if backup.host == host and not backup.is_legacy]
        state = self._client.post_json(path_of(ALL_PROJECTS, "/check"), {})
        awaits_start = self._options.should_start and not self._client.json("GET", "/containers/json")
        last_id = state["Key"] or (state["RestoredKey"] if awaits_start else "")
        recent = (backup for backup in stored if stored[-1].time - backup.time < _RESUMABLE)
        last = next((backup for backup in recent if backup.snapshot_id == last_id), stored[-1])
        if last.time < stored[-1].time:
            say(
                f"Continuing an earlier restore, which uses the backups made up to {last.when}. "
                "To cancel that restore and use newer backups, run `docker backup reset --all`."
            )
        return [backup for backup in stored if backup.time <= last.time]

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
            self._restores.pop(project, None)

    def _plan(
        self, backups: Sequence[FoundBackup], outdated: Collection[str], may_go_on: Callable[[Restore], bool]
    ) -> None:
        """Make and print the plans. `may_go_on` says whether a project that is restored already is no refusal."""
        choices, layouts = self._options.choices, {}
        check_choices([index for _, index in backups], choices)
        found = {stored.project: (stored, index) for stored, index in backups}
        for project, (stored, index) in found.items():
            with self._containing(project):
                layouts[project] = lay_out(index, stored.snapshot_id, choices, os.path.realpath)
        for project, layout in sorted(share_out(layouts, outdated).items()):
            with self._containing(project):
                restore = Restore(self._client, self._restic, *found[project], layout, self._scratch_folder)
                plan = restore.plan()
                if not plan.refusals:
                    self._plans[project] = plan
                    for line in restore.describe(plan):
                        say(line)
                    print_warnings(restore.warnings(plan))
                elif restore.was_finished() and may_go_on(restore):
                    say(f"{project} was restored from this backup before, and its data is left as it is.")
                else:
                    raise CommandError("\n".join(plan.refusals))
                self._restores[project] = restore

    def _confirm(self) -> None:
        if self._options.is_confirmed:
            return
        if not (sys.stdin.isatty() and sys.stdout.isatty()):
            raise CommandError("The restore has not begun. To confirm it without a terminal, add `--yes`.")
        print("Restore it? [y/N] ", end="", flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise CommandError("The restore was cancelled.")

    def _write(self) -> None:
        """Write all data before any image, so that a registry that is slow or has gone keeps no data from its owner."""
        restores = self._restores
        for project, plan in self._plans.items():
            with self._containing(project):
                say(f"Restoring the files of {project}.")
                restores[project].write_data(plan)
        for project in in_order_of_names({name: restore.index.images for name, restore in restores.items()}):
            with self._containing(project):
                say(f"Restoring the images of {project}.")
                restores[project].write_images()
        # No network gets another subnet before all have had the chance to get their own.
        for may_change_subnet in (False, True):
            for restore in restores.values():
                for name in restore.missing("networks"):
                    try:
                        restore.containers.create_network(name, may_change_subnet=may_change_subnet)
                    except CommandError as error:
                        if may_change_subnet:
                            restore.problems.append(f"The network {name} cannot be created. {error}")
        self._create_containers()
        for project in self._plans.keys() & restores.keys():
            with self._containing(project):
                restores[project].finish()

    def _create_containers(self) -> None:
        """Create those that are missing. Some need others, also of other projects, so this repeats while that helps."""
        rows = {row["Names"][0].removeprefix("/"): row for row in containers_with(self._client)}
        saved = [(restore, found) for restore in self._restores.values() for found in restore.index.containers]
        for _, container in saved:
            if container.blueprint and rows.get(container.name, {}).get("Command", "").startswith(PLACEHOLDER):
                self._client.json("DELETE", f"/containers/{rows.pop(container.name)['Id']}")
        pending = [(restore, found) for restore, found in saved if found.name not in rows]
        errors: dict[str, str] = {}
        count = len(pending) + 1
        while len(pending) < count:
            count = len(pending)
            for restore, container in [pair for pair in pending if pair[1].blueprint]:
                try:
                    restore.containers.create(container)
                    pending.remove((restore, container))
                except CommandError as error:
                    errors[container.name] = str(error)
        for restore, container in pending:
            if container.blueprint:
                restore.problems.append(f"{container.name} cannot be created. {errors[container.name]}")
            if container.blueprint or (container.service and container.anonymous):
                with self._containing(restore.index.project):
                    restore.containers.create_placeholder(container)

    def _finish(self) -> int:
        """Start the projects if that is asked for, and say how each has ended."""
        restores, should_start = self._restores, self._options.should_start
        for project, restore in list(restores.items()):
            with self._containing(project):
                restore.problems += restore.check()
                restore.problems += restore.lacking_data() if should_start and restore.has_blueprints else ()
        for restore in restores.values():
            failed = ((path, name) for path, name in restore.suppliers().items() if name in self._failures)
            restore.problems += (
                f"{path} was not restored, because it is in the backup of {name}, which could not be restored."
                for path, name in failed
            )
        ready = (found for restore in restores.values() if not restore.problems for found in restore.index.containers)
        names = [container.name for container in ready if container.saved.get("ShouldRun") and should_start]
        errors = self._client.post_json("/backups/start", names) if names else {}
        for project, restore in restores.items():
            if restore.index.unsaved:
                say(f"The backup of {project} does not have: {', '.join(restore.index.unsaved)}.")
            for line in _result(restore, errors, should_start=should_start):
                say(line)
        self._print_failures("is not restored")
        is_undone = (found.problems or (should_start and found.index.version == 2) for found in restores.values())
        return FAILED if self._failures or errors or any(is_undone) else 0

    def _print_failures(self, verdict: str) -> None:
        for project, failure in sorted(self._failures.items()):
            say(f"{project} {verdict}:")
            for line in failure.splitlines():
                say(f"  {line}")


def _result(restore: Restore, errors: Mapping[str, str], *, should_start: bool) -> Iterator[str]:
    index = restore.index
    project = index.project
    if restore.problems:
        yield f"The files and data of {project} are restored, but it cannot be started yet:"
        yield from (f"  {problem}" for problem in (*restore.problems, "Then run this command again."))
    elif failed := [found.name for found in index.containers if found.name in errors]:
        yield f"{project} is restored, but some of its containers are not running:"
        yield from (f"  {name}: {errors[name]}" for name in failed)
    elif not index.containers:
        yield f"{project} is restored."
    elif not restore.has_blueprints:
        where = " on a swarm" if ":" in project else ""
        yield (
            f"The data of {project} is restored, but the backup does not have the settings of its containers. "
            f"Deploy {project} again{where}, under the same name, and it will use the restored data."
        )
    elif not any(container.saved.get("ShouldRun") for container in index.containers):
        yield f"{project} is restored. It is not started, because it was not running when the backup was made."
    else:
        yield (
            f"{project} is restored, and runs."
            if should_start
            else f"{project} is restored. To start it, repeat this command with `--start`."
        )
