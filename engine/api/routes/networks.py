"""`/networks/...`: list, inspect, create (create_network.py), connect, disconnect, delete, prune."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import ConnectContainer, DisconnectContainer
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.network.network import NetworkState, NetworkStatus, ReleaseEndpoint, RemoveNetwork
from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.api.context import ApiContext
from engine.api.filters import Filters
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.operations.create_network import SETTLE_DEADLINE_S, NetworkCreation
from engine.api.operations.guests import swarm_endpoints
from engine.api.operations.prune import PRUNE_FILTERS, alone, prune_label_match, prune_until, record_prune
from engine.api.operations.wait_settled import wait_until_settled
from engine.api.params import Query, cause_of
from engine.api.routes.swarm.swarm import current
from engine.api.serializers import networks as shapes
from engine.drivers.interfaces.drivers import network_drivers
from engine.errors import AmbiguousPrefixError, DriverError, Reason, Rejected
from engine.eventlog.network_secrets import encrypt_attachment
from engine.planning import transactions
from engine.planning.network import ipam
from engine.planning.network.create import is_for_swarm
from engine.planning.network.requests import CreateNetworkBody

if TYPE_CHECKING:
    from engine.api.operations.swarm_networks import SwarmNetworks

LIST_FILTERS = frozenset({"dangling", "driver", "id", "label", "name", "scope", "type"})


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("networks", __name__)
    creation = NetworkCreation(context)
    verbs = NetworkRoutes(context, creation)

    pruning = trio.Lock()

    @routes.get("/networks")
    @routes.get("/networks/")
    async def list_networks() -> Response:
        version = request.api_version
        found = await verbs.filtered(Query.of(request).filters())
        if version < (1, 28):
            return json_response([verbs.inspected(state) for state in found])
        return json_response([shapes.summary(verbs.opened(state), version) for state in found])

    @routes.post("/networks/create")
    async def create() -> Response:
        body = await decode_body(request, CreateNetworkBody)
        if request.api_version < (1, 48):
            body = _without_ipv4_choice(body)
        network_id = await verbs.create(body, cause_of(request))
        return json_response({"Id": network_id, "Warning": ""}, status=201)

    @routes.post("/networks/prune")
    async def prune() -> Response:
        filters = Query.of(request).filters().validate(PRUNE_FILTERS)
        with alone(pruning):
            return json_response({"NetworksDeleted": await verbs.prune(filters, cause_of(request)) or None})

    @routes.post("/networks/<path:name>/connect")
    async def connect(name: str) -> Response:
        body = await decode_body(request, shapes.ConnectBody)
        await verbs.connect(name, body, cause_of(request))
        return empty(200)

    @routes.post("/networks/<path:name>/disconnect")
    async def disconnect(name: str) -> Response:
        body = await decode_body(request, shapes.DisconnectBody)
        await verbs.disconnect(name, body, cause_of(request))
        return empty(200)

    @routes.get("/networks/<path:name>")
    async def inspect(name: str) -> Response:
        query = Query.of(request)
        if query.text("verbose") and query.text("verbose") not in ("0", "1", "true", "false", "True", "False"):
            raise Rejected(Reason.INVALID, f"invalid value for verbose: {query.text('verbose')}")
        state = await verbs.find_anywhere(name, query.text("scope"))
        swarm = await verbs.swarm() if state.settings.of_swarm else None
        details = swarm.details(state.network_id, verbose=query.flag("verbose")) if swarm is not None else {}
        elsewhere = swarm.addresses(state.network_id) if swarm is not None else ()
        return json_response(verbs.inspected(state, elsewhere) | details)

    @routes.delete("/networks/<path:name>")
    async def delete(name: str) -> Response:
        await verbs.remove(await verbs.find_anywhere(name), cause_of(request))
        return empty(204)

    return routes


def _without_ipv4_choice(body: CreateNetworkBody) -> CreateNetworkBody:
    """EnableIPv4 exists since 1.48. In requests of older clients it is ignored."""
    fields = {name: getattr(body, name) for name in body.__struct_fields__}
    return CreateNetworkBody(**{**fields, "enable_ipv4": None})


class NetworkRoutes:
    """What the routes do."""

    def __init__(self, context: ApiContext, creation: NetworkCreation) -> None:
        self._context = context
        self._creation = creation

    async def swarm(self) -> SwarmNetworks | None:
        """Return the cluster's networks if this node is a manager."""
        swarm = self._context.swarm
        return await self._managed() if swarm is not None and swarm.status.manages else None

    async def _managed(self) -> SwarmNetworks:
        """Raises Rejected if this node is not a manager."""
        manager = await current(self._context)
        from engine.api.operations.swarm_networks import SwarmNetworks

        return SwarmNetworks(self._context, manager)

    async def create(self, body: CreateNetworkBody, cause: Cause) -> str:
        driver = (await network_drivers(self._context.drivers, body.driver, "", body.options or {})).drivers.get(
            body.driver
        )
        spans_nodes = driver is not None and driver.spans_nodes and not body.config_only
        return await (await self._managed() if spans_nodes or is_for_swarm(body) else self._creation).create(
            body, cause
        )

    # -- reading -------------------------------------------------------------------------------------------------------

    def find(self, name: str) -> NetworkState:
        """NET-03. Raises Rejected: NOT_FOUND, INVALID for a prefix of several ids."""
        try:
            return self._context.views.networks.find(name)
        except AmbiguousPrefixError as error:
            count = sum(state.network_id.startswith(name) for state in self._context.views.networks)
            words = f"network {name} is ambiguous ({count} matches found based on ID prefix)"
            raise Rejected(Reason.INVALID, words) from error

    async def find_anywhere(self, name: str, scope: str = "") -> NetworkState:
        """Like `find`, but a manager also finds the cluster's networks: after the names of local ones, and before
        prefixes of their ids."""
        networks = self._context.views.networks
        local = networks.get(name) or networks.named(name)
        is_local = scope == "local" or (scope != "swarm" and local is not None and not local.settings.of_swarm)
        if swarm := None if is_local else await self.swarm():
            try:
                return swarm.find(name)
            except Rejected as error:
                if error.reason is not Reason.NOT_FOUND or local is not None:
                    raise
        state = self.find(name)
        if scope not in ("", state.settings.scope):
            raise Rejected(Reason.NOT_FOUND, f"network {name} not found")
        return state

    def _all(self, swarm: SwarmNetworks | None) -> list[NetworkState]:
        local = self._context.views.networks
        return list(local) if swarm is None else [*(each for each in local if not each.settings.of_swarm), *swarm.all()]

    def opened(self, state: NetworkState) -> NetworkState:
        """Return the network with its secret options, unless their key is lost."""
        return replace(state, settings=state.settings.opened(self._context.vault.decrypt_if_possible))

    def inspected(self, state: NetworkState, elsewhere: Iterable[str] = ()) -> dict[str, object]:
        containers = self._context.views.containers
        names = {str(owner): held.name for owner in state.endpoints if (held := containers.get(owner)) is not None}
        return shapes.inspect(self.opened(state), names, request.api_version, elsewhere)

    async def filtered(self, filters: Filters) -> list[NetworkState]:
        """NET-02. Names match as regular expressions, ids by prefix."""
        filters.validate(LIST_FILTERS)
        for kind in filters.get("type"):
            if kind not in ("custom", "builtin"):
                raise Rejected(Reason.INVALID, f"invalid filter: 'type'='{kind}'")
        dangling = filters.boolean("dangling", default=False) if "dangling" in filters else None
        shown = (NetworkStatus.READY, NetworkStatus.REMOVING)
        swarm = await self.swarm()
        return [
            state
            for state in self._all(swarm)
            if state.status in shown
            and filters.exact("driver", state.settings.driver)
            and filters.prefix("id", state.network_id)
            and filters.match_name(state.settings.name)
            and filters.exact("scope", state.settings.scope)
            and filters.exact("type", "builtin" if state.predefined else "custom")
            and filters.labels("label", state.settings.labels)
            and (dangling is None or dangling == self._dangling(state, swarm))
        ]

    def _dangling(self, state: NetworkState, swarm: SwarmNetworks | None) -> bool:
        """Whether a user created the network and no container is connected to it or requests it."""
        if state.settings.of_swarm:
            return swarm is not None and swarm.is_unused(state.network_id)
        wished = self._wished() & {state.network_id, state.settings.name}
        return not state.predefined and not state.endpoints and not wished

    def _wished(self) -> set[str]:
        """Return the networks that containers request: ids, or names if a container has never joined."""
        return {
            attachment.network_id or attachment.name
            for container in self._context.views.containers
            for attachment in (*container.networks, *container.connecting)
        }

    # -- connect, disconnect -------------------------------------------------------------------------------------------

    async def connect(self, name: str, body: shapes.ConnectBody, cause: Cause) -> None:
        """NET-05. Returns when the endpoint exists (running container) or the request is recorded (stopped
        container)."""
        container = self._container(body.container)
        config = body.endpoint_config or EndpointConfig()
        async with AsyncExitStack() as stack:
            endpoints = await swarm_endpoints(self._context, stack, container.container_id, name, config)
            if any(each.name == GATEWAY_NETWORK for each in container.networks):
                endpoints.pop(GATEWAY_NETWORK, None)
            for network, wanted in (endpoints or {name: config}).items():
                await self._connect(container, self.find(network), wanted, cause)

    async def _connect(
        self, container: ContainerState, network: NetworkState, config: EndpointConfig, cause: Cause
    ) -> None:
        ipam.check_connect(network, config)
        attachment = NetworkAttachment(name=network.settings.name, network_id=network.network_id, config=config)
        attachment = await encrypt_attachment(self._context.vault, container.container_id, attachment)
        intent = ConnectContainer(
            container_id=container.container_id, at=self._context.clock.now_ns(), attachment=attachment
        )
        container = await wait_until_settled(self._context, container.container_id)
        commands = transactions.connect(
            container,
            intent,
            network.network_id,
            endpoint_ids=self._context.entropy.hex_id,
            seed=self._context.entropy.token,
        )
        if network.settings.of_swarm and any(each.name == attachment.name for each in container.networks):
            # As in moby, a stopped container gets the new settings on a swarm's network, unlike on a local one.
            if container.alive:
                raise Rejected(Reason.CONFLICT, f"{container.name} is already attached to network {attachment.name}")
            leave = DisconnectContainer(
                container_id=container.container_id, at=intent.at, network_id=network.network_id, name=attachment.name
            )
            commands = (leave, *commands)
        await self._context.application.execute(*commands, cause=cause)
        state = await self._container_settled(
            container.container_id,
            lambda state: all(wish.network_id != network.network_id for wish in state.connecting),
        )
        error = dict(state.connect_errors).get(network.network_id)
        if error is not None and all(joined.network_id != network.network_id for joined in state.networks):
            raise DriverError("connect", error)

    async def disconnect(self, name: str, body: shapes.DisconnectBody, cause: Cause) -> None:
        """NET-05. force: also remove the endpoint of a container that no longer exists. A stopped container can be
        disconnected from a removed network, because otherwise it could not start again."""
        try:
            container = self._container(body.container)
        except Rejected as error:
            if body.force and error.reason is Reason.NOT_FOUND:
                await self._force_release(self.find(name), body.container, cause)
                return
            raise
        await wait_until_settled(self._context, container.container_id)
        network_id, known_as = self._left(name, container, force=body.force)
        await self._context.application.execute(
            DisconnectContainer(
                container_id=container.container_id,
                at=self._context.clock.now_ns(),
                network_id=network_id,
                name=known_as,
            ),
            cause=cause,
        )
        after = await self._container_settled(container.container_id, lambda now: network_id not in now.disconnecting)
        names = {each.name for each in after.networks}
        others = filter(None, map(self._context.views.networks.named, names))
        is_needed = any(each.settings.of_swarm or each.settings.driver_record.is_plugin for each in others)
        if GATEWAY_NETWORK in names - {after.host.network_mode} and not is_needed:
            await self.disconnect(GATEWAY_NETWORK, body, cause)

    def _left(self, name: str, container: ContainerState, *, force: bool) -> tuple[str, str]:
        """Return the id ("" for a removed network) and the name of the network to leave."""
        if self._context.views.networks.lookup(name) is None and (force or not container.alive):
            return "", name
        network = self.find(name)
        return network.network_id, network.settings.name

    async def _force_release(self, network: NetworkState, owner: str, cause: Cause) -> None:
        held = [container_id for container_id in network.endpoints if owner and container_id.startswith(owner)]
        if len(held) != 1:
            raise Rejected(Reason.NOT_FOUND, f"unable to find endpoint for {owner} in network {network.settings.name}")
        await self._context.application.execute(
            ReleaseEndpoint(network_id=network.network_id, container_id=ContainerID(held[0])), cause=cause
        )

    def _container(self, reference: str) -> ContainerState:
        if not reference:
            raise Rejected(Reason.INVALID, "invalid container name or ID: value is empty")
        return self._context.views.containers.find(reference)

    async def _container_settled(
        self, container_id: ContainerID, predicate: Callable[[ContainerState], object]
    ) -> ContainerState:
        with trio.move_on_after(SETTLE_DEADLINE_S):
            return await self._context.pump.until(CONTAINER, container_id, predicate)
        raise DriverError("network", f"container {container_id}: the kernel has not followed")

    # -- remove --------------------------------------------------------------------------------------------------------

    async def remove(self, state: NetworkState, cause: Cause) -> None:
        """NET-04. Returns when the bridge is deleted."""
        if state.settings.of_swarm:
            await (await self._managed()).remove(state.network_id, cause)
            return
        async with self._creation.unused(state):
            await self._context.application.execute(
                RemoveNetwork(network_id=state.network_id, at=self._context.clock.now_ns()), cause=cause
            )
        await self._creation.settled(
            state.network_id,
            lambda state: state.status is not NetworkStatus.REMOVING,
            f"error while removing network: network {state.settings.name}",
        )

    async def prune(self, filters: Filters, cause: Cause) -> list[str]:
        """NET-06: return the names of removed networks."""
        until = prune_until(filters, self._context.clock.now_ns())
        deleted, swarm = [], await self.swarm()
        for state in self._all(swarm):
            fits = (
                state.status is NetworkStatus.READY and self._dangling(state, swarm) and not state.settings.config_only
            )
            if not fits or (until is not None and state.created_at > until):
                continue
            if not prune_label_match(filters, state.settings.labels):
                continue
            try:
                await self.remove(state, cause)
            except Rejected:
                continue  # another request used or removed it meanwhile
            deleted.append(state.settings.name)
        await record_prune(self._context, "network", 0, cause)
        return deleted
