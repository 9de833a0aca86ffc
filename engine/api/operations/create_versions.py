"""Converts create requests of older API versions. Pure.

Newer fields are dropped if older versions ignored them, and refused if the client would not notice that they are
ignored. Source: moby daemon/server/router/container/container_routes.go postContainersCreate.
"""

from __future__ import annotations

from msgspec.structs import replace

from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Mount, NetworkingConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.errors import Reason, Rejected
from engine.version import ApiVersion

OPTIONS = (("VolumeOptions", "volume"), ("BindOptions", "bind"), ("TmpfsOptions", "tmpfs"), ("ImageOptions", "image"))


def config_of(config: ContainerConfig, version: ApiVersion) -> ContainerConfig:
    """StartInterval of health checks exists since 1.44."""
    health = config.healthcheck
    if version < (1, 44) and health is not None:
        return replace(config, healthcheck=replace(health, start_interval=0))
    return config


def host_of(host: HostConfig, version: ApiVersion, *, cgroup_v2: bool) -> HostConfig:
    """Raises Rejected(INVALID) for fields that must not be ignored silently."""
    mounts = tuple(_mount(mount, version) for mount in host.mounts or ())
    host = replace(host, mounts=mounts or host.mounts)
    if version < (1, 40) and not host.ipc_mode:
        host = replace(host, ipc_mode="shareable")
    if version < (1, 41) and not (host.cgroupns_mode or cgroup_v2):
        host = replace(host, cgroupns_mode="host")
    if version < (1, 42):
        host = replace(host, console_size=None)
    if version < (1, 43):
        host = replace(host, annotations=None)
    return host


def points_of(points: tuple[MountPoint, ...], version: ApiVersion) -> tuple[MountPoint, ...]:
    """Before 1.44, mounts below a read-only bind were writable."""
    if version >= (1, 44):
        return points
    return tuple(
        replace(point, read_only_non_recursive=True) if point.type == "bind" and not point.rw else point
        for point in points
    )


def networking_of(networking: NetworkingConfig, host: HostConfig, version: ApiVersion) -> NetworkingConfig:
    """Several networks at creation exist since 1.44. Raises Rejected(INVALID)."""
    given = networking.endpoints_config or {}
    if len(given) > 1 and version < (1, 44) and not host.network_mode.startswith("container:"):
        names = ", ".join(sorted(given))
        raise Rejected(Reason.INVALID, f"Container cannot be created with multiple network endpoints: {names}")
    return networking


def _mount(mount: Mount, version: ApiVersion) -> Mount:
    mount = _options(mount, version)
    bind, volume = mount.bind_options, mount.volume_options
    if version < (1, 48) and mount.type == "image":
        raise Rejected(Reason.INVALID, 'Mount type "Image" needs API v1.48 or newer')
    if version < (1, 45) and volume is not None and volume.subpath:
        raise Rejected(Reason.INVALID, "VolumeOptions.Subpath needs API v1.45 or newer")
    if bind is None:
        return mount
    if version < (1, 44) and mount.type == "bind" and bind.read_only_force_recursive:
        raise Rejected(Reason.INVALID, "BindOptions.ReadOnlyForceRecursive needs API v1.44 or newer")
    if version < (1, 42):
        bind = replace(bind, create_mountpoint=False)
    if version < (1, 40):
        bind = replace(bind, non_recursive=False)
    return replace(mount, bind_options=bind)


def _options(mount: Mount, version: ApiVersion) -> Mount:
    """Options of another mount type are refused since 1.42, and dropped for older clients."""
    for name, kind in OPTIONS:
        field = f"{kind}_options"
        if getattr(mount, field) is None or mount.type == kind:
            continue
        if version < (1, 42):
            mount = replace(mount, **{field: None})
        else:
            raise Rejected(Reason.INVALID, f'{name} must not be specified on mount type "{mount.type}"')
    return mount
