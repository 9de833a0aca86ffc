"""Looks up the devices of the host that a container asks for, by path or through a driver."""

from collections.abc import Sequence

import msgspec

from engine.aggregates.values.container.config import Device, DeviceRequest, HostConfig, Resources
from engine.aggregates.values.container.security import is_privileged_inside, is_privileged_on_host
from engine.drivers.interfaces.identities import HostDevices
from engine.formats.oci import cdi, device_requests
from engine.formats.oci.resources import DeviceNode, limited_devices
from engine.lib.errors import DriverError

SANDBOX_DEVICES = ("/dev/net/tun",)
"""The devices of the host that every sandbox gets."""
PUBLIC_DEVICES = ("/dev/fuse", "/dev/net/tun")
"""Distributions open these to all users. A sandbox that has one may open it, whatever its mode is on this host."""


class ContainerDevices:
    """Finds the devices of containers. Methods raise DriverError, or Rejected for a request that no driver serves."""

    def __init__(self, devices: HostDevices, cdi_spec_dirs: Sequence[str]) -> None:
        self._devices = devices
        self._cdi_spec_dirs = cdi_spec_dirs

    async def nodes(self, host: HostConfig, edits: cdi.Edits, user: tuple[int, int]) -> tuple[DeviceNode, ...]:
        """Return the device nodes for a container, CDI nodes first. If a path occurs twice, the first entry wins.

        Args:
            host: The container's settings.
            edits: The CDI edits for its device requests, such as `--gpus`. Among CDI nodes with the same path, only the
                last is returned. It takes precedence over a `--device` at that path.
            user: The host's uid and gid of the container's user.
        """
        by_path = {node.path: node for node in edits.device_nodes}
        cdi_nodes = [found for node in by_path.values() for found in await self._cdi_nodes(node, user)]
        return (*cdi_nodes, *await self._requested_nodes(host))

    async def numbers(self, resources: Resources) -> dict[str, tuple[int, int]]:
        """Return the major and minor number of each block device that has a limit, by its path."""
        return {path: await self._devices.numbers(path) for path in limited_devices(resources)}

    async def check(self, host: HostConfig) -> None:
        """Check that the devices which a container names exist."""
        for device in _mappings(host):
            await self._devices.find(device.path_on_host, device.path_in_container, device.cgroup_permissions)
        await self.edits(host.device_requests or ())

    async def edits(self, requests: Sequence[DeviceRequest]) -> cdi.Edits:
        """Return what must be added to a container's OCI spec for its device requests, such as `--gpus`.

        The result has the form of Container Device Interface (CDI) edits. The host's CDI files are read at every call,
        because they may change with a reboot.
        """
        if not requests:
            return cdi.Edits()
        specifications, _ = await self._devices.specifications(self._cdi_spec_dirs)
        programs = await self._devices.programs(device_requests.PROGRAMS)
        return device_requests.resolve(requests, cdi.by_name(specifications), programs)

    async def annotations(self) -> dict[str, dict[str, object]]:
        """Return the host's CDI devices by name, each with its annotations."""
        specifications, _ = await self._devices.specifications(self._cdi_spec_dirs)
        return cdi.annotations_by_name(specifications)

    async def _cdi_nodes(self, node: cdi.Node, user: tuple[int, int]) -> list[DeviceNode]:
        """Return what a specification says about a node, completed from the host's."""
        source = node.host_path or node.path
        access = node.permissions or "rwm"
        try:
            found = await self._devices.find(source, node.path, access)
        except DriverError:
            if not node.is_complete:
                raise
            found = (DeviceNode(path=node.path, source=source, kind="", major=0, minor=0, mode=0o666, access=access),)
        specified: dict[str, object] = {
            "uid": user[0] if node.uid is None else node.uid,
            "gid": user[1] if node.gid is None else node.gid,
        }
        if node.file_mode is not None:
            specified["mode"] = node.file_mode & 0o777
        if node.is_complete:
            specified |= {"kind": "c" if node.type == "u" else node.type, "major": node.major, "minor": node.minor}
        return [msgspec.structs.replace(device, **specified) for device in found]

    async def _requested_nodes(self, host: HostConfig) -> tuple[DeviceNode, ...]:
        """Return the requested devices; privileged containers also get all devices of the host, or the harmless."""
        devices: list[DeviceNode] = list(await self._devices.all()) if host.privileged else []
        if is_privileged_inside(host):
            devices = [_opened_to_all(node) for node in devices if node.path in SANDBOX_DEVICES]
        for device in _mappings(host):
            access = "rwm" if is_privileged_on_host(host) else device.cgroup_permissions
            nodes = await self._devices.find(device.path_on_host, device.path_in_container, access)
            if is_privileged_inside(host) and device.path_on_host in PUBLIC_DEVICES:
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
