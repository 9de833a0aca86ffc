"""Looks up the devices of the host that a container asks for, by path or through CDI."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import Device, HostConfig, Resources
from engine.aggregates.values.container.security import is_privileged_inside, is_privileged_on_host
from engine.drivers.interfaces.identities import HostDevices
from engine.formats.oci import cdi
from engine.formats.oci.resources import DeviceNode, limited_devices

SANDBOX_DEVICES = ("/dev/net/tun",)
"""The devices of the host that every sandbox gets."""
PUBLIC_DEVICES = ("/dev/fuse", "/dev/net/tun")
"""Distributions open these to all users. A sandbox that has one may open it, whatever its mode is on this host."""


class ContainerDevices:
    """Finds the devices of containers. Methods raise DriverError, or Rejected for an unknown CDI device."""

    def __init__(self, devices: HostDevices, cdi_spec_dirs: Sequence[str]) -> None:
        self._devices = devices
        self._cdi_spec_dirs = cdi_spec_dirs

    async def nodes(self, state: ContainerState, edits: tuple[cdi.Edits, ...]) -> tuple[DeviceNode, ...]:
        """Return the device nodes that a container gets, given its `cdi_edits`."""
        return (*await self._requested_nodes(state), *await self._cdi_nodes(edits))

    async def numbers(self, resources: Resources) -> dict[str, tuple[int, int]]:
        """Return the major and minor number of each block device that has a limit, by its path."""
        return {path: await self._devices.numbers(path) for path in limited_devices(resources)}

    async def check(self, state: ContainerState) -> None:
        """Check that the devices which a container names exist."""
        for device in _mappings(state.host):
            await self._devices.find(device.path_on_host, device.path_in_container, device.cgroup_permissions)
        await self.cdi_edits(state)

    async def cdi_edits(self, state: ContainerState) -> tuple[cdi.Edits, ...]:
        """Return the edits of CDI devices. Their specifications are read at each start, because a boot changes them."""
        if not state.host.device_requests:
            return ()
        specifications, _ = await self._devices.specifications(self._cdi_spec_dirs)
        return cdi.resolve(state.host.device_requests, cdi.by_name(specifications))

    async def _cdi_nodes(self, edits: tuple[cdi.Edits, ...]) -> list[DeviceNode]:
        nodes: dict[str, DeviceNode] = {}
        for requested in (node for edit in edits for node in edit.device_nodes):
            overrides = {
                "mode": requested.file_mode and requested.file_mode & 0o777,
                "uid": requested.uid,
                "gid": requested.gid,
            }
            changes = {key: value for key, value in overrides.items() if value is not None}
            for node in await self._devices.find(
                requested.host_path or requested.path, requested.path, requested.permissions
            ):
                nodes[node.path] = msgspec.structs.replace(node, **changes)
        return list(nodes.values())

    async def _requested_nodes(self, state: ContainerState) -> tuple[DeviceNode, ...]:
        """Return the requested devices; privileged containers also get all devices of the host, or the harmless."""
        devices: list[DeviceNode] = list(await self._devices.all()) if state.host.privileged else []
        if is_privileged_inside(state.host):
            devices = [_opened_to_all(node) for node in devices if node.path in SANDBOX_DEVICES]
        for device in _mappings(state.host):
            access = "rwm" if is_privileged_on_host(state.host) else device.cgroup_permissions
            nodes = await self._devices.find(device.path_on_host, device.path_in_container, access)
            if is_privileged_inside(state.host) and device.path_on_host in PUBLIC_DEVICES:
                nodes = tuple(map(_opened_to_all, nodes))
            devices += nodes
        return tuple(devices)


def _mappings(host: HostConfig) -> list[Device]:
    """Return the `--device` options to look up.

    A privileged container has the host's devices under their own names anyway, and starts without one that is absent.
    Source: moby daemon/oci_linux.go WithDevices.
    """
    if is_privileged_on_host(host):
        return [device for device in host.devices or () if device.path_on_host != device.path_in_container]
    return list(host.devices or ())


def _opened_to_all(node: DeviceNode) -> DeviceNode:
    return msgspec.structs.replace(node, mode=0o666)
