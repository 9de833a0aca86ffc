"""Copies the objects of a Docker into a running engine: into the real one, or for a dry run into a scratch engine.

This is a client of the API, so every object passes the engine's rules and has its events. Only the files of volumes and
containers are copied directly. Sandboxed workers read Docker's data root (source.py).

An object gets its name or its files in a last step, so an interrupted import can be repeated. An object that exists
under the same name is never replaced.
"""

import os
import posixpath
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

import httpx
import trio

from engine.aggregates.container.log_options import DRIVERS
from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef, ReportImport
from engine.aggregates.system.names import IMPORT_PREFIX
from engine.aggregates.values.labels import PREFIX
from engine.aggregates.values.network.drivers import DEFAULT_IPAM, DOCKERS
from engine.cli.migration import records, trees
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
    users_of,
)
from engine.cli.migration.docker_root import DockerRoot, Document
from engine.cli.migration.records import DockerObject
from engine.cli.migration.source import DockerObjects
from engine.config.daemon import ConfigError
from engine.drivers.linux import libc
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.drivers.linux.sandbox.trees import Overlay
from engine.lib import shell

IMPORTED = "imported"
EXISTS = "exists already"
_OUTDATED = (
    "it has changed in Docker since it was imported, and is not replaced. To get Docker's, save what you need of "
    "Ishmael's, and remove it there"
)
_ALWAYS = (
    "containers get new IDs, and so do images from containerd's store; the old ID of an image still finds it",
    "the build cache, the results of health checks and earlier events are not imported",
)
_PLATFORM_KEYS = ("os", "architecture", "variant")
Addresses = Mapping[str, Mapping[str, list[str]]]
"""The addresses of running containers, by the names of container and network. dockerd forgets them at the stop."""


def import_docker(root: DockerRoot, socket: str) -> None:
    """Import all objects, and print a line for each.

    Args:
        root: Docker's data root.
        socket: The path of this engine's socket.

    Raises:
        ConfigError: The root cannot be read, or, at the end, an object was not imported.
    """
    root.check()
    root.check_owner()
    try:
        trio.run(_import_docker, root, socket)
    except (httpx.HTTPError, ValueError) as error:
        raise ConfigError(f"the engine at unix://{socket} has ended the import: {error}") from error


async def _import_docker(root: DockerRoot, socket: str) -> None:
    launcher = Launcher()
    async with connect(socket) as client:
        try:
            await check_engine(client, socket)
        except httpx.HTTPError as error:
            raise ConfigError(f"no engine at unix://{socket}: start it, or specify its socket with -H") from error
        importer = Importer(await DockerObjects.read(root, launcher), client)
        await importer.add_and_record(importer.source.objects, "import-docker")
        await remove(client, importer.failed.keys() & (await read_status(client)).reserved, forget=True)
        await report(client, ReportImport())
        await importer.compare_default_network()
        for tag, by_driver in importer.source.contested_tags.items():
            if not await inspect(client, ObjectRef.image(tag)):
                choices = " and ".join(f"{image_id} with {driver}" for driver, image_id in by_driver.items())
                importer.warnings.append(f"the tag {tag} was not imported, because it is {choices}: tag the right one")
    await launcher.retire(idle_s=0)
    say(*(f"Note: {line}" for line in importer.notes), *(f"Warning: {line}" for line in importer.warnings))
    if importer.failed:
        counts = f"{len(importer.failed)} of {len(importer.source.objects)}"
        raise ConfigError(f"{counts} objects were not imported; the command can be repeated")


