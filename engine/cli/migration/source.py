"""Docker's objects, as workers read them from its data root (reading.py) and as its API confirms them."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from pathlib import Path
from types import NoneType

import httpx

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.cli.migration import records, trees
from engine.cli.migration.client import FAILURES, get, name_of, texts
from engine.cli.migration.containers import TASK_LABEL
from engine.cli.migration.docker_root import CHUNK_BYTES, LOST_AND_FOUND, DockerRoot, Document
from engine.cli.migration.reading import ImageFields, RootFields
from engine.cli.migration.records import BUILT_IN_NETWORKS, DockerObject
from engine.config.daemon import ConfigError
from engine.drivers.linux.sandbox.launcher import PIPE, Launcher, Task, Worker
from engine.drivers.linux.sandbox.trees import Bind, Overlay
from engine.drivers.linux.storage.workers import ARCHIVE_TREE, READ_LAYERS, READ_TREES
from engine.lib.files import has_entry

DESCRIBE_ROOT = Task("engine.cli.migration.reading:describe_root", RootFields, Document, READ_TREES)
ARCHIVE_IMAGE = Task(
    "engine.cli.migration.reading:archive_image", ImageFields, NoneType, READ_LAYERS, imports=("encodings.ascii",)
)
_DIRECTORIES = ("containers", "image", "network", "overlay2", "volumes")
"""What is read of Docker's data root. Each may be a link to another disk."""


