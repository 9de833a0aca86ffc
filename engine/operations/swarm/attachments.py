"""Attaches standalone containers to swarm networks.

If a network that a container names belongs to the swarm, the container gets its address from a manager.
"""

from contextlib import AsyncExitStack

from msgspec.structs import replace

from engine.aggregates.values.container.config import EndpointConfig, NetworkingConfig
from engine.lib.errors import Reason, Rejected
from engine.operations.swarm.interfaces import SwarmAttachments
from engine.planning.container.create import Request
from engine.projections.views import Views


async def swarm_endpoints(
    views: Views,
    attachments: SwarmAttachments | None,
    stack: AsyncExitStack,
    container_id: str,
    network: str,
    config: EndpointConfig,
) -> dict[str, EndpointConfig]:
    """Attach a container to a network of the swarm, and return the endpoints to use instead of `config`.

    The result is keyed by network. It is empty if `network` is a local network, or the swarm has no such network. The
    attachment is entered into `stack`. The caller must record the container's endpoints before it closes that stack.

    Raises:
        Rejected: The swarm refused the attachment.
        DriverError: No manager answered.
    """
    local = views.networks.lookup(network)
    is_local = network == "bridge" or (local is not None and not local.settings.of_swarm)
    if attachments is None or is_local or network.startswith("container:"):
        return {}
    try:
        return await stack.enter_async_context(attachments.attaching(container_id, network, config))
    except Rejected as error:
        if error.reason is not Reason.NOT_FOUND:
            raise
        return {}


async def with_swarm_networks(
    views: Views, attachments: SwarmAttachments | None, stack: AsyncExitStack, container_id: str, request: Request
) -> Request:
    """Attach a new container to each swarm network that it names, and return the request with the assigned endpoints.

    The caller must record the container before it closes `stack`, as for `swarm_endpoints`.
    """
    host = request.host
    requested = request.networking.endpoints_config or {host.network_mode: None}
    endpoints: dict[str, EndpointConfig | None] = {}
    for name, config in requested.items():
        replacements = await swarm_endpoints(views, attachments, stack, container_id, name, config or EndpointConfig())
        endpoints.update(replacements.items() or [(name, config)])
        if replacements and name == host.network_mode:
            host = replace(host, network_mode=next(iter(replacements)))
    if endpoints == requested:
        return request
    return replace(request, host=host, networking=NetworkingConfig(endpoints_config=endpoints))
