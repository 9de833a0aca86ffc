"""The drivers that builds use."""

from collections.abc import Callable

import msgspec

from engine.drivers.interfaces.build_trees import BuildTrees
from engine.drivers.interfaces.dockerfiles import Dockerfiles
from engine.drivers.interfaces.egress import EgressFilter
from engine.drivers.interfaces.host import Host
from engine.drivers.interfaces.network import Resolver, Sandboxes
from engine.drivers.interfaces.registry import Registry
from engine.drivers.interfaces.repositories import Repositories
from engine.drivers.interfaces.runtime import Runtime, Streams
from engine.drivers.interfaces.storage import BlobStore, ContainerFolders, ImageArchives, LayerStore


class BuildDrivers(msgspec.Struct, frozen=True, kw_only=True):
    """Where builds get their sources, and keep their results. `dockerfiles` loads its driver."""

    trees: BuildTrees
    blobs: BlobStore
    layers: LayerStore
    archives: ImageArchives
    registry: Registry
    repositories: Repositories
    egress: EgressFilter
    host: Host
    dockerfiles: Callable[[], Dockerfiles]


class StepDrivers(msgspec.Struct, frozen=True, kw_only=True):
    """What runs the process of a step, and connects it."""

    runtime: Runtime
    streams: Streams
    folders: ContainerFolders
    sandboxes: Sandboxes
    resolver: Resolver
    egress: EgressFilter
