"""`/networks/...`: list, inspect, create, connect, disconnect, delete, prune."""

from collections.abc import Iterable

from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container.config import EndpointConfig
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.api.serializers import networks as serializers
from engine.lib.errors import Reason, Rejected
from engine.operations.container.connections import ContainerConnections
from engine.operations.network.lifecycle import NetworkOperations
from engine.planning.network.requests import CreateNetworkBody, IPAMConfigBody
from engine.projections.views import Views
lazy from engine.api.serializers import swarm_networks  # only the nodes of a swarm load it

LIST_WITHOUT_CONTAINERS_SINCE = (1, 28)
ENABLE_IPV4_SINCE = (1, 48)


def blueprint(networks: NetworkOperations, connections: ContainerConnections, views: Views) -> Blueprint:
    routes = Blueprint("networks", __name__)

    @routes.post("/networks/create")
    async def create() -> Response:
        body = await decode_body(request, CreateNetworkBody)
        if body.ipam is not None and body.ipam.config:  # An empty entry asks for nothing, as in moby.
            configs = tuple(config for config in body.ipam.config if config != IPAMConfigBody())
            body = replace(body, ipam=replace(body.ipam, config=configs))
        if request.api_version < ENABLE_IPV4_SINCE and body.enable_ipv4 is not None:
            body = replace(body, enable_ipv4=None)
            request.ignored_fields.append("EnableIPv4")
        network_id = await networks.create(body, cause_of(request))
        return json_response({"Id": network_id, "Warning": " ".join(request.warnings)}, status=201)

    @routes.post("/networks/prune")
    async def prune() -> Response:
        request.cancel_on_disconnect()
        removed = await networks.prune(Query.of(request).filters(), cause_of(request))
        return json_response({"NetworksDeleted": removed or None})

    @routes.post("/networks/<path:name>/connect")
    async def connect(name: str) -> Response:
        body = await decode_body(request, serializers.ConnectBody)
        await connections.connect(name, body.container, body.endpoint_config or EndpointConfig(), cause_of(request))
        return empty(200)

    @routes.post("/networks/<path:name>/disconnect")
    async def disconnect(name: str) -> Response:
        body = await decode_body(request, serializers.DisconnectBody)
        await connections.disconnect(name, body.container, cause_of(request), force=body.force)
        return empty(200)

    @routes.delete("/networks/<path:name>")
    async def delete(name: str) -> Response:
        await networks.remove(await networks.find(name), cause_of(request))
        return empty(204)

    def inspection(state: NetworkState, remote_addresses: Iterable[str] = ()) -> dict[str, object]:
        containers = filter(None, map(views.containers.get, state.endpoints))
        names = {str(container.container_id): container.name for container in containers}
        return serializers.inspect(networks.decrypted(state), names, request.api_version, remote_addresses)

    @routes.get("/networks")
    @routes.get("/networks/")
    async def list_networks() -> Response:
        states = await networks.select(Query.of(request).filters())
        if request.api_version < LIST_WITHOUT_CONTAINERS_SINCE:
            return json_response([inspection(state) for state in states])
        return json_response([serializers.summary(networks.decrypted(state), request.api_version) for state in states])

    @routes.get("/networks/<path:name>")
    async def inspect(name: str) -> Response:
        query = Query.of(request)
        if query.text("verbose") not in ("", "0", "1", "true", "false", "True", "False"):
            raise Rejected(Reason.INVALID, f"invalid value for verbose: {query.text('verbose')}")
        state = await networks.find(name, query.text("scope"))
        if not state.settings.of_swarm:
            return json_response(inspection(state))
        key = state.network_id
        verbose = query.flag("verbose")
        if (swarm := await networks.swarm_networks()) is not None:
            details = swarm_networks.network_details(swarm.views, key, verbose=verbose)
            return json_response(inspection(state, swarm.addresses(key)) | details)
        assigned = networks.assignments()
        details = swarm_networks.assigned_network_details(assigned, key, verbose=verbose) if assigned else {}
        return json_response(inspection(state) | details)

    return routes
