"""Port ClusterStorage with managed plugins. Source: the CSI specification; the paths are those of swarmkit agent/csi.

Nothing is remembered between calls, because a plugin may be restarted or upgraded at any time. HTTP/2 is imported at
the first call.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.cluster import CsiNode
from engine.aggregates.values.cluster_volume import CsiVolume, Topology, VolumeInfo
from engine.build.wire import M, Message
from engine.drivers.linux.storage import kernel
from engine.drivers.linux.storage.errors import as_port_error
from engine.drivers.linux.volume.plugged import opened_on_host
from engine.drivers.plugins import csi_messages as m
from engine.drivers.ports.csi import MountedVolume
from engine.drivers.ports.plugins import Plugin, Plugins
from engine.errors import Fault, PortError

CONTROLLER, NODE = "csicontroller", "csinode"
STAGED, PUBLISHED = "/data/staged", "/data/published"
DESCRIPTION_BYTES_MAX = 1024
"""It is part of each heartbeat."""
T = TypeVar("T")


class CsiStorage:
    """See engine/drivers/ports/csi.py."""

    def __init__(self, plugins: Plugins) -> None:
        self._plugins = plugins

    def plugins(self) -> Sequence[str]:
        return sorted({*self._plugins.active(CONTROLLER), *self._plugins.active(NODE)})

    async def create(self, volume: CsiVolume) -> VolumeInfo:
        settings, spec = volume.settings, volume.settings.spec
        plugin = await self._controller(volume, m.CREATE_DELETE_VOLUME)
        if plugin is None:  # The volume exists already, and its options say where.
            return VolumeInfo(volume_id=settings.name, volume_context=settings.driver_opts)
        request = m.CreateVolume(
            name=settings.name,
            capabilities=(_capability(volume),),
            parameters=settings.driver_opts,
            secrets=volume.secrets,
        )
        # The CLI always sends these two, and CSI forbids them to be empty.
        if (size := spec.capacity_range) and (size.required_bytes or size.limit_bytes):
            request = replace(request, capacity=m.CapacityRange(size.required_bytes, size.limit_bytes))
        if (places := spec.accessibility_requirements) and (places.requisite or places.preferred):
            both = (tuple(m.Topology(each.segments) for each in some) for some in (places.requisite, places.preferred))
            request = replace(request, topology=m.TopologyRequirement(*both))
        made = (await _call(plugin, "Controller/CreateVolume", request, m.Created)).volume
        if made is None or not made.volume_id:
            raise PortError("CreateVolume", "CreateVolume: the response names no volume")
        return VolumeInfo(
            capacity_bytes=made.capacity_bytes,
            volume_id=made.volume_id,
            volume_context=made.volume_context,
            accessible_topology=tuple(Topology(segments=each.segments) for each in made.topology),
        )

    async def delete(self, volume: CsiVolume) -> None:
        if plugin := await self._controller(volume, m.CREATE_DELETE_VOLUME):
            await _undo(plugin, "Controller/DeleteVolume", m.DeleteVolume(volume.info.volume_id, volume.secrets))

    async def attach(self, volume: CsiVolume, csi_node_id: str) -> Mapping[str, str]:
        plugin, info = await self._controller(volume, m.PUBLISH_UNPUBLISH_VOLUME), volume.info
        if plugin is None:
            return {}
        request = m.ControllerPublishVolume(
            info.volume_id, csi_node_id, _capability(volume), volume.secrets, info.volume_context
        )
        return (await _call(plugin, "Controller/ControllerPublishVolume", request, m.Published)).publish_context

    async def detach(self, volume: CsiVolume, csi_node_id: str) -> None:
        """Here NOT_FOUND is a failure: CSI uses it for a volume that cannot be assumed to be detached."""
        if plugin := await self._controller(volume, m.PUBLISH_UNPUBLISH_VOLUME):
            request = m.ControllerUnpublishVolume(volume.info.volume_id, csi_node_id, volume.secrets)
            await _call(plugin, "Controller/ControllerUnpublishVolume", request, m.Empty)

    async def _controller(self, volume: CsiVolume, capability: int) -> Plugin | None:
        """Return the volume's plugin if its controller has the capability."""
        plugin = await self._plugins.find(volume.settings.driver, CONTROLLER)
        if not await _can(plugin, "Identity/GetPluginCapabilities", m.CONTROLLER_SERVICE):
            return None
        return plugin if await _can(plugin, "Controller/ControllerGetCapabilities", capability) else None

    async def describe(self, plugin: str) -> CsiNode | None:
        if plugin not in self._plugins.active(NODE):
            return None
        said = await _call(await self._plugins.find(plugin, NODE), "Node/NodeGetInfo", m.Empty(), m.NodeInfo)
        topology = said.topology.segments if said.topology else {}
        node = CsiNode(plugin=plugin, node_id=said.node_id, volumes_max=said.volumes_max, topology=topology)
        if not node.node_id or len(msgspec.msgpack.encode(node)) > DESCRIPTION_BYTES_MAX:
            raise PortError("NodeGetInfo", "NodeGetInfo: the response names no node, or is too long")
        return node

    async def mount(self, volume: CsiVolume, context: Mapping[str, str]) -> MountedVolume:
        plugin, info = await self._plugins.find(volume.settings.driver, NODE), volume.info
        staging, target, capability = (
            await _staging_path(plugin, volume),
            f"{PUBLISHED}/{volume.id}",
            _capability(volume),
        )
        if staging:
            await _in_thread(partial(_make_directories, plugin, staging))
            stage = m.NodeStageVolume(info.volume_id, context, staging, capability, volume.secrets, info.volume_context)
            await _call(plugin, "Node/NodeStageVolume", stage, m.Empty)
        readonly = volume.settings.spec.access_mode.sharing == "readonly"
        publish = m.NodePublishVolume(
            info.volume_id, context, staging, target, capability, readonly, volume.secrets, info.volume_context
        )
        await _in_thread(partial(_make_directories, plugin, PUBLISHED))
        await _call(plugin, "Node/NodePublishVolume", publish, m.Empty)
        return await _in_thread(partial(_mounted, plugin, target))

    async def unmount(self, volume: CsiVolume) -> None:
        plugin, key = await self._plugins.find(volume.settings.driver, NODE), volume.info.volume_id
        await _undo(plugin, "Node/NodeUnpublishVolume", m.VolumeAtPath(key, f"{PUBLISHED}/{volume.id}"))
        if staging := await _staging_path(plugin, volume):
            await _undo(plugin, "Node/NodeUnstageVolume", m.VolumeAtPath(key, staging))
            with contextlib.suppress(PortError):  # The plugin may have removed it.
                await _in_thread(partial(_remove_directory, plugin, staging))


