"""Copies the objects of a Docker into a running engine: into the real one, or for a dry run into a scratch engine.

This is a client of the API, so every object passes the engine's rules and has its events. Only the files of volumes and
containers are copied directly. Sandboxed workers read Docker's data root (reading.py).

An object gets its name or its files in a last step, so an interrupted import can be repeated. An object that exists
under the same name is never replaced.
"""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from pathlib import Path
from types import NoneType

import httpx
import trio

from engine.aggregates.container.log_options import DRIVERS
from engine.aggregates.system.names import IMPORT_PREFIX
from engine.aggregates.values.network.drivers import DEFAULT_IPAM, DOCKERS
from engine.cli.migration import records
from engine.cli.migration.docker_root import CHUNK_BYTES, UNREADABLE, DockerRoot, Document
from engine.cli.migration.reading import ImageFields, RootFields
from engine.cli.migration.records import DockerObject
from engine.config.daemon import ConfigError
from engine.drivers.linux import libc
from engine.drivers.linux.sandbox.launcher import PIPE, Launcher, Task, Worker
from engine.drivers.linux.sandbox.trees import Bind
from engine.drivers.linux.storage.workers import EMPTY_DIRECTORY, IMPORT_TREE, READ_TREES
from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp
from engine.lib.printable import printable

IMPORTED = "imported"
EXISTS = "exists already"
FAILURES = (httpx.HTTPError, DriverError, *UNREADABLE)
DESCRIBE_ROOT = Task("engine.cli.migration.reading:describe_root", RootFields, Document, READ_TREES)
ARCHIVE_IMAGE = Task(
    "engine.cli.migration.reading:archive_image", ImageFields, NoneType, READ_TREES, imports=("encodings.ascii",)
)
_DIRECTORIES = ("containers", "image", "network", "overlay2", "volumes")
"""What is read of Docker's data root. Each may be a link to another disk."""
_LOGS = ("*-json.log*", "local-logs/*", "container-cached.log*")
_STAGED = regexp.compile(f"/{IMPORT_PREFIX}[0-9a-f]{{64}}")
_ALWAYS = (
    "containers get new IDs, and so do images from containerd's store; the old ID of an image still finds it",
    "the build cache, the results of health checks and earlier events are not imported",
)
Addresses = Mapping[str, Mapping[str, list[str]]]
"""The addresses of running containers, by the names of container and network. dockerd forgets them at the stop."""


def import_docker(path: Path, socket: str, containerd: Path | None = None) -> None:
    """Import all objects, and print a line for each.

    Args:
        path: Docker's data root.
        socket: The path of this engine's socket.
        containerd: See `DockerRoot`.

    Raises:
        ConfigError: The root cannot be read, or, at the end, an object was not imported.
    """
    root = DockerRoot(path.resolve(), containerd.resolve() if containerd else None)
    root.check()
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
        new = [each.label for each in importer.source.objects if not await inspect(client, each.label)]
        await report(client, "import-docker", reserved=new)
        for each in importer.source.objects:
            say(f"{each.label}: {await importer.add(each)}")
            if each.label not in importer.failed:
                await report(client, "import-docker", released=[each.label])
        await remove(client, importer.failed.keys() & new, forget=True)
        await report(client, "")
        await importer.compare_default_network()
    await launcher.retire(idle_s=0)
    say(*(f"Note: {line}" for line in importer.notes), *(f"Warning: {line}" for line in importer.warnings))
    if importer.failed:
        counts = f"{len(importer.failed)} of {len(importer.source.objects)}"
        raise ConfigError(f"{counts} objects were not imported; the command can be repeated")


def say(*lines: str) -> None:
    for line in lines:
        print(printable(line), flush=True)


def connect(socket: str) -> httpx.AsyncClient:
    """Return a client of the engine at a path. Its requests may take any time."""
    transport = httpx.AsyncHTTPTransport(uds=socket)
    return httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=httpx.Timeout(None, connect=10))


async def check_engine(client: httpx.AsyncClient, socket: str) -> None:
    """Raise ConfigError unless this is an Ishmael that can import."""
    if (await client.get("/version")).json()["Platform"]["Name"] != "Ishmael":
        raise ConfigError(f"unix://{socket} belongs to another engine: specify Ishmael's socket with -H")
    info = (await client.get("/info")).json()
    if info["Driver"] != "overlay2" or "name=userns" in info["SecurityOptions"]:
        raise ConfigError("import-docker needs an engine with overlay2, and without userns-remap")


