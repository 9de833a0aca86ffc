"""The record of all drivers. bootstrap.py or a simulation chooses them."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

import msgspec
import trio

from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.build_trees import BuildTrees
from engine.drivers.interfaces.dockerfiles import Dockerfiles
from engine.drivers.interfaces.drift import Inspector, WatchingInspector
from engine.drivers.interfaces.egress import EgressFilter
from engine.drivers.interfaces.host import ClientIdentifier, Explainer, FileWatcher, Host, ProcessTable
from engine.drivers.interfaces.identities import HostDevices, Identities
from engine.drivers.interfaces.kept import KeptFiles
from engine.drivers.interfaces.logs import Logs
from engine.drivers.interfaces.network import Networks, Resolver, Sandboxes
from engine.drivers.interfaces.network_plugins import NetworkPlugins
from engine.drivers.interfaces.peers import PeerNetwork
from engine.drivers.interfaces.plugins import PluginFiles, Plugins
from engine.drivers.interfaces.registry import Registry
from engine.drivers.interfaces.repositories import Repositories
from engine.drivers.interfaces.runtime import Checkpoints, Meter, Runtime, Streams
from engine.drivers.interfaces.signatures import SignatureVerifier
from engine.drivers.interfaces.snapshots import SnapshotFiles
from engine.drivers.interfaces.storage import (
    BlobStore,
    ContainerFolders,
    Disks,
    Files,
    ImageArchives,
    LayerStore,
    RootFilesystems,
)
from engine.drivers.interfaces.volume import HostPaths, Volumes

if TYPE_CHECKING:
    from engine.drivers.interfaces.nri import NriPlugins
    from engine.drivers.interfaces.swarm import SwarmDrivers


class Drivers(msgspec.Struct, frozen=True, kw_only=True):
    """One implementation of each driver interface.

    Attributes:
        running: Keeps the drivers open during a block. Every task that uses them must end inside it.
        leave_clients_attached: Keeps attached clients connected to their containers when the engine ends.
    """

    host: Host
    file_watcher: FileWatcher
    runtime: Runtime
    streams: Streams
    meter: Meter
    identities: Identities
    devices: HostDevices
    blobs: BlobStore
    layers: LayerStore
    archives: ImageArchives
    rootfs: RootFilesystems
    build_trees: BuildTrees
    dockerfiles: Callable[[], Dockerfiles]
    """Loads the driver."""
    files: Files
    folders: ContainerFolders
    volumes: Volumes
    snapshots: SnapshotFiles
    kept_files: KeptFiles
    disks: Disks
    host_paths: HostPaths
    networks: Networks
    sandboxes: Sandboxes
    resolver: Resolver
    egress: EgressFilter
    logs: Logs
    inspectors: tuple[Inspector, ...]
    """Compare networks and mounts with the log."""
    process_table: ProcessTable
    registry: Registry
    signatures: SignatureVerifier
    plugins: Plugins
    plugin_files: PluginFiles
    network_plugins: NetworkPlugins
    repositories: Repositories
    peers: PeerNetwork
    swarm: Callable[[], SwarmDrivers]
    """Loads the drivers at the first call."""
    running: Callable[[], AbstractAsyncContextManager[None]]
    leave_clients_attached: Callable[[], None]
    configure: Callable[[DaemonConfig], None]
    """Applies a reloaded configuration."""
    watching_inspector: WatchingInspector | None = None
    """The member of `inspectors` whose differences are repaired as soon as they appear."""
    nri: Callable[[], NriPlugins] | None = None
    """Loads the driver."""
    explainer: Explainer | None = None
    client_identifier: ClientIdentifier | None = None
    checkpoints: Checkpoints | None = None
    """The driver of checkpoints; only in experimental mode."""
    end_processes: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Ends the processes of drivers that would outlive the engine, and all containers with them."""
