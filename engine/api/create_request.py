"""The body of `POST /containers/create`, and its conversion from older API versions. Pure.

Newer fields are dropped if older versions ignored them, and refused if the client would not notice that they are
ignored. Source: moby daemon/server/router/container/container_routes.go postContainersCreate.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from engine.aggregates.container.log_options import split_secrets
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Mount, NetworkingConfig
from engine.aggregates.values.volume.secrets import split_mounts
from engine.api.creation_networks import NO_CONTAINER_MAC_SINCE, convert_network_settings
from engine.api.http.ignored_fields import cleared_fields
from engine.lib.errors import Reason, Rejected
from engine.planning.container.create import Request
from engine.version import ApiVersion

OPTIONS = (("VolumeOptions", "volume"), ("BindOptions", "bind"), ("TmpfsOptions", "tmpfs"), ("ImageOptions", "image"))


class CreateBody(ContainerConfig, frozen=True, kw_only=True):
    """The body of `POST /containers/create`."""

    host_config: HostConfig = HostConfig()
    networking_config: NetworkingConfig = NetworkingConfig()

    def secrets(self) -> list[str]:
        """Return the values that must not enter the log, not even in an error message."""
        secrets = [entry.partition("=")[2] for entry in self.env or ()]
        _, log_secrets = split_secrets(self.host_config.log_config.config or {})
        secrets += log_secrets.values()
        _, mount_secrets = split_mounts(self.host_config.mounts or ())
        for options in mount_secrets.values():
            secrets += (option for value in options.values() for option in value.split(","))
        return secrets


def convert_create_body(body: CreateBody, version: ApiVersion, *, cgroup_v2: bool) -> tuple[Request, tuple[str, ...]]:
    """Return the request in the terms of the newest API version, and warnings for the client.

    Raises:
        Rejected: The body is empty, or has fields that its version does not know and that must not be ignored.
    """
    config = ContainerConfig(**{name: getattr(body, name) for name in ContainerConfig.__struct_fields__})
    if config == ContainerConfig():
        raise Rejected(Reason.INVALID, "config cannot be empty in order to create a container")
    host = _host_config(body.host_config, version, cgroup_v2=cgroup_v2)
    networking = _networking_config(body.networking_config, host, version)
    converted = convert_network_settings(_config(config, version), host, networking, version)
    return Request(config=converted.config, host=converted.host, networking=converted.networking), converted.warnings


def discarded_fields(body: CreateBody, converted: Request, version: ApiVersion) -> Iterator[str]:
    """Yield the paths of the fields that `convert_create_body` has dropped. It only moves sysctls and a MAC address."""
    moved_mac_address = body.mac_address if version < NO_CONTAINER_MAC_SINCE else ""
    yield from cleared_fields(body, replace(converted.config, mac_address=moved_mac_address))
    yield from cleared_fields(replace(body.host_config, sysctls=None), converted.host, "HostConfig.")
    yield from cleared_fields(body.networking_config, converted.networking, "NetworkingConfig.")


def _config(config: ContainerConfig, version: ApiVersion) -> ContainerConfig:
    """Drop the StartInterval of a health check, which exists since 1.44."""
    health = config.healthcheck
    if version < (1, 44) and health is not None:
        return replace(config, healthcheck=replace(health, start_interval=0))
    return config


def _host_config(host: HostConfig, version: ApiVersion, *, cgroup_v2: bool) -> HostConfig:
    """Apply the defaults of the client's version. Raises Rejected for fields that must not be ignored silently."""
    mounts = tuple(_mount(mount, version) for mount in host.mounts or ())
    host = replace(host, mounts=mounts or host.mounts)
    if version < (1, 40) and not host.ipc_mode:
        host = replace(host, ipc_mode="shareable")
    # A privileged container gets this default in every version, unless it is a sandbox.
    if version < (1, 41) and not (host.cgroupns_mode or cgroup_v2 or host.privileged):
        host = replace(host, cgroupns_mode="host")
    if version < (1, 42):
        host = replace(host, console_size=None)
    if version < (1, 43):
        host = replace(host, annotations=None)
    if version < (1, 56):
        host = replace(host, umask=None)
    return host


def _networking_config(networking: NetworkingConfig, host: HostConfig, version: ApiVersion) -> NetworkingConfig:
    """Check that a client before 1.44 names only one network. Raises Rejected."""
    endpoints = networking.endpoints_config or {}
    if len(endpoints) > 1 and version < (1, 44) and not host.network_mode.startswith("container:"):
        names = ", ".join(sorted(endpoints))
        raise Rejected(Reason.INVALID, f"Container cannot be created with multiple network endpoints: {names}")
    return networking


def _mount(mount: Mount, version: ApiVersion) -> Mount:
    mount = _options(mount, version)
    bind = mount.bind_options
    volume = mount.volume_options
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
    """Refuse options of another mount type; before 1.42, drop them."""
    for name, kind in OPTIONS:
        field = f"{kind}_options"
        if getattr(mount, field) is None or mount.type == kind:
            continue
        if version < (1, 42):
            mount = replace(mount, **{field: None})
        else:
            raise Rejected(Reason.INVALID, f'{name} must not be specified on mount type "{mount.type}"')
    return mount
