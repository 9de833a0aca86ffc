"""Finds out whether a network that a container asks for belongs to the cluster, and gets it an address there."""

from __future__ import annotations

from contextlib import AsyncExitStack

from msgspec.structs import replace

from engine.aggregates.values.container.config import EndpointConfig, NetworkingConfig
from engine.api.context import ApiContext
from engine.errors import Reason, Rejected
from engine.planning.container.create import Request


async def swarm_endpoints(
    context: ApiContext, stack: AsyncExitStack, container_id: str, network: str, config: EndpointConfig
) -> dict[str, EndpointConfig]:
    """Return the endpoints that replace the requested one, by network; none if the cluster has no such network. The
    container must have them when the stack ends. Raises Rejected and DriverError."""
    local = context.views.networks.lookup(network)
    guests = context.swarm.guests if context.swarm is not None else None
    if (
        guests is None
        or network.startswith("container:")
        or network == "bridge"
        or (local is not None and not local.settings.of_swarm)
    ):
        return {}
    try:
        return await stack.enter_async_context(guests.attaching(container_id, network, config))
    except Rejected as error:
        if error.reason is not Reason.NOT_FOUND:
            raise
        return {}


async def with_swarm_networks(
    context: ApiContext, stack: AsyncExitStack, container_id: str, request: Request
) -> Request:
    """Apply `swarm_endpoints` to all networks of a new container."""
    host = request.host
    asked = request.networking.endpoints_config or {host.network_mode: None}
    endpoints: dict[str, EndpointConfig | None] = {}
    for name, config in asked.items():
        found = await swarm_endpoints(context, stack, container_id, name, config or EndpointConfig())
        endpoints.update(found.items() or [(name, config)])
        if found and name == host.network_mode:
            host = replace(host, network_mode=next(iter(found)))
    if endpoints == asked:
        return request
    return replace(request, host=host, networking=NetworkingConfig(endpoints_config=endpoints))
