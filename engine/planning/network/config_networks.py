"""Configuration networks: settings under a name (`--config-only`) that other networks copy (`--config-from`).

Pure. Source: moby daemon/libnetwork/network.go (validateConfiguration, applyConfigurationTo).
"""

from msgspec.structs import replace

from engine.aggregates.network.network import NetworkSettings
from engine.lib.errors import Reason, Rejected
from engine.planning.network.requests import CreateNetworkBody, IPAMBody, IPAMConfigBody

DRIVER = "null"
"""The driver that moby reports for configuration networks."""


def source_of(body: CreateNetworkBody) -> str:
    """Return the name of the configuration network that the request copies, or ""."""
    return body.config_from.network if body.config_from is not None else ""


def check(body: CreateNetworkBody) -> None:
    """Raise Rejected(FORBIDDEN) if options of a new network conflict with `--config-only` or `--config-from`.

    For example, a network with `--config-from` must not have subnets of its own.
    """
    if body.config_only and (body.ingress or body.internal or body.attachable or body.scope):
        _refuse(
            "configuration network can only contain network specific fields. Network operator fields like "
            "[ ingress | internal | attachable | scope ] are not supported."
        )
    if not source_of(body):
        return
    if body.config_only:
        _refuse("a configuration network cannot depend on another configuration network")
    ipam = body.ipam or IPAMBody()
    if (
        ipam.driver not in ("", "default")
        or body.enable_ipv4 is False
        or body.enable_ipv6
        or body.labels
        or ipam.options
        or ipam.config
    ):
        _refuse("user-specified configurations are not supported if the network depends on a configuration network")
    if body.options:
        _refuse("network driver options are not supported if the network depends on a configuration network")


def _refuse(message: str) -> None:
    raise Rejected(Reason.FORBIDDEN, message)


def configured(body: CreateNetworkBody, source: NetworkSettings) -> CreateNetworkBody:
    """Return the request with the settings of its configuration network."""
    config = tuple(
        IPAMConfigBody(subnet=pool.subnet, ip_range=pool.ip_range, gateway=pool.gateway, auxiliary=pool.auxiliary)
        for pool in source.pools
    )
    return replace(
        body,
        ipam=IPAMBody(driver=source.ipam_driver, options=source.ipam_options, config=config),
        enable_ipv4=source.enable_ipv4,
        enable_ipv6=source.enable_ipv6,
        options=source.options,
        labels=source.labels,
    )
