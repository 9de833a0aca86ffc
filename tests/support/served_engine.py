"""An engine without a runtime, for tests: the real log, projections, storage, image and network reactors, and the API
on a unix socket; with a registry in memory, and networks and volumes without a kernel."""

import contextlib
import json
import types
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import trio
from msgspec.structs import replace
from quart import Blueprint

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.decider import Cause, Command
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.values.ids import Digest, NetworkID, VolumeName
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import Reference
from engine.aggregates.values.network.drivers import DOCKERS, NetworkDriver
from engine.aggregates.values.network.interfaces import HostRoute
from engine.api.http.app import EngineApp
from engine.api.routes import imports, networks, volumes
from engine.api.routes.image import images, registry, transfers
from engine.api.routes.system import disk_usage
from engine.config.daemon import DaemonConfig
from engine.config.undo import UndoConfig
from engine.daemon.feature_drivers import image_drivers
from engine.drivers.interfaces.network import NetworkInventory, NetworkSpec
from engine.drivers.interfaces.registry import Credentials, RemoteManifest, SearchResult
from engine.drivers.linux.host.devices import LinuxHostDevices
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.drivers.linux.storage.container.folders import LinuxContainerFolders
from engine.drivers.linux.storage.disks import LinuxDisks
from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.plugins.catalog import HostPlugins
from engine.drivers.plugins.networks import RemoteNetworks
from engine.eventlog.store import StateStore
from engine.eventlog.vault import Vault
from engine.eventlog.write.application import Application
from engine.lib.clock import SystemClock
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import DriverError, ErrorKind
from engine.operations.container.connections import ContainerConnections
from engine.operations.disk_usage import Sizes
from engine.operations.dry_runs import DryRuns
from engine.operations.image.delete import ImageRemovals
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.swarm.access import SwarmAccess
from engine.operations.volume.lifecycle import VolumeOperations
from engine.planning.claims import Claims
from engine.planning.network.host_ranges import HostRanges
from engine.projections.containers import Containers
from engine.projections.events.feed import EventsFeed
from engine.projections.execs import Execs
from engine.projections.images import Images
from engine.projections.networks import Networks as NetworksView
from engine.projections.views import Views
from engine.projections.volumes import Volumes as VolumesView
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.network.default_networks import ensure_default_networks
from engine.reactors.network.planning import NetworkPlanning
from engine.reactors.network.reactor import NetworkReactor
from engine.reactors.placements import Placements
from engine.reactors.retention import RetentionPolicy
from engine.reactors.settings import LiveSettings
from engine.reactors.volume.mounts import VolumeMounts
from engine.reactors.volume.plugin_volumes import PluginVolumes
from engine.reactors.volume.reactor import VolumeReactor
from tests.deadlines import PATIENCE
from tests.simulation.drivers.dockerfiles import InProcessDockerfiles
from tests.support.images import ARCHITECTURE, TestImage, digest
from tests.unit.api.harness import Served, served

HOST = Platform(os="linux", architecture=ARCHITECTURE)
CAUSE = Cause(actor="test", correlation="test")
LAUNCHER = Launcher()
"""These engines share the sandbox's fork server, whose start takes longer than most of their tests."""