async def report(
    client: httpx.AsyncClient, unfinished: str, *, reserved: Iterable[str] = (), released: Iterable[str] = ()
) -> list[str]:
    """Record how far the import is (see `ImportProgressed`). Return the labels of the objects that stay reserved."""
    body = {"unfinished": unfinished, "reserved": list(reserved), "released": list(released)}
    return list(parse_response(await client.post("/imports/progress", json=body))["reserved"])


async def inspect(client: httpx.AsyncClient, label: str) -> Document:
    """Return the object with a label such as `volume data`; {} if there is none."""
    kind, _, name = label.partition(" ")
    response = await client.get(f"/{kind}s/{name}" + ("/json" if kind in ("container", "image") else ""))
    document = {} if response.status_code == 404 else parse_response(response)
    is_named = kind == "image" or document.get("Name", "").removeprefix("/") == name  # and not a prefix of an id
    return document if is_named else {}


async def users_of(client: httpx.AsyncClient, volume: str) -> list[str]:
    """Return the labels of the containers that mount a volume."""
    response = await client.get("/containers/json", params={"all": 1, "filters": json.dumps({"volume": [volume]})})
    return [f"container {row['Names'][0][1:]}" for row in response.raise_for_status().json()]


async def remove(client: httpx.AsyncClient, labels: Collection[str], *, forget: bool) -> None:
    """Remove those of the objects that exist, and half-imported containers. With `forget`, undo does not keep them."""
    rows = (await client.get("/containers/json?all=1")).raise_for_status().json()
    staged = [f"container {name[1:]}" for row in rows for name in row["Names"] if _STAGED.fullmatch(name)]
    # Containers come first, because they use the others, and tags before ids.
    for label in sorted((*staged, *labels), key=lambda label: (not label.startswith("container"), "sha256:" in label)):
        kind, _, name = label.partition(" ")
        found = await inspect(client, label)
        if not found or (name.startswith("sha256:") and found["RepoTags"]):  # Those tags are the user's.
            continue
        response = await client.delete(f"/{kind}s/{name}?force=1")
        if kind == "image" and response.status_code == 409:  # It is in use. A parent is removed with its last child.
            continue
        response.raise_for_status()
        if forget:
            await client.post("/undo/forget", params={"type": kind, "name": found.get("Id", name)})


@dataclasses.dataclass(frozen=True)
class DockerObjects:
    """The objects in Docker's data root, and the workers that read their files.

    Attributes:
        default_network: The request that would create Docker's network `bridge`; {} if it has none.
    """

    root: DockerRoot
    launcher: Launcher
    objects: list[DockerObject]
    default_network: Document

    @classmethod
    async def read(cls, root: DockerRoot, launcher: Launcher) -> DockerObjects:
        """Read the objects, also while Docker runs. Raises ConfigError."""
        try:
            found = await launcher.run(DESCRIBE_ROOT(**_fields(root)), trees=_trees(root))
            default = (records.network_body(each) for each in found["networks"] if each["name"] == "bridge")
            return cls(root, launcher, records.objects_of(found), next(default, {}))
        except FAILURES as error:
            raise ConfigError(f"cannot read {root.path}: {error}") from error


def _fields(root: DockerRoot) -> RootFields:
    return {"root": str(root.path), "containerd": str(root.containerd_path)}


def _trees(root: DockerRoot) -> list[Bind]:
    directories = (*(root.path / name for name in _DIRECTORIES), root.containerd_path)
    return [Bind(str(path), target=str(path), optional=True) for path in directories]


