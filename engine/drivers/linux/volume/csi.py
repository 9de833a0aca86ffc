"""Implements `ClusterStorage` with managed plugins.

Nothing is remembered between calls, because a plugin may be restarted or upgraded at any time. Source: the CSI
specification; the paths are those of swarmkit agent/csi.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec
from google.protobuf.message import Message

from engine.aggregates.values.swarm.cluster import CsiNode
from engine.aggregates.values.swarm.cluster_volume import CsiVolume, Topology, VolumeInfo
from engine.drivers.interfaces.csi import MountedVolume
from engine.drivers.interfaces.plugins import Plugin, Plugins
from engine.drivers.linux import libc
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.volume.plugged import opened_on_host
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.rpc.messages import sorted_dict
from engine.lib.rpc.proto import csi_pb2 as pb
lazy from engine.drivers.plugins import csi_client  # HTTP/2 is needed only with CSI plugins

CONTROLLER, NODE = "csicontroller", "csinode"
STAGED, PUBLISHED = "/data/staged", "/data/published"
DESCRIPTION_BYTES_MAX = 1024
"""The description is part of each heartbeat."""
CONTROLLER_SERVICE = 1
"""A capability of a plugin."""
CREATE_DELETE_VOLUME, PUBLISH_UNPUBLISH_VOLUME = 1, 2
"""Capabilities of its controller."""
STAGE_UNSTAGE_VOLUME = 1
"""A capability of its node."""
SINGLE_NODE_WRITER, SINGLE_NODE_READER_ONLY = 1, 2
MULTI_NODE_READER_ONLY, MULTI_NODE_SINGLE_WRITER, MULTI_NODE_MULTI_WRITER = 3, 4, 5


class CsiStorage:
    """Implements `ClusterStorage`."""

    def __init__(self, plugins: Plugins) -> None:
        self._plugins = plugins

    def plugins(self) -> Sequence[str]:
        return sorted({*self._plugins.active(CONTROLLER), *self._plugins.active(NODE)})

    async def create(self, volume: CsiVolume) -> VolumeInfo:
        settings = volume.settings
        spec = volume.settings.spec
        plugin = await self._controller(volume, CREATE_DELETE_VOLUME)
        if plugin is None:  # The volume exists already, and its options say where.
            return VolumeInfo(volume_id=settings.name, volume_context=settings.driver_opts)
        request = pb.CreateVolume(
            name=settings.name,
            capabilities=(_capability(volume),),
            parameters=settings.driver_opts,
            secrets=volume.secrets,
        )
        # The CLI always sends these two, and CSI forbids them to be empty.
        if (size := spec.capacity_range) and (size.required_bytes or size.limit_bytes):
            request.capacity.CopyFrom(
                pb.CapacityRange(required_bytes=size.required_bytes, limit_bytes=size.limit_bytes)
            )
        if (requirements := spec.accessibility_requirements) and (requirements.requisite or requirements.preferred):
            request.topology.requisite.extend(pb.Topology(segments=zone.segments) for zone in requirements.requisite)
            request.topology.preferred.extend(pb.Topology(segments=zone.segments) for zone in requirements.preferred)
        created = (await _call(plugin, "Controller/CreateVolume", request, pb.Created)).volume
        if not created.volume_id:
            raise DriverError("CreateVolume", "CreateVolume: the response names no volume")
        return VolumeInfo(
            capacity_bytes=created.capacity_bytes,
            volume_id=created.volume_id,
            volume_context=sorted_dict(created.volume_context),
            accessible_topology=tuple(
                Topology(segments=sorted_dict(topology.segments)) for topology in created.topology
            ),
        )

    async def delete(self, volume: CsiVolume) -> None:
        if plugin := await self._controller(volume, CREATE_DELETE_VOLUME):
            request = pb.DeleteVolume(volume_id=volume.info.volume_id, secrets=volume.secrets)
            await _undo(plugin, "Controller/DeleteVolume", request)

    async def attach(self, volume: CsiVolume, csi_node_id: str) -> Mapping[str, str]:
        plugin = await self._controller(volume, PUBLISH_UNPUBLISH_VOLUME)
        info = volume.info
        if plugin is None:
            return {}
        request = pb.ControllerPublishVolume(
            volume_id=info.volume_id,
            node_id=csi_node_id,
            capability=_capability(volume),
            secrets=volume.secrets,
            volume_context=info.volume_context,
        )
        published = await _call(plugin, "Controller/ControllerPublishVolume", request, pb.Published)
        return sorted_dict(published.publish_context)

    async def detach(self, volume: CsiVolume, csi_node_id: str) -> None:
        """Detach a volume from a node.

        Here NOT_FOUND is a failure: CSI uses it for a volume that cannot be assumed to be detached.
        """
        if plugin := await self._controller(volume, PUBLISH_UNPUBLISH_VOLUME):
            request = pb.ControllerUnpublishVolume(
                volume_id=volume.info.volume_id, node_id=csi_node_id, secrets=volume.secrets
            )
            await _call(plugin, "Controller/ControllerUnpublishVolume", request, pb.Empty)

    async def _controller(self, volume: CsiVolume, capability: int) -> Plugin | None:
        """Return the volume's plugin if its controller has the capability."""
        plugin = await self._plugins.find(volume.settings.driver, CONTROLLER)
        if not await _has_capability(plugin, "Identity/GetPluginCapabilities", CONTROLLER_SERVICE):
            return None
        return plugin if await _has_capability(plugin, "Controller/ControllerGetCapabilities", capability) else None

    async def describe(self, plugin: str) -> CsiNode | None:
        if plugin not in self._plugins.active(NODE):
            return None
        info = await _call(await self._plugins.find(plugin, NODE), "Node/NodeGetInfo", pb.Empty(), pb.NodeInfo)
        topology = sorted_dict(info.topology.segments)
        node = CsiNode(plugin=plugin, node_id=info.node_id, volumes_max=info.volumes_max, topology=topology)
        if not node.node_id or len(msgspec.msgpack.encode(node)) > DESCRIPTION_BYTES_MAX:
            raise DriverError("NodeGetInfo", "NodeGetInfo: the response names no node, or is too long")
        return node

    async def mount(self, volume: CsiVolume, context: Mapping[str, str]) -> MountedVolume:
        plugin = await self._plugins.find(volume.settings.driver, NODE)
        info = volume.info
        staging = await _staging_path(plugin, volume)
        target = f"{PUBLISHED}/{volume.id}"
        capability = _capability(volume)
        if staging:
            await _in_thread(_make_directories, plugin, staging)
            stage = pb.NodeStageVolume(
                volume_id=info.volume_id,
                publish_context=context,
                staging_path=staging,
                capability=capability,
                secrets=volume.secrets,
                volume_context=info.volume_context,
            )
            await _call(plugin, "Node/NodeStageVolume", stage, pb.Empty)
        readonly = volume.settings.spec.access_mode.sharing == "readonly"
        publish = pb.NodePublishVolume(
            volume_id=info.volume_id,
            publish_context=context,
            staging_path=staging,
            target_path=target,
            capability=capability,
            readonly=readonly,
            secrets=volume.secrets,
            volume_context=info.volume_context,
        )
        await _in_thread(_make_directories, plugin, PUBLISHED)
        await _call(plugin, "Node/NodePublishVolume", publish, pb.Empty)
        return await _in_thread(_mounted, plugin, target)

    async def unmount(self, volume: CsiVolume) -> None:
        plugin = await self._plugins.find(volume.settings.driver, NODE)
        volume_id = volume.info.volume_id
        await _undo(
            plugin, "Node/NodeUnpublishVolume", pb.VolumeAtPath(volume_id=volume_id, path=f"{PUBLISHED}/{volume.id}")
        )
        if staging := await _staging_path(plugin, volume):
            await _undo(plugin, "Node/NodeUnstageVolume", pb.VolumeAtPath(volume_id=volume_id, path=staging))
            with contextlib.suppress(DriverError):  # The plugin may have removed it.
                await _in_thread(_remove_directory, plugin, staging)