@dataclasses.dataclass(frozen=True)
class DockerObjects:
    """The objects in Docker's data root, and the workers that read their files.

    Attributes:
        default_network: The request that would create Docker's network `bridge`; {} if it has none.
        parents: The ids of the images that have children. Without a name or a container, they are only build cache.
        contested_tags: See `DockerRoot.contested_tags`.
        created_bridges: See `DockerRoot.bridges`.
    """

    root: DockerRoot
    launcher: Launcher
    objects: list[DockerObject]
    default_network: Document
    parents: Collection[str] = ()
    contested_tags: Mapping[str, Mapping[str, str]] = dataclasses.field(default_factory=dict)
    created_bridges: Collection[str] = ()

    @classmethod
    async def read(cls, root: DockerRoot, launcher: Launcher) -> DockerObjects:
        """Read the objects, also while Docker runs. Raises ConfigError."""
        try:
            found = await launcher.run(DESCRIBE_ROOT(**_fields(root)), trees=_trees(root))
            default = (records.network_body(network) for network in found["networks"] if network["name"] == "bridge")
            objects = records.objects_of(found, root.driver)
            parents = set(found["parents"].values())
            return cls(root, launcher, objects, next(default, {}), parents, found["contested_tags"], found["bridges"])
        except FAILURES as error:
            raise ConfigError(f"cannot read {root.path}: {error}") from error

    @classmethod
    async def read_confirmed(cls, root: DockerRoot, launcher: Launcher, docker: httpx.AsyncClient) -> DockerObjects:
        """Like `read`, but raise ConfigError unless each object in the lists of the running Docker was found."""
        before = await _listed(docker)
        source = await cls.read(root, launcher)
        after = await _listed(docker)  # Clients may create and remove objects meanwhile.
        found = {ObjectRef(docker_object.kind, docker_object.id) for docker_object in source.objects}
        found.update(map(ObjectRef.image, source.parents))
        if missing := [after[key] for key in (before.keys() & after.keys()) - found]:
            raise ConfigError(
                f"Docker has {', '.join(texts(missing))}, which this command did not find in {root.path}, and could "
                "not import. If containerd's image store is elsewhere, name it with --containerd-root"
            )
        return source

    @property
    def bridges(self) -> set[str]:
        """The bridges that are Docker's, and not the administrator's. At a restart, dockerd forgets that of docker0."""
        unnamed = (f"br-{network.id[:12]}" for network in self.objects if network.kind is ObjectKind.NETWORK)
        return {"docker0", *unnamed, *self.created_bridges}

    @property
    def volume_trees(self) -> list[Path]:
        """The `_data` of each plain volume, and the mount points inside."""
        folders = [self.files_of(volume) for volume in self.objects if volume.is_plain_volume]
        return [*folders, *(inner for folder in folders for inner in trees.mounts_below(folder))]

    @property
    def folders(self) -> list[Path]:
        """The data root, and the paths in it that may lead to Docker's data in other places."""
        volumes = [self.files_of(volume) for volume in self.objects if volume.is_plain_volume]
        top = [self.root.path / name for name in _DIRECTORIES]
        return [self.root.path, *top, *self.volume_trees, *(data.parent for data in volumes)]

    def was_removed(self, docker_object: DockerObject) -> bool:
        """Return whether this is a container that Docker has removed since, as a script may ask for after its exit."""
        return docker_object.kind is ObjectKind.CONTAINER and not has_entry(
            self.root.path / "containers" / docker_object.id
        )

    def files_of(self, docker_object: DockerObject) -> Path:
        """Return the tree of a plain volume, or a container's read-write layer. Raises ValueError."""
        if "Error" in docker_object.record:
            raise ValueError(docker_object.record["Error"])
        path = (
            self.root.volume_data(docker_object.name)
            if docker_object.is_plain_volume
            else Path(docker_object.record["UpperDir"])
        )
        return self._checked(path)

    def remains_of_image(self, container: DockerObject) -> list[Path]:
        """Return a container's lower directories if Docker no longer has its image. Raises ValueError."""
        return [self._checked(Path(path)) for path in container.record.get("LowerDirs", ())]

    def _checked(self, path: Path) -> Path:
        if ".." in path.parts or not any(path.is_relative_to(tree.source) for tree in _trees(self.root)):
            raise ValueError(f"{path} is not a folder in Docker's data root")
        return path

    async def version(self, docker_object: DockerObject) -> str:
        """Return a text that changes if an object is replaced, started or written to; "" if it is unknown."""
        if docker_object.is_plain_volume:
            return await trees.fingerprint(self.launcher, self.files_of(docker_object))
        if "State" in docker_object.record:
            # `docker cp` writes without a start.
            files = (
                ""
                if "Error" in docker_object.record
                else await trees.fingerprint(self.launcher, self.files_of(docker_object))
            )
            return f"{docker_object.id} {docker_object.record['State']['StartedAt']} {files}"
        return docker_object.id

    @contextlib.asynccontextmanager
    async def image_archive(
        self, image_id: str, tags: list[str], *, is_empty: bool
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Yield the stream that `docker save` would write; with `is_empty`, without the image's files."""
        call = ARCHIVE_IMAGE(**_fields(self.root), image_id=image_id, tags=tags, is_empty=is_empty)
        async with self.launcher.start(call, trees=_trees(self.root), stdout=PIPE) as worker:
            yield _output(worker)

    @contextlib.asynccontextmanager
    async def merged_archive(self, layers: Sequence[Path]) -> AsyncIterator[AsyncIterator[bytes]]:
        """Yield a tar of the files that these layers show together, for `docker import`."""
        merged = Overlay(tuple(str(trees.real_path(layer)) for layer in layers))
        async with self.launcher.start(ARCHIVE_TREE(tree=merged), stdout=PIPE) as worker:
            yield _output(worker)


async def _listed(docker: httpx.AsyncClient) -> dict[ObjectRef, ObjectRef]:
    """Return the names of Docker's objects by their ids. Other checks name what belongs to a swarm or a plugin."""
    listed = {}
    for row in await get(docker, "/containers/json?all=1"):
        if TASK_LABEL not in (row["Labels"] or {}) and row["State"] not in ("removing", "dead"):
            listed[ObjectRef.container(row["Id"])] = ObjectRef.container(name_of(row))
    for row in await get(docker, "/images/json"):
        listed[ObjectRef.image(row["Id"])] = ObjectRef.image(min(row["RepoTags"] or [row["Id"]]))
    for row in await get(docker, "/networks"):
        if row["Scope"] != "swarm" and row["Name"] not in BUILT_IN_NETWORKS:
            listed[ObjectRef.network(row["Id"])] = ObjectRef.network(row["Name"])
    for row in (await get(docker, "/volumes"))["Volumes"] or ():
        if row["Driver"] == "local" and row["Name"] != LOST_AND_FOUND:
            listed[ObjectRef.volume(row["Name"])] = ObjectRef.volume(row["Name"])
    return listed


def _fields(root: DockerRoot) -> RootFields:
    return {"root": str(root.path), "containerd": str(root.containerd_path), "driver": root.driver}


def _trees(root: DockerRoot) -> list[Bind]:
    directories = (*(root.path / name for name in _DIRECTORIES), root.containerd_path)
    return [Bind(str(path), target=str(path), optional=True) for path in directories]


async def _output(worker: Worker[None]) -> AsyncIterator[bytes]:
    assert worker.stdout is not None, "PIPE was requested"
    while chunk := await worker.stdout.receive_some(CHUNK_BYTES):
        yield bytes(chunk)
    await worker.outcome()
