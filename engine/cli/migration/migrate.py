"""`ishmaeld migrate` and `migrate-back`: move a host with systemd from Docker to Ishmael, and back.

Each step can be repeated, and a file in the data root says which one is due. So after a failure or a reboot, the same
command continues. At no point can both engines start the containers, or either of them start on half of the data.
docs/internals/design/migration.md has the design.
"""

import abc
import argparse
import contextlib
import fcntl
import json
import os
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import override

import httpx
import msgspec
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef, ReportImport
from engine.cli.migration import checks, conflicts, containers, copies, newer_images, settings, trees, units, volumes
from engine.cli.migration.client import (
    FAILURES,
    check_engine,
    connect,
    get,
    inspect,
    parse_response,
    read_status,
    remove,
    report,
    say,
    texts,
)
from engine.cli.migration.docker_root import Document
from engine.cli.migration.docker_settings import DockerSettings, shown
from engine.cli.migration.importer import Importer
from engine.cli.migration.plan import Plan, make_plan
from engine.cli.migration.progress import FILE, Progress, Step, save, upgrade_records
from engine.cli.migration.records import DockerObject
from engine.cli.migration.source import DockerObjects
from engine.config import options
from engine.config.daemon import ConfigError, DaemonConfig
from engine.daemon import bootstrap
from engine.drivers.linux.host.user_paths import mount_points
from engine.drivers.linux.network import docker_leftovers
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.lib import shell
from engine.lib.errors import DriverError, Rejected, first_of
from engine.lib.files import exists, has_entry, is_directory, names_in
from engine.planning.imports import ImportStatus, import_status

_ERRORS = (ConfigError, Rejected, KeyboardInterrupt, *FAILURES)
_BACK = (Step.GIVE_UP, Step.STOP_ISHMAEL, Step.START_DOCKER)
_DEFAULT_NETWORK = ObjectRef.network("bridge")