async def _call[M: Message](plugin: Plugin, method: str, request: Message, answer: type[M]) -> M:
    return await csi_client.call(plugin.address, method, request, answer)


async def _undo(plugin: Plugin, method: str, request: Message) -> None:
    try:
        await _call(plugin, method, request, pb.Empty)
    except DriverError as error:
        if error.kind is not ErrorKind.NOT_FOUND:
            raise


async def _has_capability(plugin: Plugin, method: str, capability: int) -> bool:
    answer = await _call(plugin, method, pb.Empty(), pb.Capabilities)
    return any(offered.kind.type == capability for offered in answer.capabilities)


async def _staging_path(plugin: Plugin, volume: CsiVolume) -> str:
    return (
        f"{STAGED}/{volume.id}"
        if await _has_capability(plugin, "Node/NodeGetCapabilities", STAGE_UNSTAGE_VOLUME)
        else ""
    )


def _capability(volume: CsiVolume) -> pb.VolumeCapability:
    mode = volume.settings.spec.access_mode
    number = {
        ("single", "readonly"): SINGLE_NODE_READER_ONLY,
        ("multi", "readonly"): MULTI_NODE_READER_ONLY,
        ("multi", "onewriter"): MULTI_NODE_SINGLE_WRITER,
        ("multi", "all"): MULTI_NODE_MULTI_WRITER,
    }.get((mode.scope, mode.sharing), SINGLE_NODE_WRITER)
    if (mount := mode.mount_volume) is None:
        return pb.VolumeCapability(block=pb.Empty(), access_mode=pb.AccessMode(mode=number))
    return pb.VolumeCapability(
        mount=pb.MountVolume(fs_type=mount.fs_type, mount_flags=mount.mount_flags),
        access_mode=pb.AccessMode(mode=number),
    )