class Importer:
    """Imports objects one by one, in the order of `source.objects`.

    Args:
        is_dry_run: Docker may still run, and the engine is a scratch one. Files are not copied, and plugins not asked.

    Attributes:
        failed: The reasons by the objects' labels.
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
        self._untried: set[str] = set()
        self._running = {each.label for each in source.objects if each.record.get("State", {}).get("Running")}
        self.failed: dict[str, str] = {}
        self.warnings: list[str] = []
        self.notes = list(_ALWAYS)

    async def add(self, each: DockerObject) -> str:
        """Import an object, and return the outcome for people. A failure is also added to `failed`."""
        steps = {"image": self._image, "volume": self._volume, "network": self._network, "container": self._container}
        try:
            if missing := [label for label in each.needs if label in self.failed]:
                raise ValueError(f"it needs {missing[0]}")
            if self._is_dry_run and (_needs_plugin(each) or self._untried.intersection(each.needs)):
                self._untried.add(each.label)
                self.warnings.append(f"{each.label} was not tried, because it needs a plugin: install that in Ishmael")
                return ""
            return await steps[each.kind](each)
        except FAILURES as error:
            self.failed[each.label] = str(error)
            return f"failed: {error}"

    async def compare_default_network(self) -> None:
        """Warn if the network `bridge`, which the engine makes from its configuration, is not like Docker's."""
        dockers, own = self.source.default_network, await inspect(self._client, "network bridge")
        for name, value in _bridge_settings(dockers).items():
            if value != (own_value := _bridge_settings(own).get(name)):
                self.warnings.append(f"network bridge gets {name} {own_value or 'none'} instead of {value}")

    async def _post(self, kind: str, body: Document, **query: str) -> Document:
        return parse_response(await self._client.post(f"/imports/{kind}", json=body, params=query))

    async def _image(self, image: DockerObject) -> str:
        name, tags, root = image.record["Id"], image.record["Tags"], self.source.root
        free = [tag for tag in tags if not await inspect(self._client, f"image {tag}")]
        is_new = free or not await inspect(self._client, f"image {name}")
        if is_new:
            call = ARCHIVE_IMAGE(**_fields(root), image_id=name, tags=free, is_empty=self._is_dry_run)
            async with self.source.launcher.start(call, trees=_trees(root), stdout=PIPE) as worker:
                loaded = parse_response(await self._client.post("/images/load?quiet=1", content=_output(worker)))
            if self._is_dry_run:
                self._images[name] = loaded["stream"].split()[-1]
        own, parent = (self._images.get(each, each) for each in (name, image.record["Parent"]))
        await self._post("image", {"Image": own, "RepoDigests": image.record["Digests"], "Parent": parent})
        return EXISTS if not is_new else IMPORTED if free == tags else f"{IMPORTED}, without the names that are in use"

    async def _volume(self, volume: DockerObject) -> str:
        existed = await inspect(self._client, volume.label)
        await self._post("volume", {**volume.record, "DriverOpts": volume.record.get("Options")})
        created = await inspect(self._client, volume.label)
        data = Path(created["Mountpoint"])
        is_plain_directory = created["Driver"] == "local" and "device" not in (created["Options"] or {})
        needs_copy = is_plain_directory and not os.listdir(data) and not await users_of(self._client, volume.name)
        if needs_copy:
            staged = data.with_name("importing")
            await new_folder(self.source.launcher, staged)
            await self._copy(self.source.root.path / "volumes" / volume.name / "_data", staged)
            staged.rename(data)
            libc.syncfs(data)
        return IMPORTED if needs_copy or not existed else EXISTS

    async def _network(self, network: DockerObject) -> str:
        if await inspect(self._client, network.label):
            return EXISTS
        await self._post("network", records.network_body(network.record))
        return IMPORTED

    async def _container(self, container: DockerObject) -> str:
        record, client = container.record, self._client
        if await inspect(client, container.label):
            return EXISTS
        self._check_container(container)
        image_id = self._images.get(record["Image"]) or (record.get("ImageManifest") or {}).get("digest")
        image = await inspect(client, f"image {image_id or record['Image']}")
        if not image:
            raise ValueError("its image was removed")
        networks = {each["Name"]: each["Id"] for each in (await client.get("/networks")).raise_for_status().json()}
        body = records.container_body(record, image, networks, self._addresses.get(container.name, {}))
        staged = IMPORT_PREFIX + record["ID"]
        await client.delete(f"/containers/{staged}")
        await self._post("container", body, name=staged)
        await client.get(f"/containers/{staged}/changes")  # makes its read-write layer, and mounts no volume or bind
        created = await inspect(client, f"container {staged}")
        await self._copy(Path(record["UpperDir"]), Path(created["GraphDriver"]["Data"]["UpperDir"]))
        if not self._is_dry_run:
            await self._copy_logs(record["ID"], created["Id"])
        parse_response(await client.post(f"/containers/{staged}/rename", params={"name": container.name}))
        self.warnings += (f"{container.label} gets another {key}" for key in records.changed_settings(body, created))
        if body["HostConfig"]["LogConfig"]["Type"] == "journald":
            self.warnings.append(
                f"{container.label} has its earlier output only in `journalctl CONTAINER_ID={record['ID'][:12]}`"
            )
        if record["Endpoints"].get("bridge", {}).get("DNSNames"):  # dockerd sets them only at a rename.
            self.notes.append(f"{container.label} is no longer found by its name on the network bridge")
        dropped = records.inherited_instructions(record, image)
        self.notes += (f"{container.label} loses the label {name} of its image" for name in dropped)
        return IMPORTED

    def _check_container(self, container: DockerObject) -> None:
        if "Error" in container.record:
            raise ValueError(container.record["Error"])
        if container.label not in self._running:
            return
        if not self._is_dry_run:
            raise ValueError("it is still marked as running in Docker")
        for other in container.needs:
            if other.startswith("container ") and other not in self._running:
                raise ValueError(f"it could not start again without {other}, which will not run")

    async def _copy_logs(self, docker_id: str, container_id: str) -> None:
        source = self.source.root.path / "containers" / docker_id
        target = Path(parse_response(await self._client.get("/info"))["DockerRootDir"], "containers", container_id)
        for log in (log for pattern in _LOGS for log in source.glob(pattern)):
            copy = target / str(log.relative_to(source)).replace(docker_id, container_id)
            for folder in (target, copy.parent):
                folder.mkdir(0o710, parents=True, exist_ok=True)
            shutil.copy2(log, copy, follow_symlinks=False)
        libc.syncfs(target.parents[1])

    async def _copy(self, source: Path, target: Path) -> None:
        tree = next(
            (Path(each.source) for each in _trees(self.source.root) if source.is_relative_to(each.source)), None
        )
        if tree is None or not await trio.Path(source).is_dir():
            raise ValueError(f"{source} is not a folder in Docker's data root")
        if not self._is_dry_run:
            await copy_files(self.source.launcher, tree, source.relative_to(tree), target)


