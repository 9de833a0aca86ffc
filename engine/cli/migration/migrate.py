"""`ishmaeld migrate` and `migrate-back`: move a host with systemd from Docker to Ishmael, and back.

Each step can be repeated, and a file in the data root says which one is due. So after a failure or a reboot, the same
command continues. At no point can both engines start the containers, or either of them start on half of the data.
docs/internals/design/migration.md has the design.
"""

from __future__ import annotations

import argparse
import contextlib
import enum
import fcntl
import json
import os
import shutil
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import httpx
import msgspec
import trio

from engine.cli.migration import checks, containers, dry_run, importer, records, settings, units, volumes
from engine.cli.migration.docker_root import DockerRoot, Document
from engine.cli.migration.importer import DockerObjects, Importer, connect, inspect, parse_response, report, say
from engine.config import options
from engine.config.daemon import ConfigError, DaemonConfig
from engine.daemon import bootstrap
from engine.drivers.linux import libc
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.lib.errors import Rejected, first_of

FILE = "migration.json"
FILE_AFTER_RETURN = "migration-ended.json"
"""The last state of a migration from which the host has gone back. It tells a further one what is out of date."""
_ERRORS = (ConfigError, Rejected, KeyboardInterrupt, *importer.FAILURES)


class Step(enum.Enum):
    """What a migration does next. The last three are the way back."""

    STOP_DOCKER = "stop Docker"
    IMPORT = "import"
    START_ISHMAEL = "start Ishmael"
    DONE = "done"
    GIVE_UP = "remove what was imported"
    STOP_ISHMAEL = "stop Ishmael"
    START_DOCKER = "start Docker"


_BACK = (Step.GIVE_UP, Step.STOP_ISHMAEL, Step.START_DOCKER)


class Progress(msgspec.Struct, kw_only=True):
    """The state of a migration.

    Attributes:
        containerd_root: "" for the default.
        bridges: The bridges that Docker has created.
        units: The units to start at the end.
        containers: The names of the containers to start at the end.
        images: The names of Docker's containers, each with its image's id, which the import may change.
        volumes: The fingerprint of each volume in Ishmael, from when Docker had the same files.
        mounts: The volumes of each of Docker's containers, by their paths in it.
        targets: For an anonymous volume that was created again in Ishmael, the one that Docker has in its place.
        addresses: See `importer.Addresses`.
        needs: For each of Docker's containers, those that must start before it.
        settings: The changes of daemon.json.
        imported: The labels of the objects that Ishmael did not have before, such as `volume data`.
        left_behind: The reasons by the labels of the objects that stay in Docker's data root.
        stopped_at: When Docker was turned off, in ns.
    """

    step: Step
    docker_root: str
    containerd_root: str
    bridges: list[str]
    units: list[str]
    containers: set[str] = set()
    images: dict[str, str] = {}
    volumes: dict[str, str] = {}
    mounts: dict[str, dict[str, str]] = {}
    targets: dict[str, str] = {}
    addresses: dict[str, dict[str, list[str]]] = {}
    needs: dict[str, list[str]] = {}
    settings: dict[str, tuple[Any, Any]] = {}
    imported: set[str] = set()
    left_behind: dict[str, str] = {}
    stopped_at: int = 0

    @property
    def root(self) -> DockerRoot:
        containerd = Path(self.containerd_root).resolve() if self.containerd_root else None
        return DockerRoot(Path(self.docker_root).resolve(), containerd)