class Importer:
    """Imports objects one by one, in the order of `source.objects`.

    Args:
        is_dry_run: Docker may still run, and the engine is a scratch one. Files are not copied, and plugins not asked.

    Attributes:
        failed: The reason for each object that cannot be imported.
        warnings: Sentences about what is lost or changes.
        notes: Sentences about changes that need no consent.
    """

    def __init__(
        self,
        source: DockerObjects,
        client: httpx.AsyncClient,
        addresses: Addresses | None = None,
        *,
        is_dry_run: bool = False,
    ) -> None:
        self.source = source
        self._client = client
        self._addresses = addresses or {}
        self._is_dry_run = is_dry_run
        self._images: dict[str, str] = {}
        """For Docker's id of an image, a name of the one without files that a dry run has loaded."""
        self._untried: set[ObjectRef] = set()
        self._running = {
            docker_object.ref
            for docker_object in source.objects
            if docker_object.record.get("State", {}).get("Running")
        }
        self._volumes = {
            docker_object.name for docker_object in source.objects if docker_object.kind is ObjectKind.VOLUME
        }
        self.failed: dict[ObjectRef, str] = {}
        self.warnings: list[str] = []
        self.notes = list(_ALWAYS)

    async def add_and_record(self, objects: Sequence[DockerObject], command: str) -> None:
        """Import objects, and print each outcome. The log gets those that have arrived; the others stay reserved.

        Args:
            objects: A part of `source.objects`.
            command: The subcommand of `ishmaeld` that continues after an interruption.
        """
        client = self._client
        new = [candidate.ref for candidate in objects if not await inspect(client, candidate.ref)]
        await report(client, ReportImport(unfinished=command, reserved=texts(new)))
        status = await read_status(client)
        for docker_object in objects:
            version = await self._version(
                docker_object
            )  # before the copy, so that a write during it counts as a change
            outcome = await self.add(docker_object)
            # What exists already may only have the same name. But an image is found by its digest, and only an
            # interrupted attempt can have created an object whose name is reserved.
            is_dockers = (
                outcome != EXISTS or docker_object.kind is ObjectKind.IMAGE or docker_object.ref in status.reserved
            )
            if not is_dockers and (earlier := status.imported_version(docker_object.ref)) and earlier != version:
                self.failed[docker_object.ref] = _OUTDATED
                outcome = f"failed: {_OUTDATED}"
            say(f"{docker_object.ref}: {outcome}")
            if is_dockers and docker_object.ref not in self.failed:
                await self._record(docker_object, version, command)

    async def _version(self, docker_object: DockerObject) -> str:
        try:
            return await self.source.version(docker_object)
        except FAILURES:  # Its import reports the cause.
            return ""

    async def _record(self, docker_object: DockerObject, version: str, command: str) -> None:
        fingerprints = {}
        if docker_object.is_plain_volume:
            data = Path((await inspect(self._client, docker_object.ref))["Mountpoint"])
            fingerprints[docker_object.name] = await trees.fingerprint(self.source.launcher, data)
        imported = {str(docker_object.ref): version}
        done = ReportImport(unfinished=command, released=tuple(imported), imported=imported, fingerprints=fingerprints)
        await report(self._client, done)

    async def add(self, docker_object: DockerObject) -> str:
        """Import an object, and return the outcome for people. A failure is also added to `failed`."""
        steps = {
            ObjectKind.IMAGE: self._image,
            ObjectKind.VOLUME: self._volume,
            ObjectKind.NETWORK: self._network,
            ObjectKind.CONTAINER: self._container,
        }
        try:
            if missing := [ref for ref in docker_object.needs if ref in self.failed]:
                raise ValueError(f"it needs {missing[0]}")
            if self._is_dry_run and (_needs_plugin(docker_object) or self._untried.intersection(docker_object.needs)):
                self._untried.add(docker_object.ref)
                self.warnings.append(
                    f"{docker_object.ref} was not tried, because it needs a plugin, which Ishmael must have"
                )
                return ""
            outcome = await steps[docker_object.kind](docker_object)
            if not self._is_dry_run and not await inspect(self._client, docker_object.ref):
                raise ValueError("the engine does not have it after its import")
        except FAILURES as error:
            self.failed[docker_object.ref] = str(error)
            return f"failed: {error}"
        return outcome

    async def compare_default_network(self) -> None:
        """Warn if the network `bridge`, which the engine makes from its configuration, is not like Docker's."""
        dockers = self.source.default_network
        own = await inspect(self._client, ObjectRef.network("bridge"))
        for name, value in _bridge_settings(dockers).items():
            if value != (own_value := _bridge_settings(own).get(name)):
                self.warnings.append(f"network bridge gets {name} {own_value or 'none'} instead of {value}")

    async def _post(self, kind: str, body: Document, **query: str) -> Document:
        return parse_response(await self._client.post(f"/imports/{kind}", json=body, params=query))

    async def _image(self, image: DockerObject) -> str:
        name = image.id
        tags = image.record["Tags"]
        free = [tag for tag in tags if not await inspect(self._client, ObjectRef.image(tag))]
        is_new = free or not await inspect(self._client, ObjectRef.image(name))
        if is_new:
            async with self.source.image_archive(name, free, is_empty=self._is_dry_run) as archive:
                loaded = parse_response(await self._client.post("/images/load?quiet=1", content=archive))
            if self._is_dry_run:
                self._images[name] = loaded["stream"].split()[-1]
        own, parent = (self._images.get(reference, reference) for reference in (name, image.record["Parent"]))
        digests = {"RepoDigests": image.record["Digests"], "RequestedDigests": image.record["Requested"]}
        await self._post("image", {"Image": own, "Parent": parent, **digests})
        return EXISTS if not is_new else IMPORTED if free == tags else f"{IMPORTED}, without the names that are in use"

    async def _volume(self, volume: DockerObject) -> str:
        existed = await inspect(self._client, volume.ref)
        if volume.is_plain_volume and not existed:
            trees.check_vacant(await self._data_root() / "volumes" / volume.name / "_data")
        await self._post("volume", {**volume.record, "DriverOpts": volume.record.get("Options")})
        created = await inspect(self._client, volume.ref)
        data = Path(created["Mountpoint"])
        is_plain = volume.is_plain_volume and volume._replace(record=created).is_plain_volume
        needs_copy = is_plain and not os.listdir(data) and not await users_of(self._client, volume.name)
        if needs_copy and not self._is_dry_run:
            staged = data.with_name("importing")
            await trees.new_folder(self.source.launcher, staged)
            await trees.copy_files(self.source.launcher, self.source.files_of(volume), staged)
            staged.rename(data)
            libc.syncfs(data)
        if volume.volume_plugin == created["Driver"]:
            return f"its files stay in the plugin {volume.volume_plugin}"
        return IMPORTED if needs_copy or not existed else EXISTS

    async def _data_root(self) -> Path:
        return Path((await get(self._client, "/info"))["DockerRootDir"])

    async def _network(self, network: DockerObject) -> str:
        if await inspect(self._client, network.ref):
            return EXISTS
        await self._post("network", records.network_body(network.record))
        return IMPORTED

    async def _container(self, container: DockerObject) -> str:
        record = container.record
        client = self._client
        if await inspect(client, container.ref):
            return EXISTS
        self._check_container(container)
        image = await self._image_of(container)
        networks = {
            network["Name"]: network["Id"] for network in (await client.get("/networks")).raise_for_status().json()
        }
        body = records.container_body(record, image, networks, self._addresses.get(container.name, {}))
        if mounts := body["HostConfig"].get("Mounts"):
            mounts = [await self._with_same_image(container, mount) for mount in mounts]
            body["HostConfig"] = body["HostConfig"] | {"Mounts": mounts}
        staged = IMPORT_PREFIX + record["ID"]
        await client.delete(f"/containers/{staged}")
        await self._post("container", body, name=staged)
        await client.get(f"/containers/{staged}/changes")  # makes its read-write layer, and mounts no volume or bind
        created = await inspect(client, ObjectRef.container(staged))
        if not self._is_dry_run:
            await self._copy_container(container, created)
        parse_response(await client.post(f"/containers/{staged}/rename", params={"name": container.name}))
        self.warnings += (f"{container.ref} gets another {key}" for key in records.changed_settings(body, created))
        if body["HostConfig"]["LogConfig"]["Type"] == "journald":
            self.warnings.append(
                shell.message(
                    t"{container.ref} has its earlier output only in `journalctl CONTAINER_ID={record['ID'][:12]}`"
                )
            )
        if record["Endpoints"].get("bridge", {}).get("DNSNames"):  # dockerd sets them only at a rename.
            self.notes.append(f"{container.ref} is no longer found by its name on the network bridge")
        if records.may_ask_for_former_id(record):
            self.notes.append(
                f"{container.ref} keeps its former ID as its hostname: if it looks itself up by that, create it again"
            )
        dropped = records.inherited_instructions(record, image)
        self.notes += (f"{container.ref} loses the label {name} of its image" for name in dropped)
        return IMPORTED

    async def _image_of(self, container: DockerObject) -> Document:
        """Return a container's image. If Docker no longer has it, make one of the layers that the container holds."""
        record = container.record
        image_id = self._images.get(record["Image"]) or (record.get("ImageManifest") or {}).get("digest")
        if image := await inspect(self._client, ObjectRef.image(image_id or record["Image"])):
            return image
        layers = self.source.remains_of_image(container)
        # Without the image, its labels cannot be told from an operator's instructions.
        has_instructions = any(name.startswith(PREFIX) for name in record["Config"].get("Labels") or ())
        if not layers or has_instructions:
            raise ValueError(
                "Docker no longer has its image, or not all of its layers. Create the container again in Docker"
            )
        platform = record.get("ImagePlatform") or {}
        query = {"fromSrc": "-", "platform": "/".join(filter(None, map(platform.get, _PLATFORM_KEYS)))}
        async with self.source.merged_archive([] if self._is_dry_run else layers) as archive:
            made = parse_response(await self._client.post("/images/create", params=query, content=archive))
        ref = ObjectRef.image(made["status"])
        command = (await read_status(self._client)).recorded.unfinished
        await report(self._client, ReportImport(unfinished=command, added=texts([ref])))  # Giving up removes it.
        self.notes.append(
            f"{container.ref} gets a new image with the same files, because Docker's is gone or incomplete"
        )
        return await inspect(self._client, ref)

    async def _with_same_image(self, container: DockerObject, mount: Document) -> Document:
        """Return a mount. One of an image gets the id that Docker has recorded, if its name means another by now."""
        if mount["Type"] != "image":
            return mount
        name = mount["Source"]
        image_id = container.record["MountPoints"][posixpath.normpath(mount["Target"])]["Spec"]["Source"]
        mounted = await inspect(self._client, ObjectRef.image(self._images.get(image_id, image_id)))
        named = await inspect(self._client, ObjectRef.image(name))
        if not mounted:
            self.warnings.append(f"{container.ref} mounts the present image {name}, because the former one is gone")
        elif mounted["Id"] != named.get("Id"):
            self.notes.append(f"{container.ref} mounts the image that was {name} by its ID")
            return mount | {"Source": mounted["Id"]}
        return mount

    def _check_container(self, container: DockerObject) -> None:
        if "Error" in container.record:
            raise ValueError(container.record["Error"])
        for name in records.local_volumes(container.record):
            if name not in self._volumes:  # The engine would create an empty one.
                raise ValueError(f"Docker no longer has its volume {name}")
        if container.ref not in self._running:
            return
        if not self._is_dry_run:
            raise ValueError("it is still marked as running in Docker")
        for other in container.needs:
            if other.kind is ObjectKind.CONTAINER and other not in self._running:
                raise ValueError(f"it could not start again without {other}, which will not run")

    async def _copy_container(self, container: DockerObject, created: Document) -> None:
        upper = Path(created["GraphDriver"]["Data"]["UpperDir"])
        image = Overlay(tuple(created["GraphDriver"]["Data"]["LowerDir"].split(":")))
        await trees.copy_files(self.source.launcher, self.source.files_of(container), upper, image=image)
        source = self.source.root.path / "containers" / container.id
        target = await self._data_root() / "containers" / created["Id"]
        copies = {
            log: target / str(log.relative_to(source)).replace(container.id, created["Id"])
            for log in self.source.root.logs(container.id)
        }
        try:
            for log, copy in copies.items():
                for folder in (target, copy.parent):
                    folder.mkdir(0o710, parents=True, exist_ok=True)
                shutil.copy2(log, copy, follow_symlinks=False)
        except OSError:
            # The disk may be full, and neither engine works without room.
            for copy in copies.values():
                copy.unlink(missing_ok=True)
            await trees.empty(self.source.launcher, upper)
            raise
        if copies:
            libc.syncfs(target)


def _needs_plugin(docker_object: DockerObject) -> bool:
    record = docker_object.record
    if docker_object.kind is ObjectKind.NETWORK:
        return record["networkType"] not in DOCKERS or record["ipamType"] not in ("", DEFAULT_IPAM)
    if docker_object.kind is ObjectKind.CONTAINER:
        return "Error" not in record and record["HostConfig"]["LogConfig"]["Type"] not in (*DRIVERS, "none")
    return bool(docker_object.volume_plugin)


def _bridge_settings(network: Document) -> dict[str, str]:
    pools = network.get("IPAM", {}).get("Config") or ()
    shown = {key: " ".join(filter(None, (pool.get(key) for pool in pools))) for key in ("Subnet", "Gateway", "IPRange")}
    return {name: value for name, value in (shown | (network.get("Options") or {})).items() if value}