async def _in_thread[T](work: Callable[[Plugin, str], T], plugin: Plugin, path: str) -> T:
    # The paths may be on a server that does not answer.
    with as_driver_error("mount volume"):
        return await user_paths.run_apart(f"{plugin.name}:{path}", partial(work, plugin, path), user_paths.TIMEOUT_S)


def _make_directories(plugin: Plugin, path: str) -> None:
    parent, name = os.path.split(path)
    if name:
        _make_directories(plugin, parent)
        with opened_on_host(plugin, parent) as directory, contextlib.suppress(FileExistsError):
            os.mkdir(name, dir_fd=directory)


def _remove_directory(plugin: Plugin, path: str) -> None:
    parent, name = os.path.split(path)
    with opened_on_host(plugin, parent) as directory:
        os.rmdir(name, dir_fd=directory)


def _mounted(plugin: Plugin, target: str) -> MountedVolume:
    """Return the host's path of a published volume.

    The plugin cannot replace a mount point by a symlink unless it may unmount, and then it has all of root's rights.
    """
    parent, name = os.path.split(target)
    with opened_on_host(plugin, parent) as directory:
        if not _has_mount(directory, name):
            message = f"the host sees no mount at {target}: the plugin's propagatedMount must be {PUBLISHED}"
            raise DriverError("NodePublishVolume", f"NodePublishVolume: {message}")
        is_device = stat.S_ISBLK(os.lstat(name, dir_fd=directory).st_mode)
        return MountedVolume(f"{os.readlink(f'/proc/self/fd/{directory}')}/{name}", is_device=is_device)


def _has_mount(directory: int, name: str) -> bool:
    try:
        os.close(libc.openat2(directory, os.fsencode(name), os.O_PATH | os.O_NOFOLLOW, resolve=libc.RESOLVE_NO_XDEV))
    except OSError as error:
        return error.errno == errno.EXDEV
    return False
