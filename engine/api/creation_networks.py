"""Converts the network settings of a create request from the client's API version to the current one. Pure.

Some settings of the container have become settings of its main network: the MAC address, and sysctls of `eth0`. Source:
moby daemon/server/router/container/container_routes.go (handleMACAddressBC, handleSysctlBC, handlePortBindingsBC,
epConfigForNetMode).
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.container.config import (
    ContainerConfig,
    EndpointConfig,
    HostConfig,
    NetworkingConfig,
    PortBinding,
)
from engine.aggregates.values.container.sysctls import dotted
from engine.aggregates.values.network.endpoint_options import SYSCTLS
from engine.aggregates.values.network.subnet import parse_mac_address
from engine.lib.errors import Reason, Rejected
from engine.version import ApiVersion

Endpoints = Mapping[str, EndpointConfig]
DEFAULT = "default"
_ENDPOINT_MAC_SINCE = (1, 44)
_SYSCTLS_SINCE = (1, 48)
_PRIORITY_SINCE = (1, 48)
NO_CONTAINER_MAC_SINCE = (1, 52)
_EMPTY_BINDINGS_WARNING_SINCE = (1, 52)


class NetworkRequests(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a request about networks, and warnings for the client."""

    config: ContainerConfig
    host: HostConfig
    networking: NetworkingConfig
    warnings: tuple[str, ...] = ()


def convert_network_settings(
    config: ContainerConfig, host: HostConfig, networking: NetworkingConfig, version: ApiVersion
) -> NetworkRequests:
    """Return the settings in the terms of the newest API version.

    Raises:
        Rejected: A setting of the container cannot be assigned to one of its networks.
    """
    endpoints = {name: endpoint or EndpointConfig() for name, endpoint in (networking.endpoints_config or {}).items()}
    if host.network_mode in ("", DEFAULT):
        host = replace(host, network_mode="bridge")
        if DEFAULT in endpoints:
            endpoints["bridge"] = endpoints.pop(DEFAULT)
    if version < _PRIORITY_SINCE:
        endpoints = {name: replace(endpoint, gw_priority=0) for name, endpoint in endpoints.items()}
    config, endpoints, mac_warnings = _with_mac_address(config, host.network_mode, endpoints, version)
    host, endpoints, sysctl_warnings = _with_sysctls(host, endpoints, version)
    host, port_warnings = _with_port_bindings(host, version)
    if config.network_disabled:  # It overrides every mode, also `host`: moby daemon/oci_linux.go.
        host = replace(host, network_mode="bridge" if host.network_mode == "bridge" else "none")
        endpoints = {}
    return NetworkRequests(
        config=config,
        host=host,
        networking=replace(networking, endpoints_config=endpoints or None),
        warnings=(*mac_warnings, *sysctl_warnings, *port_warnings),
    )


def _main_network(mode: str, endpoints: Endpoints, version: ApiVersion) -> str:
    """Return the name of the main network in the endpoint settings. Raises Rejected(INVALID) if it is ambiguous."""
    if not endpoints or mode in endpoints:
        return mode
    if version < _ENDPOINT_MAC_SINCE:
        return next(iter(endpoints))
    message = "HostConfig.NetworkMode must match the identity of a network in NetworkSettings.Networks"
    raise Rejected(Reason.INVALID, message)