class MemoryRegistry:
    """A registry driver in memory.

    Attributes:
        breaks: For a blob's digest, the offsets at which the connection breaks once.
        gates: Blobs that wait before their first byte.
        holdings: For a repository, the blobs that were pushed or mounted.
        repositories: For a domain, the results of a search.
        refuse: The message of the next error for a manifest.
    """

    def __init__(self) -> None:
        self.manifests: dict[str, tuple[str, bytes]] = {}
        self.blobs: dict[str, bytes] = {}
        self.breaks: dict[str, list[int]] = {}
        self.gates: dict[str, trio.Event] = {}
        self.begun: list[tuple[str, int]] = []
        self.ended: list[str] = []
        self.holdings: dict[str, set[str]] = {}
        self.repositories: dict[str, list[SearchResult]] = {}
        self.refuse = ""

    def push(self, name: str, tag: str, image: TestImage) -> str:
        self.blobs |= image.blobs
        manifest_digest = digest(image.manifest)
        for key in (tag, manifest_digest):
            self.manifests[f"{name}:{key}"] = (image.media_type, image.manifest)
        return manifest_digest

    def push_index(self, name: str, tag: str, pushed: dict[str, TestImage]) -> str:
        entries = []
        for platform, image in pushed.items():
            manifest_digest = self.push(name, digest(image.manifest), image)
            entries.append(
                {
                    "mediaType": image.media_type,
                    "digest": manifest_digest,
                    "size": len(image.manifest),
                    "platform": dict(zip(("os", "architecture", "variant"), platform.split("/"), strict=False)),
                }
            )
        kind = "application/vnd.oci.image.index.v1+json"
        body = json.dumps({"schemaVersion": 2, "mediaType": kind, "manifests": entries}).encode()
        for key in (tag, digest(body)):
            self.manifests[f"{name}:{key}"] = (kind, body)
        return digest(body)

    async def manifest(
        self, reference: Reference, credentials: Credentials | None, *, to_pull: bool = True
    ) -> RemoteManifest:
        await trio.lowlevel.checkpoint()
        key = f"{reference.repository}:{reference.digest or reference.tag or 'latest'}"
        if key not in self.manifests:
            message = f"manifest for {reference.familiar} not found: " if to_pull else ""
            message += "manifest unknown: manifest unknown"
            raise DriverError("pull manifest", message, kind=ErrorKind.NOT_FOUND)
        kind, body = self.manifests[key]
        descriptor = Descriptor(media_type=kind, digest=Digest(digest(body)), size=len(body))
        return RemoteManifest(descriptor=descriptor, body=body)

    async def manifest_digest(self, reference: Reference, credentials: Credentials | None) -> str:
        await trio.lowlevel.checkpoint()
        found = self.manifests.get(f"{reference.repository}:{reference.digest or reference.tag or 'latest'}")
        return digest(found[1]) if found else ""

    async def blob(
        self,
        reference: Reference,
        blob_digest: Digest,
        credentials: Credentials | None,
        offset: int = 0,
        route: object = None,
    ) -> AsyncIterator[bytes]:
        self.begun.append((blob_digest, offset))
        try:
            if blob_digest in self.gates:
                await self.gates[blob_digest].wait()
            data = self.blobs[blob_digest]
            breaks = self.breaks.get(blob_digest, [])
            stop = breaks.pop(0) if breaks else len(data)
            for start in range(offset, stop, 65536):
                await trio.lowlevel.checkpoint()
                yield data[start : min(start + 65536, stop)]
            if stop < len(data):
                raise DriverError("pull blob", "connection reset by peer", retriable=True)
        finally:
            self.ended.append(blob_digest)

    async def blob_range(
        self, reference: Reference, blob_digest: Digest, credentials: Credentials | None, start: int, end: int
    ) -> AsyncIterator[bytes]:
        await trio.lowlevel.checkpoint()
        yield self.blobs[blob_digest][start:end]

    async def tags(self, reference: Reference, credentials: Credentials | None) -> tuple[str, ...]:
        prefix = f"{reference.repository}:"
        tags = (key.removeprefix(prefix) for key in self.manifests if key.startswith(prefix))
        return tuple(sorted(tag for tag in tags if not tag.startswith("sha256:")))

    async def has_blob(self, reference: Reference, descriptor: Descriptor, credentials: Credentials | None) -> bool:
        await trio.lowlevel.checkpoint()
        return descriptor.digest in self.holdings.get(reference.repository, ())

    async def mount_blob(
        self, reference: Reference, descriptor: Descriptor, source_path: str, credentials: Credentials | None
    ) -> bool:
        await trio.lowlevel.checkpoint()
        if descriptor.digest not in self.holdings.get(f"{reference.domain}/{source_path}", ()):
            return False
        self.holdings.setdefault(reference.repository, set()).add(descriptor.digest)
        return True

    async def push_blob(
        self,
        reference: Reference,
        descriptor: Descriptor,
        source: Callable[[int], AsyncIterator[bytes]],
        credentials: Credentials | None,
    ) -> None:
        self.begun.append((descriptor.digest, 0))
        body = b""
        async for chunk in source(0):
            body += chunk
            if descriptor.digest in self.gates:
                await self.gates[descriptor.digest].wait()
        assert (digest(body), len(body)) == (descriptor.digest, descriptor.size)
        self.blobs[descriptor.digest] = body
        self.holdings.setdefault(reference.repository, set()).add(descriptor.digest)

    async def push_manifest(
        self, reference: Reference, descriptor: Descriptor, body: bytes, credentials: Credentials | None
    ) -> None:
        await trio.lowlevel.checkpoint()
        if self.refuse:
            message, self.refuse = self.refuse, ""
            raise DriverError("push", message, kind=ErrorKind.FORBIDDEN)
        for key in (reference.tag, digest(body)):
            self.manifests[f"{reference.repository}:{key}"] = (descriptor.media_type, body)

    async def search(
        self, domain: str, term: str, limit: int, credentials: Credentials | None
    ) -> tuple[SearchResult, ...]:
        await trio.lowlevel.checkpoint()
        return tuple(result for result in self.repositories.get(domain, ()) if term in result.name)[:limit]

    async def login(self, server: str, credentials: Credentials) -> str:
        if credentials.password != "right":
            raise DriverError("login", "unauthorized: incorrect username or password", kind=ErrorKind.UNAUTHORIZED)
        return "identity"