async def _call(plugin: Plugin, method: str, request: Message, answer: type[M]) -> M:
    from engine.drivers.plugins import csi_client

    return await csi_client.call(plugin.address, method, request, answer)


async def _undo(plugin: Plugin, method: str, request: Message) -> None:
    try:
        await _call(plugin, method, request, m.Empty)
    except PortError as error:
        if error.fault is not Fault.NOT_FOUND:
            raise


async def _can(plugin: Plugin, method: str, capability: int) -> bool:
    answer = await _call(plugin, method, m.Empty(), m.Capabilities)
    return m.Capability(m.CapabilityType(capability)) in answer.capabilities


async def _staging_path(plugin: Plugin, volume: CsiVolume) -> str:
    return f"{STAGED}/{volume.id}" if await _can(plugin, "Node/NodeGetCapabilities", m.STAGE_UNSTAGE_VOLUME) else ""


def _capability(volume: CsiVolume) -> m.VolumeCapability:
    mode = volume.settings.spec.access_mode
    number = {
        ("single", "readonly"): m.SINGLE_NODE_READER_ONLY,
        ("multi", "readonly"): m.MULTI_NODE_READER_ONLY,
        ("multi", "onewriter"): m.MULTI_NODE_SINGLE_WRITER,
        ("multi", "all"): m.MULTI_NODE_MULTI_WRITER,
    }.get((mode.scope, mode.sharing), m.SINGLE_NODE_WRITER)
    if (mount := mode.mount_volume) is None:
        return m.VolumeCapability(block=m.Empty(), access_mode=m.AccessMode(number))
    return m.VolumeCapability(mount=m.MountVolume(mount.fs_type, mount.mount_flags), access_mode=m.AccessMode(number))


async def _in_thread(work: Callable[[], T]) -> T:
    """The paths may be on a server that does not answer."""
    with as_port_error("mount volume"):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)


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
    """Return the host's path of a published volume. The plugin cannot replace a mount point by a link, unless it may
    unmount, and then it has all of root's rights anyway."""
    parent, name = os.path.split(target)
    with opened_on_host(plugin, parent) as directory:
        if not _has_mount(directory, name):
            words = f"the host sees no mount at {target}: the plugin's propagatedMount must be {PUBLISHED}"
            raise PortError("NodePublishVolume", f"NodePublishVolume: {words}")
        is_device = stat.S_ISBLK(os.lstat(name, dir_fd=directory).st_mode)
        return MountedVolume(f"{os.readlink(f'/proc/self/fd/{directory}')}/{name}", is_device=is_device)


def _has_mount(directory: int, name: str) -> bool:
    try:
        os.close(
            kernel.openat2(directory, os.fsencode(name), os.O_PATH | os.O_NOFOLLOW, resolve=kernel.RESOLVE_NO_XDEV)
        )
    except OSError as error:
        return error.errno == errno.EXDEV
    return False