def run(arguments: argparse.Namespace, config: DaemonConfig) -> None:
    """Run either command. Raises ConfigError."""
    if os.geteuid() != 0 or config.rootless or not os.path.isdir("/run/systemd/system"):
        raise ConfigError(f"{arguments.command} needs root and systemd; otherwise use `ishmaeld import-docker`")
    with open("/run/ishmael-migration.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError("another migration is running") from error
        _Migration(arguments, config).run()


class _Migration:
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
            await (self._forward() if self._arguments.command == "migrate" else self._back())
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

    async def _forward(self) -> None:
        progress = self._load()
        is_retry = progress is not None and progress.step is not Step.STOP_DOCKER
        outdated: Collection[str] = ()
        if progress is None or not is_retry:  # Docker may have been used since the last attempt.
            if progress is not None and not self._arguments.dry_run:
                units.start_docker()
            progress, outdated = await self._plan(progress)
        if progress.step in _BACK:
            raise ConfigError("the way back to Docker is unfinished")
        if self._arguments.dry_run and progress.step is not Step.DONE:
            say(f"Nothing was changed. The next step is `ishmaeld migrate`, which will {progress.step.value}.")
            return
        gives_up_failures = is_retry and self._arguments.force
        if progress.step is Step.STOP_DOCKER:
            await self._stop_docker(progress, outdated)
        if progress.step is Step.IMPORT:
            await self._import(progress, gives_up_failures=gives_up_failures)
        if progress.step is Step.START_ISHMAEL:
            await self._start_ishmael(progress, gives_up_failures=gives_up_failures)
        say("Ishmael has taken the place of Docker. `ishmaeld migrate-back` goes back.")
        if os.environ.get("DOCKER_HOST", "").endswith(units.SOCKET_BESIDE_DOCKER):
            say(f"It now listens on {units.DOCKER_SOCKET}: run `unset DOCKER_HOST`.")
        for label, reason in progress.left_behind.items():
            say(f"Left behind in Docker's data root: {label}: {reason}")
        async with _ishmael() as ishmael:
            say(*(f"Warning: {line}" for line in await checks.binds_into(ishmael, progress.root.path)))

    async def _plan(self, earlier: Progress | None) -> tuple[Progress, list[str]]:
        """Make the dry run, and say what will happen. What an earlier attempt has stopped will be started too.

        Returns:
            The first state, and the labels of Ishmael's objects that an earlier migration has left.
        """
        if not units.is_beside_docker() or not units.is_docker_active():
            raise ConfigError(
                "no Docker runs beside Ishmael: run `systemctl start docker`, or use `ishmaeld import-docker`"
            )
        async with connect(units.DOCKER_SOCKET) as docker, _ishmael() as ishmael:
            await importer.check_engine(ishmael, units.ishmael_socket())
            info = parse_response(await docker.get("/info"))
            if "name=userns" in info["SecurityOptions"]:
                raise ConfigError("the files of a Docker with userns-remap cannot be imported")
            progress = earlier or Progress(
                step=Step.STOP_DOCKER, docker_root="", containerd_root="", bridges=[], units=[]
            )
            progress.docker_root = info["DockerRootDir"]
            progress.containerd_root = self._arguments.containerd_root or progress.containerd_root
            progress.units = sorted({*progress.units, *units.attached_to_docker()})
            progress.root.check_store()
            source = await DockerObjects.read(progress.root, self._launcher)
            outdated = await self._outdated(source, ishmael)
            await checks.check_room(docker, self._data_root)
            own = settings.read(self._settings_file)
            progress.settings = dict(settings.for_migration(own, self._config, source.default_network, info))
            own = settings.changed(own, progress.settings)
            tried = await dry_run.try_import(source, options.with_text(self._arguments, json.dumps(own)), ishmael)
            progress.left_behind = tried.failed
            moving = sorted({*progress.containers, *containers.running(await containers.inspect_all(docker))})
            _check_movable(moving, tried.failed, await inspect(ishmael, "network bridge") if progress.settings else {})
            say(*(f"Note: {note}" for note in tried.notes))
            self._confirm([*progress.units, *moving], [
                *(f"{label} cannot be imported, and stays behind: {reason}" for label, reason in tried.failed.items()),
                *(f"{label} is left in Ishmael from an earlier migration, and is replaced" for label in outdated),
                *tried.warnings,
                *await checks.losses(docker, progress.units),
                *await checks.binds_into(docker, progress.root.path),
                *settings.lost(settings.read(settings.DOCKERS_FILE), own),
                *(f"{path} applies only to Docker: see `systemctl edit ishmael`" for path in units.changes_to_docker()),
            ])  # fmt: skip
        return progress, outdated

    async def _outdated(self, source: DockerObjects, ishmael: httpx.AsyncClient) -> list[str]:
        """Return what Ishmael still has of an earlier migration, and has not used since.

        Raises:
            ConfigError: Another object has a name that the import needs.
        """
        taken = []
        for each in source.objects:
            same_image = await inspect(ishmael, each.labels[-1]) if each.kind == "image" else {}
            found = [(label, await inspect(ishmael, label)) for label in each.labels]
            taken += [label for label, own in found if own and own != same_image]
        await checks.check_no_plugin_volumes(ishmael, taken)
        file, outdated = self._data_root / FILE_AFTER_RETURN, []
        if taken and file.exists():
            ended = msgspec.json.decode(file.read_bytes(), type=Progress)
            in_use = {f"container {name}" for name in containers.running(await containers.inspect_all(ishmael))}
            digests = await volumes.fingerprints(self._launcher, self._data_root)
            in_use |= {
                f"volume {name}" for name, digest in digests.items() if not digest or digest != ended.volumes.get(name)
            }
            unused = ended.imported.intersection(taken) - in_use
            for label in sorted(unused):
                kind, _, name = label.partition(" ")
                if kind != "volume" or unused.issuperset(await importer.users_of(ishmael, name)):
                    outdated.append(label)
        if names := ", ".join(label for label in taken if label not in outdated):
            raise ConfigError(
                f"Ishmael already has {names}, so Docker's would not be imported. Remove them from Ishmael first; "
                f"`docker -H unix://{units.ishmael_socket()}` reaches it"
            )
        return outdated

    async def _stop_docker(self, progress: Progress, outdated: Collection[str]) -> None:
        self._save(progress, Step.STOP_DOCKER)
        async with _ishmael() as ishmael:
            await report(ishmael, "migrate")
            await importer.remove(ishmael, outdated, forget=False)
            (self._data_root / FILE_AFTER_RETURN).unlink(missing_ok=True)
            await self._reserve(progress, ishmael)
            await self._stop_containers(progress, units.DOCKER_SOCKET)
            units.replace_docker()
            await self._reserve(progress, ishmael)  # Docker's objects may have changed until now.
        progress.volumes = await volumes.fingerprints(self._launcher, self._data_root)
        progress.stopped_at = time.time_ns()
        self._save(progress, Step.IMPORT)

    async def _reserve(self, progress: Progress, ishmael: httpx.AsyncClient) -> None:
        """Note what the import will add to Ishmael, and keep clients from taking those names."""
        objects = (await DockerObjects.read(progress.root, self._launcher)).objects
        progress.bridges = ["docker0", *(f"br-{each.record['id'][:12]}" for each in objects if each.kind == "network")]
        moving = [each for each in objects if each.label not in progress.left_behind]
        labels = {each.label for each in moving}
        stale = {*await report(ishmael, "migrate", reserved=labels)} - labels  # such as containers with --rm
        await report(ishmael, "migrate", released=stale)
        progress.imported = {label for each in moving for label in each.labels if not await inspect(ishmael, label)}

    async def _import(self, progress: Progress, *, gives_up_failures: bool) -> None:
        """Import what is still reserved. If objects fail, start what does not need them, and raise ConfigError."""
        progress.root.check()
        if units.is_beside_docker():
            _delete_bridges(progress.bridges)
            settings.apply(self._settings_file, progress.settings)
            units.restart_ishmael()
        source = await DockerObjects.read(progress.root, self._launcher)
        async with _ishmael() as ishmael:
            if not progress.stopped_at:  # Version 0.3.0 began this migration, and reserved nothing.
                await report(ishmael, "migrate", reserved=[each.label for each in source.objects])
            reserved = await report(ishmael, "migrate")
            run = Importer(source, ishmael, progress.addresses)
            for each in (each for each in source.objects if each.label in reserved):
                say(f"{each.label}: {await run.add(each)}")
                if each.label in run.failed:
                    continue
                progress.left_behind.pop(each.label, None)
                if each.kind == "volume" and each.label in progress.imported:
                    progress.volumes |= await volumes.fingerprints(self._launcher, self._data_root, each.name)
                    self._save(progress, Step.IMPORT)
                await report(ishmael, "migrate", released=[each.label])
            own = await containers.inspect_all(ishmael)
            progress.images |= {name: own[name]["Image"] for name in progress.images.keys() & own.keys()}
            failed = {label.removeprefix("container ") for label in run.failed if label.startswith("container ")}
            if run.failed and not (gives_up_failures and failed.isdisjoint(progress.containers)):
                self._save(progress, Step.IMPORT)
                units.give_socket_to_ishmael()
                await self._start_containers(progress, without=containers.dependents(progress.needs, failed))
                raise ConfigError(
                    f"{', '.join(run.failed)} could not be imported; everything that does not need that runs"
                )
            progress.left_behind |= run.failed
            self._save(progress, Step.IMPORT)  # After the release, no further attempt would find these.
            await importer.remove(ishmael, progress.imported.intersection(run.failed), forget=True)
            await report(ishmael, "migrate", released=reserved)
        self._save(progress, Step.START_ISHMAEL)

    async def _start_ishmael(self, progress: Progress, *, gives_up_failures: bool) -> None:
        units.give_socket_to_ishmael()
        try:
            await self._start_containers(progress)
        except ConfigError as error:
            if not gives_up_failures:
                raise ConfigError(f"{error}. With --force, the next attempt accepts that") from error
            say(f"Warning: {error}")
        async with _ishmael() as ishmael:
            await report(ishmael, "")
        self._save(progress, Step.DONE)

    async def _back(self) -> None:
        progress = self._load()
        if progress is None:
            raise ConfigError("this host was not moved with `ishmaeld migrate`")
        if await self._can_give_up(progress):
            progress.step = Step.GIVE_UP
        elif progress.step is not Step.START_DOCKER:
            await self._plan_back(progress)
            progress.step = Step.STOP_ISHMAEL
        if self._arguments.dry_run:
            say("Nothing was changed.")
            return
        self._save(progress, progress.step)
        if progress.step is Step.GIVE_UP:
            await self._give_up(progress)
        elif progress.step is Step.STOP_ISHMAEL:
            await self._stop_ishmael(progress)
            await self._copy_back(progress)
        self._save(progress, Step.START_DOCKER)
        units.start_docker()
        await self._start_containers(progress)
        if progress.imported:
            self._file.rename(self._data_root / FILE_AFTER_RETURN)
            say(f"Docker is back. What was imported stays in {self._data_root}, and does not start by itself.")
        else:
            self._file.unlink()
            say("Docker is back, and Ishmael has nothing of the attempt.")

    async def _can_give_up(self, progress: Progress) -> bool:
        """Whether nobody has started a container with what an unfinished import has added, or changed its volumes.

        That can also happen between two attempts to give up.
        """
        if not progress.stopped_at:  # Nothing was imported, unless by version 0.3.0.
            return progress.step in (Step.STOP_DOCKER, Step.GIVE_UP)
        if progress.step not in (Step.IMPORT, Step.GIVE_UP) or not units.is_beside_docker():
            return False
        used = {f"volume {name}" for name in await self._changed_volumes(progress)}
        try:
            async with _ishmael() as ishmael:
                own = await containers.inspect_all(ishmael)
        except httpx.TransportError:
            return False
        for name, container in own.items():
            if records.time_ns(container["State"]["StartedAt"]) > progress.stopped_at:
                used |= {f"container {name}", *(f"network {each}" for each in containers.addresses(container))}
                used |= {f"volume {each}" for each in containers.volume_mounts(container).values()}
        return used.isdisjoint({*progress.imported, "network bridge"})

    async def _give_up(self, progress: Progress) -> None:
        """Remove what the attempt has imported. Ishmael's own containers keep running."""
        settings.apply(self._settings_file, progress.settings, backwards=True)
        try:
            units.restart_ishmael()
            async with _ishmael() as ishmael:
                await importer.remove(ishmael, progress.imported if progress.stopped_at else (), forget=True)
                await report(ishmael, "")
            progress.imported = set()
        except (ConfigError, httpx.HTTPError) as error:
            if not self._arguments.force:
                raise ConfigError(f"{error}. --force starts Docker all the same") from error
            say(f"Warning: Ishmael may still have some of Docker's objects and bridges: {error}")

    async def _copy_back(self, progress: Progress) -> None:
        progress.root.check()
        for name, digest in (await self._changed_volumes(progress)).items():
            target = progress.root.path / "volumes" / progress.targets.get(name, name)
            is_new = name not in progress.volumes
            outcome = await volumes.copy_back(self._launcher, name, self._data_root, target, is_new=is_new)
            say(f"volume {target.name}: {outcome}")
            progress.volumes[name] = digest
            self._save(progress, Step.STOP_ISHMAEL)
        objects = (await DockerObjects.read(progress.root, self._launcher)).objects
        progress.imported = {label for each in objects for label in each.labels}
        progress.volumes = await volumes.fingerprints(self._launcher, self._data_root)

    async def _plan_back(self, progress: Progress) -> None:
        if not shutil.which("dockerd"):
            raise ConfigError("dockerd is not installed")
        progress.root.check()
        if progress.step is Step.DONE:
            progress.units = []
            progress.containers = set()
        progress.units = sorted({*progress.units, *units.attached_to_docker()})
        if changed := await self._changed_volumes(progress):
            say(f"Volumes to copy back, which get a new date in Docker: {', '.join(changed)}")
        try:
            async with _ishmael() as ishmael:
                await checks.check_room_for_volumes(ishmael, changed, progress.root.path / "volumes")
                own = await containers.inspect_all(ishmael)
                losses = [*await checks.losses(ishmael, progress.units), *checks.left_in_ishmael(own, progress.images)]
        except httpx.TransportError:
            own = {}
            loss = "Ishmael does not answer, so you must start the containers in Docker yourself"
            losses = [] if progress.step is Step.STOP_ISHMAEL else [loss]  # An earlier attempt has stopped it.
        targets, unmatched = checks.match_volumes(own, progress.mounts)
        progress.targets |= targets
        self._confirm([*progress.units, *containers.running(own)], [*losses, *unmatched])

    async def _changed_volumes(self, progress: Progress) -> dict[str, str]:
        """Return the fingerprints of volumes that are newer than Docker's. One whose import is incomplete is not."""
        return {
            name: digest
            for name, digest in (await volumes.fingerprints(self._launcher, self._data_root)).items()
            if (not digest or digest != progress.volumes.get(name))
            and name not in progress.targets.values()
            and (name in progress.volumes or f"volume {name}" not in progress.imported - progress.left_behind.keys())
        }

    async def _stop_ishmael(self, progress: Progress) -> None:
        with contextlib.suppress(httpx.TransportError):  # The teardown stops the containers too.
            async with _ishmael() as ishmael:
                await report(ishmael, "migrate-back")
                await self._stop_containers(progress, units.ishmael_socket())
                # Otherwise the next start of Ishmael would run them a second time.
                for name, container in (await containers.inspect_all(ishmael)).items():
                    if container["HostConfig"]["RestartPolicy"]["Name"] not in ("", "no"):
                        body = {"RestartPolicy": {"Name": "no"}}
                        parse_response(await ishmael.post(f"/containers/{name}/update", json=body))
        units.take_socket_from_ishmael()
        settings.apply(self._settings_file, progress.settings, backwards=True)
        objects = (await DockerObjects.read(progress.root, self._launcher)).objects
        try:
            async with bootstrap.unserved(self._config) as engine:
                await engine.yield_networks({"bridge", *(each.name for each in objects if each.kind == "network")})
                await engine.teardown()
        except ConfigError as error:
            if not self._arguments.force:
                raise ConfigError(f"{error}. If no container runs any more, --force goes on") from error
            say(f"Warning: containers of Ishmael may still run: {error}")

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
            progress.containers.update(containers.running(present))
            self._save(progress, progress.step)
            await containers.stop(client, present)

    async def _start_containers(self, progress: Progress, without: Collection[str] = ()) -> None:
        try:
            async with connect(units.DOCKER_SOCKET) as client:
                await containers.start(client, progress.containers.difference(without))
        finally:
            units.start(progress.units)

    def _confirm(self, restarted: Sequence[str], losses: Sequence[str]) -> None:
        say(f"To stop and start again: {', '.join(restarted) or 'nothing'}")
        for loss in losses:
            say(f"Warning: {loss}")
        if losses and not self._arguments.force:
            raise ConfigError("Deal with the warnings first, or accept them with --force")

    def _load(self) -> Progress | None:
        """Return the migration that is unfinished or in effect. One ends when its stand-in is deleted."""
        if not self._file.exists():
            return None
        progress = msgspec.json.decode(self._file.read_bytes(), type=Progress)
        needs_stand_in = progress.step not in (Step.STOP_DOCKER, Step.GIVE_UP, Step.START_DOCKER)
        return None if needs_stand_in and not units.has_stand_in() else progress

    def _save(self, progress: Progress, step: Step) -> None:
        progress.step = step
        staged = self._file.with_suffix(".new")
        staged.write_bytes(msgspec.json.encode(progress))
        libc.syncfs(str(self._data_root))
        staged.rename(self._file)
        libc.syncfs(str(self._data_root))


def _ishmael() -> httpx.AsyncClient:
    return connect(units.ishmael_socket())


def _check_movable(running: Sequence[str], failed: dict[str, str], own_default_network: Document) -> None:
    """Raise ConfigError for containers that would be down afterwards, or that keep Ishmael's bridge from changing."""
    if stuck := [
        f"container {name}: {failed[f'container {name}']}" for name in running if f"container {name}" in failed
    ]:
        say(*(f"{label}: cannot be imported: {reason}" for label, reason in failed.items()))
        raise ConfigError(f"a running container cannot be imported ({'; '.join(stuck)}). Repair or stop it")
    if names := ", ".join(each["Name"] for each in own_default_network.get("Containers", {}).values()):
        raise ConfigError(f"Ishmael's default network gets the addresses of Docker's: first stop {names} in Ishmael")


def _delete_bridges(names: Sequence[str]) -> None:
    """Delete Docker's bridges, whose routes would take the packets of imported networks. dockerd creates them again."""
    with transport.open_socket(transport.ROUTE) as route:
        for link in links.bridges(route):
            if link.name in names and not link.alias:  # Ishmael's have a mark.
                transport.transact(route, [links.delete_link_at(link.index)])