class RememberedNetworks:
    """The Networks port: remembers created networks. `refuse`: the message of the next error."""

    def __init__(self) -> None:
        self.drivers: dict[str, NetworkDriver] = dict(DOCKERS)
        self.made: dict[str, NetworkSpec] = {}
        self.refuse = ""

    async def host_routes(self) -> tuple[HostRoute, ...]:
        return ()

    async def create(self, spec: NetworkSpec) -> None:
        await trio.lowlevel.checkpoint()
        if self.refuse:
            message, self.refuse = self.refuse, ""
            raise DriverError("create network", message)
        self.made[spec.network_id] = spec

    async def prepare(self) -> None:
        await trio.lowlevel.checkpoint()

    async def inventory(self) -> NetworkInventory:
        await trio.lowlevel.checkpoint()
        return NetworkInventory(bridges=tuple(network_id[:12] for network_id in self.made))

    async def addresses_of(self, interface: str) -> tuple[str, ...] | None:
        await trio.lowlevel.checkpoint()
        return None

    async def remove(self, spec: NetworkSpec) -> None:
        await trio.lowlevel.checkpoint()
        self.made.pop(spec.network_id, None)


class DirectoryVolumes:
    """The Volumes port with plain directories."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.refuse = ""
        self.options: dict[str, Mapping[str, str]] = {}

    async def create(self, name: VolumeName, options: Any, *, unless: Callable[[], bool] = lambda: False) -> str:
        self.options[name] = options
        path = self.root / name / "_data"
        if not unless():
            path.mkdir(parents=True, exist_ok=True)
        return str(path)

    async def sync(self, name: VolumeName) -> None:
        await trio.lowlevel.checkpoint()

    async def missing(self, names: Sequence[VolumeName]) -> list[VolumeName]:
        return [name for name in names if not (self.root / name / "_data").exists()]

    async def remove(self, name: VolumeName) -> None:
        if self.refuse:
            message, self.refuse = self.refuse, ""
            raise DriverError("remove volume", message)
        for path in sorted((self.root / name).rglob("*"), reverse=True):
            path.rmdir() if path.is_dir() else path.unlink()
        (self.root / name).rmdir()

    async def unmount(self, name: VolumeName, options: Any, *, unless: Callable[[], bool] = lambda: False) -> None:
        await trio.lowlevel.checkpoint()

    async def usages(self, names: Sequence[VolumeName], *, allocated: bool = False) -> dict[VolumeName, int]:
        return {
            name: sum(path.stat().st_size for path in (self.root / name).rglob("*") if path.is_file()) for name in names
        }


class TestEngine:
    """The parts of the engine for a test."""

    __test__ = False

    def __init__(
        self,
        data_root: Path,
        store: StateStore,
        storage: LinuxStorage,
        service: ImageReactor,
        config: DaemonConfig,
        drivers: Any,
    ) -> None:
        self.data_root = data_root
        self.store = store
        self.storage = storage
        self.images = service
        self.config = config
        self.drivers = drivers
        self.networks: RememberedNetworks = drivers.networks
        self.volumes: DirectoryVolumes = drivers.volumes
        self.registry: Any = drivers.registry
        self.served: Served

    async def execute(self, *commands: Command) -> None:
        await self.store.log.execute(*commands, cause=CAUSE)

    async def ensure_default_networks(self, *host_routes: str) -> dict[str, NetworkID]:
        return await ensure_default_networks(
            self.store, self.networks, self.config, host_id="host", host=HostRanges(routed=(host_routes,))
        )

    async def until(self, fact: Callable[[], object]) -> None:
        """Wait for a change in memory."""
        with trio.fail_after(10 * PATIENCE):
            while not fact():
                await trio.sleep(0.001)

    async def ask(self, method: str, path: str, body: Any = None, **rest: Any) -> tuple[int, Any]:
        """Return (status, decoded JSON or text). Plain values are sent as JSON, bytes without changes."""
        headers = dict(rest.pop("headers", {}))
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()
            headers.setdefault("Content-Type", "application/json")
        status, response_headers, answer = await self.served.ask(method, path, body=body, headers=headers)
        if response_headers.get("content-type", "").startswith("application/json") and answer.count(b"\n") <= 1:
            return status, json.loads(answer) if answer else None
        return status, answer

    async def lines(self, method: str, path: str, body: Any = None, **rest: Any) -> list[dict[str, Any]]:
        """Return the messages of a progress stream."""
        status, answer = await self.ask(method, path, body, **rest)
        assert status == 200, answer
        return [json.loads(line) for line in answer.splitlines()] if isinstance(answer, bytes) else [answer]


def empty_views() -> Views:
    return Views(
        containers=Containers(),
        images=Images(HOST),
        networks=NetworksView(),
        volumes=VolumesView(),
        execs=Execs(),
        events=EventsFeed(),
    )


def _blueprints(
    engine: TestEngine, settings: LiveSettings, volume_reactor: VolumeReactor, sizes: Sizes, planning: NetworkPlanning
) -> list[Blueprint]:
    store, config, manager = engine.store, settings.config, engine.images
    retention, dry_runs = RetentionPolicy(store, config, engine.storage.kept_files), DryRuns(store)
    swarm = SwarmAccess(store, retention)
    network_operations = NetworkOperations(store, swarm, planning, retention, dry_runs)
    connections = ContainerConnections(store, network_operations, swarm)
    snapshots = mock.sentinel.snapshots
    volume_operations = VolumeOperations(store, settings, volume_reactor, snapshots, retention, sizes, dry_runs)
    return [
        images.blueprint(store, manager, ImageRemovals(store, manager, retention, dry_runs), config),
        transfers.blueprint(manager),
        registry.blueprint(manager.queries),
        networks.blueprint(network_operations, connections, store.views),
        volumes.blueprint(volume_operations, swarm, config.data_root),
        imports.blueprint(store, settings, manager, volume_operations, network_operations, mock.sentinel.creation),
        disk_usage.blueprint(store, config.data_root, sizes, None),
    ]


@contextlib.asynccontextmanager
async def running_engine(
    data_root: Path,
    *,
    registry_port: Any = None,
    config: DaemonConfig | None = None,
    prepare: Callable[[TestEngine], Any] | None = None,
    also: Callable[[EngineApp, LiveSettings], None] | None = None,
) -> AsyncIterator[TestEngine]:
    """Run an engine in this process. `prepare` is awaited before the reactors start."""
    data_root.mkdir(parents=True, exist_ok=True)
    # This engine has neither containers nor undo.
    config = replace(config or DaemonConfig(data_root=str(data_root)), undo=UndoConfig(enabled=False))
    views = empty_views()
    application = Application(data_root, deciders=ALL_DECIDERS, clock=SystemClock(), projections=views.all())
    storage = LinuxStorage(str(data_root))
    storage.workers.launcher = LAUNCHER
    drivers: Any = types.SimpleNamespace(
        registry=registry_port or MemoryRegistry(),
        networks=RememberedNetworks(),
        devices=LinuxHostDevices(),
        plugins=HostPlugins(()),
        volumes=DirectoryVolumes(data_root / "volumes"),
        rootfs=storage.rootfs,
        folders=LinuxContainerFolders(storage.layout),
        layers=storage.layers,
        blobs=storage.blobs,
        archives=storage.archives,
        build_trees=storage.build_trees,
        dockerfiles=InProcessDockerfiles,
        repositories=None,
        signatures=None,
        snapshots=None,
        egress=None,
        host=None,
    )
    async with application.running(), Vault(data_root / "keys.db", SystemEntropy()).running() as vault:
        store = StateStore(
            log=application,
            views=views,
            claims=Claims(views, application),
            vault=vault,
            clock=SystemClock(),
            steady_clock=SystemClock(),
            entropy=SystemEntropy(),
            engine_id="host",
        )
        placements = Placements(store, LinuxDisks(str(data_root)), str(data_root))
        service = ImageReactor(store, image_drivers(drivers), config, HOST, placements, retry_step_s=0.0)
        planning = NetworkPlanning(
            store,
            drivers.networks,
            drivers.plugins,
            RemoteNetworks(drivers.plugins),
            config,
            "host",
            name_servers=tuple,
        )
        planning.routes_at_start = ("172.18.0.0/16",)
        engine = TestEngine(data_root, store, storage, service, config, drivers)
        if prepare is not None:
            await prepare(engine)
        async with trio.open_nursery() as nursery:
            settings = LiveSettings(config, mock.Mock(platform=HOST, rules=RuleFacts(cpus=frozenset({0}))))
            mounts, plugins = (
                VolumeMounts(
                    store,
                    drivers.volumes,
                    drivers.snapshots,
                    placements,
                ),
                PluginVolumes(store, drivers.plugins),
            )
            volume_reactor = VolumeReactor(store, drivers.volumes, mock.sentinel.kept_files, mounts, plugins)
            sizes = Sizes(drivers.rootfs, drivers.volumes, drivers.layers, drivers.folders, views, nursery)

            def register(app: EngineApp) -> None:
                for blueprint in _blueprints(engine, settings, volume_reactor, sizes, planning):
                    app.register_blueprint(blueprint)
                if also is not None:
                    also(app, settings)

            position = application.position
            for run in (
                service.run,
                NetworkReactor(store, drivers.networks, mock.sentinel.plugged, set()).run,
                volume_reactor.run,
            ):
                await nursery.start(run, position)
            await engine.until(lambda: all(network.status is not NetworkStatus.CREATING for network in views.networks))
            async with served(register) as engine.served:
                yield engine
            nursery.cancel_scope.cancel()