def _needs_plugin(each: DockerObject) -> bool:
    record = each.record
    if each.kind == "network":
        return record["networkType"] not in DOCKERS or record["ipamType"] not in ("", DEFAULT_IPAM)
    if each.kind == "container":
        return "Error" not in record and record["HostConfig"]["LogConfig"]["Type"] not in (*DRIVERS, "none")
    return record.get("Driver", "local") not in ("", "local")


def _bridge_settings(network: Document) -> dict[str, str]:
    pools = network.get("IPAM", {}).get("Config") or ()
    shown = {key: " ".join(filter(None, (pool.get(key) for pool in pools))) for key in ("Subnet", "Gateway", "IPRange")}
    return {name: value for name, value in (shown | (network.get("Options") or {})).items() if value}


async def new_folder(launcher: Launcher, path: Path) -> None:
    """Create an empty folder, in place of what an interrupted copy has left."""
    folder = trio.Path(path)
    if await folder.exists():
        await launcher.run(EMPTY_DIRECTORY(directory=Bind(str(path), writable=True)))
        await folder.rmdir()
    await folder.mkdir(parents=True)


async def copy_files(launcher: Launcher, directory: Path, subpath: Path, target: Path) -> None:
    """Copy a tree below `directory` with owners, links, holes and extended attributes, and so with overlay whiteouts.

    No link is followed, because a container that runs under live-restore may change the tree meanwhile. `target`
    must be new: a failure empties it.
    """
    source = Bind(str(directory), subpath=str(subpath), follow_links=False)
    try:
        await launcher.run(IMPORT_TREE(source=source, target=Bind(str(target), writable=True)))
    except DriverError:
        # The disk may be full, and neither engine works without room.
        await launcher.run(EMPTY_DIRECTORY(directory=Bind(str(target), writable=True)))
        raise


async def _output(worker: Worker[None]) -> AsyncIterator[bytes]:
    assert worker.stdout is not None, "PIPE was requested"
    while chunk := await worker.stdout.receive_some(CHUNK_BYTES):
        yield bytes(chunk)
    await worker.outcome()


def parse_response(response: httpx.Response) -> Document:
    """Return the last document of a response. Raises ValueError with the engine's message."""
    last: Document = json.loads((response.content.splitlines() or [b"{}"])[-1])
    if response.is_error or "error" in last:
        raise ValueError(last.get("message") or last.get("error"))
    return last