def run(arguments: argparse.Namespace, config: DaemonConfig) -> None:
    """Run either command. Raises ConfigError."""
    if os.geteuid() != 0 or config.rootless or not is_directory("/run/systemd/system"):
        raise ConfigError(f"{arguments.command} needs root and systemd; otherwise use `ishmaeld import-docker`")
    with open("/run/ishmael-migration.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError("another migration is running") from error
        direction = _Forward if arguments.command == "migrate" else _Back
        direction(arguments, config).run()


class _Migration(abc.ABC):
    """What both directions share."""

    def __init__(self, arguments: argparse.Namespace, config: DaemonConfig) -> None:
        self._arguments = arguments
        self._config = config
        self._data_root = Path(config.data_root)
        self._file = self._data_root / FILE
        self._settings_file = Path(arguments.config_file)
        self._launcher = Launcher()

    def run(self) -> None:
        try:
            trio.run(self._run)
        except (BaseExceptionGroup, *_ERRORS) as error:
            if not isinstance(first := first_of(error), _ERRORS):
                raise
            message = "Interrupted" if isinstance(first, KeyboardInterrupt) else first
            raise ConfigError(f"{message}. {self._advice()}") from error

    async def _run(self) -> None:
        try:
            with contextlib.suppress(httpx.TransportError):  # Without the records, every volume counts as changed.
                async with _ishmael() as ishmael:
                    await upgrade_records(self._data_root, ishmael)
            await self._continue()
        finally:
            with trio.CancelScope(shield=True):
                await self._launcher.retire(idle_s=0)

    def _advice(self) -> str:
        progress = self._load()
        if progress is None or progress.step is Step.DONE:
            return "Nothing was changed"
        advice = (
            "`ishmaeld migrate-back`"
            if progress.step in _BACK
            else "`ishmaeld migrate`, or give up with `migrate-back`"
        )
        return f"Containers may be down: fix the cause and continue with {advice}"

    @abc.abstractmethod
    async def _continue(self) -> None:
        """Carry out the step that is due, and those after it."""

    async def _stop_containers(self, progress: Progress, socket: str) -> None:
        units.stop(progress.units)  # first, because they start their own containers again
        async with connect(socket) as client:
            present = await containers.inspect_all(client)
            # They may have been started since the checks.
            if (deleted := checks.deleted_by_stop(present)) and not self._arguments.force:
                raise ConfigError(f"stopping {', '.join(deleted)} would delete it (--rm); --force accepts that")
            if progress.step is Step.STOP_DOCKER:
                progress.images = {name: container["Image"] for name, container in present.items()}
                progress.mounts = {name: containers.volume_mounts(container) for name, container in present.items()}
                progress.needs = {name: list(needs) for name, needs in containers.dependencies(present).items()}
                addresses = {name: containers.addresses(present[name]) for name in containers.running(present)}
                progress.addresses = addresses | progress.addresses  # An earlier attempt saw those that were in use.
            progress.containers.update(name for name in containers.running(present) if name not in deleted)
            self._save(progress, progress.step)
            await containers.stop(client, present)

    async def _start_containers(self, progress: Progress, without: Collection[str] = ()) -> None:
        names = progress.containers.difference(without)
        try:
            async with connect(units.DOCKER_SOCKET) as client:
                await containers.start(client, names)
                down = containers.not_running(await containers.inspect_all(client), names)
                say(*(f"Warning: {line}" for line in down))
        finally:
            existing = units.existing(progress.units)
            gone = [unit for unit in progress.units if unit not in existing]
            say(*(f"Warning: {unit} ran before, and no longer exists" for unit in gone))
            units.start(existing)

    async def _start_all(self, progress: Progress, *, gives_up_failures: bool) -> None:
        with _acceptable_with_force(is_accepted=gives_up_failures):
            await self._start_containers(progress)

    def _confirm(self, restarted: Sequence[str], losses: Sequence[str]) -> None:
        say(f"To stop and start again: {', '.join(restarted) or 'nothing'}")
        jobs = (f"{unit} is starting or runs a job, which would be interrupted" for unit in units.busy_with_docker())
        losses = [*losses, *jobs]
        for loss in losses:
            say(f"Warning: {loss}")
        if losses and not self._arguments.force:
            raise ConfigError("Deal with the warnings first, or accept them with --force")

    def _load(self) -> Progress | None:
        """Return the migration that is unfinished or in effect. One ends when its stand-in is deleted."""
        if not exists(self._file):
            return None
        progress = msgspec.json.decode(self._file.read_bytes(), type=Progress)
        needs_stand_in = progress.step not in (Step.STOP_DOCKER, Step.GIVE_UP, Step.START_DOCKER)
        return None if needs_stand_in and not units.has_stand_in() else progress

    def _save(self, progress: Progress, step: Step) -> None:
        progress.step = step
        save(self._file, progress)


class _Forward(_Migration):
    @override
    async def _continue(self) -> None:
        progress = self._load()
        is_dry_run = self._arguments.dry_run
        plan = None
        if progress is None or progress.step is Step.STOP_DOCKER:  # Docker may have been used since the last attempt.
            if progress is not None and not is_dry_run:
                units.start_docker()
            progress, plan = await self._plan(progress)
        if progress.step in _BACK:
            raise ConfigError("the way back to Docker is unfinished")
        if is_dry_run and progress.step is not Step.DONE:
            say(f"Nothing was changed. The next step is `ishmaeld migrate`, which will {progress.step.value}.")
            return
        gives_up_failures = plan is None and self._arguments.force
        if plan is not None:
            await self._stop_docker(progress, plan)
        if progress.step is Step.IMPORT:
            await self._import(progress, gives_up_failures=gives_up_failures)
        if progress.step is Step.START_ISHMAEL:
            await self._start_ishmael(progress, gives_up_failures=gives_up_failures)
            say("Ishmael has taken the place of Docker. `ishmaeld migrate-back` goes back.")
        else:
            say("This host was migrated earlier. Nothing was checked or changed now.")
        say(shell.message(t"Before you delete Docker's data, run `ishmaeld check-import {progress.docker_root}`."))
        if os.environ.get("DOCKER_HOST", "").endswith(units.SOCKET_BESIDE_DOCKER):
            say(f"Ishmael now listens on {units.DOCKER_SOCKET}: run `unset DOCKER_HOST`.")

    async def _plan(self, earlier: Progress | None) -> tuple[Progress, Plan]:
        """Make the dry run, and say what will happen. What an earlier attempt has stopped will be started too."""
        if not units.is_beside_docker() or not units.is_docker_active():
            raise ConfigError(
                "no Docker runs beside Ishmael: run `systemctl start docker`, or use `ishmaeld import-docker`"
            )
        async with connect(units.DOCKER_SOCKET) as docker, _ishmael() as ishmael:
            try:
                await check_engine(ishmael, units.ishmael_socket())
            except httpx.TransportError as error:
                raise ConfigError("Ishmael does not answer: run `systemctl start ishmael`") from error
            await self._check_data_root(ishmael)
            await checks.check_disks(ishmael)
            info = await get(docker, "/info")
            if "name=userns" in info["SecurityOptions"]:
                raise ConfigError("the files of a Docker with userns-remap cannot be imported")
            progress = earlier or Progress(
                step=Step.STOP_DOCKER, docker_root="", containerd_root="", bridges=[], units=[]
            )
            progress.docker_root = info["DockerRootDir"]
            progress.driver = info["Driver"]
            progress.containerd_root = self._arguments.containerd_root or progress.containerd_root
            progress.units = sorted({*progress.units, *units.attached_to_docker()})
            progress.root.check_store()
            source = await DockerObjects.read_confirmed(progress.root, self._launcher, docker)
            own = settings.read(self._settings_file)
            progress.settings = dict(settings.for_migration(own, self._config, source.default_network, info))
            dockers = DockerSettings.of_process(Path("/proc", units.show("docker.service", "MainPID")))
            log_changes = settings.for_logs(own, dockers.values)
            port_changes = settings.for_ports(own, self._settings_file)
            progress.settings |= {**log_changes, **port_changes}
            own = settings.changed(own, progress.settings)
            config = options.with_text(self._arguments, json.dumps(own))
            plan = await make_plan(source, config, docker, ishmael, allows_other_disk=self._arguments.allow_other_disk)
            progress.disks = plan.disks
            moving = sorted({*progress.containers, *containers.running(await containers.inspect_all(docker))})
            plan.warnings += await checks.losses(docker, progress.units)
            plan.warnings += docker_leftovers.lost_with(source.bridges)
            plan.notes += (
                f"Ishmael gets Docker's {key}, {shown(key, new)}, in place of the installation's {shown(key, old)}"
                for key, (old, new) in log_changes.items()
            )
            plan.notes += (
                f"The installation's {key} is removed, so published ports stay open to other hosts, as with Docker"
                for key in port_changes
            )
            await _compare_settings(plan, dockers, options.given(self._arguments, own), docker, ishmael)
            _check_movable(moving, plan, await inspect(ishmael, _DEFAULT_NETWORK) if progress.settings else {})
        say(*(f"Note: {note}" for note in plan.notes))
        self._confirm([*progress.units, *moving], plan.warnings)
        return progress, plan

    async def _check_data_root(self, ishmael: httpx.AsyncClient) -> None:
        in_use = Path((await get(ishmael, "/info"))["DockerRootDir"])
        if trees.real_path(in_use) != trees.real_path(self._data_root):
            raise ConfigError(f"Ishmael still runs on {in_use}, and not on {self._data_root}: restart it")

    async def _stop_docker(self, progress: Progress, plan: Plan) -> None:
        async with connect(units.DOCKER_SOCKET) as docker, _ishmael() as ishmael:
            await remove(ishmael, plan.outdated, forget=False)
            await report(ishmael, ReportImport(resets=True))  # Giving up must remove nothing of an earlier migration.
            self._save(progress, Step.STOP_DOCKER)
            expected = {docker_object.ref for docker_object in plan.source.objects}
            await report(ishmael, ReportImport(unfinished="migrate", reserved=texts(expected.difference(plan.failed))))
            await self._stop_containers(progress, units.DOCKER_SOCKET)
            confirmed = await DockerObjects.read_confirmed(progress.root, self._launcher, docker)
            units.replace_docker()
            last = await DockerObjects.read(progress.root, self._launcher)  # Clients could add objects until now.
            remaining = (
                docker_object for docker_object in confirmed.objects if not confirmed.was_removed(docker_object)
            )
            objects = {docker_object.ref: docker_object for docker_object in (*remaining, *last.objects)}.values()
            moving = [docker_object for docker_object in objects if docker_object.ref not in plan.failed]
            status = await read_status(ishmael)
            beginning = ReportImport(
                unfinished="migrate",
                resets=True,
                reserved=texts(docker_object.ref for docker_object in moving),
                added=texts(
                    [ref for docker_object in moving for ref in docker_object.refs if not await inspect(ishmael, ref)]
                ),
                left_behind=texts(plan.failed),
                runs=status.runs,
                fingerprints=await volumes.fingerprints(self._launcher, self._data_root, status.volumes),
            )
            await report(ishmael, beginning)
        progress.bridges = sorted(confirmed.bridges | last.bridges)
        self._save(progress, Step.IMPORT)

    async def _import(self, progress: Progress, *, gives_up_failures: bool) -> None:
        """Import what the log does not have yet. If objects fail, start what does not need them, and raise."""
        if unmounted := progress.disks.difference(mount_points()):
            raise ConfigError(f"{', '.join(sorted(unmounted))} was mounted when the migration began: mount it again")
        progress.root.check()
        if units.is_beside_docker():
            docker_leftovers.delete_bridges(progress.bridges)
            try:
                docker_leftovers.disable_firewall()
            except DriverError as error:  # The containers must not stay down for that.
                say(f"Warning: Docker's firewall rules may block published ports until the next boot: {error}")
            settings.apply(self._settings_file, progress.settings)
            units.restart_ishmael()
        source = await DockerObjects.read(progress.root, self._launcher)
        async with _ishmael() as ishmael:
            status = await read_status(ishmael)
            left_behind = status.left_behind
            due = [
                docker_object for docker_object in source.objects if status.imported_version(docker_object.ref) is None
            ]
            importer = Importer(source, ishmael, progress.addresses)
            await importer.add_and_record(
                [docker_object for docker_object in due if docker_object.ref not in left_behind], "migrate"
            )
            # Every object that Docker has listed was reserved, and only its arrival has released it.
            missing = (await read_status(ishmael)).reserved.union(importer.failed)
            unread = missing.difference(importer.failed)
            say(*(f"{ref}: failed: it was not found in {progress.docker_root}" for ref in texts(unread)))
            own = await containers.inspect_all(ishmael)
            progress.images |= {name: own[name]["Image"] for name in progress.images.keys() & own.keys()}
            self._save(progress, Step.IMPORT)
            failed = {ref.name for ref in missing if ref.kind is ObjectKind.CONTAINER}
            if missing and not (gives_up_failures and failed.isdisjoint(progress.containers)):
                units.give_socket_to_ishmael()
                await self._start_containers(progress, without=containers.dependents(progress.needs, failed))
                raise ConfigError(
                    f"{', '.join(texts(missing))} could not be imported; everything that does not need that runs"
                )
            await remove(ishmael, missing & status.added, forget=True)
            given_up = texts(missing)
            await report(ishmael, ReportImport(unfinished="migrate", released=given_up, left_behind=given_up))
        self._save(progress, Step.START_ISHMAEL)

    async def _start_ishmael(self, progress: Progress, *, gives_up_failures: bool) -> None:
        units.give_socket_to_ishmael()
        await self._start_all(progress, gives_up_failures=gives_up_failures)
        async with _ishmael() as ishmael:
            await report(ishmael, ReportImport())
            left_behind = (await read_status(ishmael)).left_behind
        say(*(f"Left behind in Docker's data root: {ref}" for ref in texts(left_behind)))
        self._save(progress, Step.DONE)


class _Back(_Migration):
    @override
    async def _continue(self) -> None:
        progress = self._load()
        if progress is None:
            raise ConfigError("this host was not moved with `ishmaeld migrate`")
        gives_up_failures = progress.step is Step.START_DOCKER and self._arguments.force
        if await self._can_give_up(progress):
            progress.step = Step.GIVE_UP
        elif progress.step is not Step.START_DOCKER:
            await self._plan_back(progress)
            progress.step = Step.STOP_ISHMAEL
        if self._arguments.dry_run:
            say(*_about_timers(), "Nothing was changed.")
            return
        if progress.step is Step.STOP_ISHMAEL:
            async with _ishmael() as ishmael:
                await newer_images.save(ishmael, progress.newer_images, self._data_root)
        self._save(progress, progress.step)
        gives_up = progress.step is Step.GIVE_UP
        if gives_up:
            await self._give_up(progress)
        elif progress.step is Step.STOP_ISHMAEL:
            await self._stop_ishmael(progress)
            await self._hand_over(progress)
        self._save(progress, Step.START_DOCKER)
        units.start_docker()
        await self._load_images(progress, gives_up_failures=gives_up_failures)
        await self._start_all(progress, gives_up_failures=gives_up_failures)
        self._file.unlink()
        newer_images.discard(self._data_root)
        if gives_up:
            say("Docker is back, and the attempt is given up.")
        else:
            say(f"Docker is back. What was imported stays in {self._data_root}, and does not start by itself.")
            if progress.newer_images:
                say("To use the images that were copied back, run `docker compose up -d` in their projects now.")
            say(*_about_timers())

    async def _load_images(self, progress: Progress, *, gives_up_failures: bool) -> None:
        async with connect(units.DOCKER_SOCKET) as docker:
            for tag, image_id in progress.newer_images.items():
                with _acceptable_with_force(is_accepted=gives_up_failures):
                    await newer_images.load(docker, tag, image_id, self._data_root)

    async def _can_give_up(self, progress: Progress) -> bool:
        """Whether nobody has used what an unfinished import has added. That can also happen between two attempts."""
        if progress.step is Step.STOP_DOCKER or (progress.step is Step.GIVE_UP and not units.has_stand_in()):
            return True  # The import has not begun.
        if progress.step not in (Step.IMPORT, Step.GIVE_UP) or not units.is_beside_docker():
            return False
        try:
            async with _ishmael() as ishmael:
                added = (await read_status(ishmael)).added
                used = await conflicts.used_since(self._launcher, ishmael, self._data_root)
        except httpx.TransportError:
            return False
        if not added:  # They are removed already, or version 0.3.0 has imported them and kept no record.
            return progress.step is Step.GIVE_UP
        return used.isdisjoint({*added, _DEFAULT_NETWORK})

    async def _give_up(self, progress: Progress) -> None:
        """Remove what the attempt has imported. Ishmael's own containers keep running."""
        settings.apply(self._settings_file, progress.settings, backwards=True)
        try:
            units.restart_ishmael()
            async with _ishmael() as ishmael:
                await remove(ishmael, (await read_status(ishmael)).added, forget=True)
                await report(ishmael, ReportImport(resets=True))
        except (ConfigError, httpx.HTTPError) as error:
            if not self._arguments.force:
                raise ConfigError(f"{error}. --force starts Docker all the same") from error
            say(f"Warning: Ishmael may still have some of Docker's objects and bridges: {error}")

    async def _plan_back(self, progress: Progress) -> None:
        if not shutil.which("dockerd"):
            raise ConfigError("dockerd is not installed")
        progress.root.check()
        if progress.step is Step.DONE:
            progress.units = []
        progress.units = sorted({*progress.units, *units.attached_to_docker()})
        try:
            async with _ishmael() as ishmael:
                await checks.check_disks(ishmael)
                status = await read_status(ishmael)
                own = await containers.inspect_all(ishmael)
                source = await DockerObjects.read(progress.root, self._launcher)
                known = {**own, **await newer_images.taken_down(ishmael, own, source.objects)}
                losses = await checks.losses(ishmael, progress.units)
                losses = [*losses, *checks.left_in_ishmael(known, progress.images)]
                losses += [*await checks.other_devices(ishmael, source), *checks.other_binds(own, source.objects)]
                image_copies = await self._plan_images(progress, ishmael, known)
        except httpx.TransportError:
            image_copies = []
            status = ImportStatus()
            own = {}
            loss = "Ishmael does not answer, so the volumes are checked only later, Docker gets no newer images, "
            loss += "and you must start the containers"
            losses = [] if progress.step is Step.STOP_ISHMAEL else [loss]  # An earlier attempt has stopped it.
        if progress.step is Step.DONE:
            # A progress file of version 0.4.0 can list containers that were stopped but not imported.
            absent = progress.containers.difference(own) if status.recorded.imported else ()
            progress.containers = {
                name for name in absent if status.imported_version(ObjectRef.container(name)) is None
            }
        targets, unmatched = checks.match_volumes(own, progress.mounts)
        progress.targets |= targets
        losses += [*unmatched, *await self._plan_copies(progress, status, image_copies)]
        self._confirm([*progress.units, *containers.running(own)], losses)

    async def _plan_images(
        self, progress: Progress, ishmael: httpx.AsyncClient, own: containers.Containers
    ) -> list[copies.Copy]:
        """Choose and print the images that Docker gets, and return their copies. Raises ConfigError."""
        stopped_earlier = () if progress.step is Step.DONE else progress.containers
        progress.newer_images = newer_images.needed(own, progress.images, {*containers.running(own), *stopped_earlier})
        if progress.newer_images:
            say(f"Images to copy back: {', '.join(progress.newer_images)}")
        return await newer_images.plan(ishmael, progress.newer_images, self._data_root, progress.root.path)

    async def _plan_copies(self, progress: Progress, status: ImportStatus, images: Sequence[copies.Copy]) -> list[str]:
        """Print the table of the volumes to copy back, and return warnings. Raises ConfigError if one cannot be."""
        due = await self._due_copies(progress, status)
        planned: list[copies.Copy] = []
        warnings: list[str] = []
        for due_volume in due.values():
            copy, *set_aside = await due_volume.plan()
            planned += [copy, *set_aside]
            warnings += (
                f"the {old.subject} leave their disk, for {old.target}" for old in set_aside if old.leaves_disk
            )
            ref = ObjectRef.volume(due_volume.data.parent.name)
            warnings += (
                f"{path} shows the newer {ref} only after you mount it again" for path in due_volume.stale_mounts()
            )
        replaced = {volume.data for volume in due.values()}
        for name in sorted({*status.volumes, *(data.parent.name for data in replaced)}):
            ref = ObjectRef.volume(name)
            data = progress.root.volume_data(name)
            version = status.imported_version(ref)
            if not version or version == await trees.fingerprint(self._launcher, data):
                continue
            if data in replaced:
                warnings.append(f"{ref} has changed in Docker too, or its disk is missing; those files are set aside")
            elif progress.step is not Step.STOP_ISHMAEL:  # An earlier attempt may have copied it.
                warnings.append(f"{ref} has changed only in Docker, which starts on those files and not on Ishmael's")
        if due:
            say(*copies.table(planned), f"Volumes to copy back, which get a new date in Docker: {', '.join(due)}")
        copies.check_room([*planned, *images])
        return warnings

    async def _due_copies(self, progress: Progress, status: ImportStatus) -> dict[str, volumes.CopyBack]:
        """Return the copies of the volumes that are newer than Docker's or that it lacks, by their names in Ishmael."""
        due = {}
        changed = await volumes.changed(self._launcher, self._data_root, status)
        for name in status.volumes:
            if name not in changed and status.imported_version(ObjectRef.volume(name)) is None:
                continue  # Ishmael had it before the migration.
            source = volumes.data_of(self._data_root, name)
            data = progress.root.volume_data(progress.targets.get(name, name))
            # A volume whose import is incomplete is empty, and must replace nothing.
            was_imported = name in status.recorded.fingerprints and exists(data.parent)
            has_files = bool(names_in(source))
            is_newer = name in changed and (was_imported or has_files)
            # It is new, or Docker's files were deleted to make room.
            is_lacking = not names_in(data) if has_files else exists(source) and not has_entry(data)
            is_shared = exists(source) and exists(data) and source.samefile(data)
            if (is_newer or is_lacking) and not is_shared and name not in progress.targets.values():
                due[name] = volumes.CopyBack(self._launcher, source, data)
        volumes.check_separate(due.values())
        return due

    async def _stop_ishmael(self, progress: Progress) -> None:
        with contextlib.suppress(httpx.TransportError):  # The teardown stops the containers too.
            async with _ishmael() as ishmael:
                await report(ishmael, ReportImport(unfinished="migrate-back"))
                await self._stop_containers(progress, units.ishmael_socket())
                # Otherwise the next start of Ishmael would run them a second time.
                for name, container in (await containers.inspect_all(ishmael)).items():
                    if container["HostConfig"]["RestartPolicy"]["Name"] not in ("", "no"):
                        body = {"RestartPolicy": {"Name": "no"}}
                        parse_response(await ishmael.post(f"/containers/{name}/update", json=body))
        units.take_socket_from_ishmael()
        settings.apply(self._settings_file, progress.settings, backwards=True)

    async def _hand_over(self, progress: Progress) -> None:
        """Free Docker's networks, and copy the volumes back. The engine is stopped, so this process opens its log."""
        progress.root.check()
        objects = (await DockerObjects.read(progress.root, self._launcher)).objects
        async with contextlib.AsyncExitStack() as stack:
            try:
                engine = await stack.enter_async_context(bootstrap.unserved(self._config))
            except ConfigError as error:
                if not self._arguments.force:
                    raise ConfigError(f"{error}. If no container runs any more, --force goes on") from error
                say(f"Warning: containers of Ishmael may still run, and all volumes are copied back: {error}")
                await self._copy_without_log(progress, objects)
                return
            await engine.yield_networks(
                {
                    "bridge",
                    *(docker_object.name for docker_object in objects if docker_object.kind is ObjectKind.NETWORK),
                }
            )
            await engine.teardown()
            store = engine.store
            cause = Cause(actor="ishmaeld migrate-back", correlation="migration")
            status = import_status(store.docker_import, store.views)
            for name, copy in (await self._due_copies(progress, status)).items():
                fingerprint = await trees.fingerprint(self._launcher, copy.source)
                await _copy_back(copy)
                await store.log.execute(ReportImport(fingerprints={name: fingerprint}), cause=cause)
            # From now on Docker has the originals again, also of the volumes that it has just got.
            objects = (await DockerObjects.read(progress.root, self._launcher)).objects
            ending = ReportImport(
                resets=True,
                added=texts(ref for docker_object in objects for ref in docker_object.refs),
                runs=status.runs,
                fingerprints=store.docker_import.fingerprints,
            )
            await store.log.execute(ending, cause=cause)

    async def _copy_without_log(self, progress: Progress, objects: Sequence[DockerObject]) -> None:
        elsewhere = {
            docker_object.name
            for docker_object in objects
            if docker_object.kind is ObjectKind.VOLUME and not docker_object.is_plain_volume
        }
        names = [name for name in names_in(self._data_root / "volumes") if name not in elsewhere]
        status = ImportStatus(volumes=tuple(name for name in names if exists(volumes.data_of(self._data_root, name))))
        for copy in (await self._due_copies(progress, status)).values():
            await _copy_back(copy)


@contextlib.contextmanager
def _acceptable_with_force(*, is_accepted: bool) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        if not is_accepted:
            raise ConfigError(f"{error}. With --force, the next attempt accepts that") from error
        say(f"Warning: {error}")


def _about_timers() -> list[str]:
    timers = list(units.enabled_timers())
    return (
        [shell.message(t"These timers do not work with Docker. Turn them off: `systemctl disable --now {timers}`")]
        if timers
        else []
    )


async def _copy_back(copy: volumes.CopyBack) -> None:
    copies.check_room(await copy.plan())  # The volume may have changed only after the plan.
    say(f"volume {copy.data.parent.name}: {await copy.run()}")


async def _compare_settings(
    plan: Plan,
    dockers: DockerSettings,
    own: Mapping[str, object],
    docker: httpx.AsyncClient,
    ishmael: httpx.AsyncClient,
) -> None:
    """Add to the plan how the running dockerd differs from Ishmael, whose settings are from `options.given`."""
    info = await get(docker, "/info")
    plan.warnings += dockers.lost(own)
    plan.warnings += dockers.lost_proxies(own, info, await get(ishmael, "/info"))
    plan.warnings += (
        f"{path} applies only to Docker: see `systemctl edit ishmael`" for path in units.changes_to_docker()
    )
    defaults = dockers.changed_defaults(own, info["ServerVersion"])
    if "ip6tables" in defaults and any(network["EnableIPv6"] for network in await get(docker, "/networks")):
        plan.warnings.append(defaults.pop("ip6tables"))  # It would open ports, so it needs consent.
    plan.notes += defaults.values()


def _ishmael() -> httpx.AsyncClient:
    return connect(units.ishmael_socket())


def _check_movable(running: Sequence[str], plan: Plan, own_default_network: Document) -> None:
    """Raise ConfigError for containers that would be down afterwards, or that keep Ishmael's bridge from changing."""
    if stuck := [f"{ref}: {plan.failed[ref]}" for ref in map(ObjectRef.container, running) if ref in plan.failed]:
        say(*(f"Warning: {line}" for line in plan.warnings))  # They have the cause, such as a missing setting.
        raise ConfigError(f"a running container cannot be imported ({'; '.join(stuck)}). Repair or stop it")
    if names := ", ".join(endpoint["Name"] for endpoint in own_default_network.get("Containers", {}).values()):
        raise ConfigError(
            shell.message(
                t"Ishmael's default network gets the addresses of Docker's: first disconnect {names} from it, with "
                t"`docker -H unix://{units.SOCKET_BESIDE_DOCKER} network disconnect bridge NAME`"
            )
        )