def _with_mac_address(
    config: ContainerConfig, mode: str, endpoints: dict[str, EndpointConfig], version: ApiVersion
) -> tuple[ContainerConfig, dict[str, EndpointConfig], tuple[str, ...]]:
    mac_address = config.mac_address if version < NO_CONTAINER_MAC_SINCE else ""
    config = replace(config, mac_address="")
    if not mac_address:
        if version < _ENDPOINT_MAC_SINCE:
            endpoints = {name: replace(endpoint, mac_address="") for name, endpoint in endpoints.items()}
        return config, endpoints, ()
    mac_address = parse_mac_address(mac_address)
    warnings: tuple[str, ...] = ()
    if version >= _ENDPOINT_MAC_SINCE:
        warnings = (
            "The container-wide MacAddress field is now deprecated. It should be specified in EndpointsConfig instead.",
        )
    if mode in ("host", "none") or mode.startswith("container:"):
        if version < _ENDPOINT_MAC_SINCE:
            raise Rejected(Reason.INVALID, "conflicting options: mac-address and the network mode")
        return config, endpoints, warnings
    try:
        name = _main_network(mode, endpoints, version)
    except Rejected as error:
        message = f"unable to migrate container-wide MAC address to a specific network: {error.message}"
        raise Rejected(error.reason, message) from error
    endpoint = endpoints.get(name, EndpointConfig())
    if (
        version >= _ENDPOINT_MAC_SINCE
        and endpoint.mac_address
        and parse_mac_address(endpoint.mac_address) != mac_address
    ):
        raise Rejected(
            Reason.INVALID,
            "the container-wide MAC address must match the endpoint-specific MAC address for the main network, or be "
            "left empty",
        )
    return config, {**endpoints, name: replace(endpoint, mac_address=mac_address)}, warnings


def _with_sysctls(
    host: HostConfig, endpoints: dict[str, EndpointConfig], version: ApiVersion
) -> tuple[HostConfig, dict[str, EndpointConfig], tuple[str, ...]]:
    """Make `net.X.Y.eth0.Z` a setting of the endpoint, because it cannot be set before eth0 exists."""
    of_interfaces = {name: value for name, value in (host.sysctls or {}).items() if _is_of_interface(name)}
    if not of_interfaces or host.network_mode == "host" or host.network_mode.startswith("container:"):
        return host, endpoints, ()
    if version >= _SYSCTLS_SINCE:
        message = (
            f'interface specific sysctl setting "{next(iter(of_interfaces))}" must be supplied using driver option'
        )
        raise Rejected(Reason.INVALID, f"{message} '{SYSCTLS}'")
    for name in of_interfaces:
        if dotted(name).split(".")[3] != "eth0":
            message = f"unable to determine network endpoint for sysctl {name}, use driver option '{SYSCTLS}'"
            raise Rejected(Reason.INVALID, f"{message} to set per-interface sysctls")
    main = _main_network(host.network_mode, endpoints, version)
    endpoint = endpoints.get(main, EndpointConfig())
    moved = ",".join(
        f"{dotted(name).replace('.eth0.', '.IFNAME.', 1)}={value}" for name, value in of_interfaces.items()
    )
    driver_opts = endpoint.driver_opts or {}
    options = {**driver_opts, SYSCTLS: ",".join(filter(None, (moved, driver_opts.get(SYSCTLS, ""))))}
    remaining = {name: value for name, value in (host.sysctls or {}).items() if name not in of_interfaces}
    warning = f'Migrated sysctl "{",".join(of_interfaces)}" to DriverOpts{{"{SYSCTLS}":"{moved}"}}.'
    return replace(host, sysctls=remaining), {**endpoints, main: replace(endpoint, driver_opts=options)}, (warning,)


def _is_of_interface(name: str) -> bool:
    parts = dotted(name).split(".", 4)
    return len(parts) == 5 and parts[0] == "net" and parts[3].startswith("eth")


def _with_port_bindings(host: HostConfig, version: ApiVersion) -> tuple[HostConfig, tuple[str, ...]]:
    """Publish a port with an empty list of bindings on a free port of the host."""
    empty = [port for port, bindings in (host.port_bindings or {}).items() if not bindings]
    if not empty:
        return host, ()
    host = replace(host, port_bindings={**(host.port_bindings or {}), **dict.fromkeys(empty, (PortBinding(),))})
    if version < _EMPTY_BINDINGS_WARNING_SINCE:
        return host, ()
    message = f"Following container port(s) have an empty list of port-bindings: {', '.join(empty)}."
    return host, (f"{message} Such bindings will be discarded in a future version.",)
