"""`/swarm/...`: this node's swarm: init, join, leave, inspect, update, unlock."""

from msgspec.structs import replace
from quart import Blueprint, Response, after_this_request
from quart.typing import ResponseTypes

from engine.api.http import errors
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.api.serializers import swarm as serializers
from engine.config.daemon import DaemonConfig
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.strconv import FALSE, TRUE
from engine.operations.swarm.access import SwarmAccess
from engine.operations.swarm.interfaces import Swarm
from engine.planning.swarm.membership import Rotations

STALE = '110 - "no majority of managers has confirmed this state"'
"""The header `Warning` of such a response (RFC 7234, 5.5.1)."""
MAY_EXIST = (
    "The swarm does not have a leader, so this manager cannot tell whether that object exists."
    " Make sure more than half of the managers are online."
)
_OF_SWARM_OBJECTS = frozenset({"nodes", "secrets", "services"})
"""The blueprints whose objects exist only in the swarm's log. They include those of configs and tasks."""


def blueprint(swarm: SwarmAccess, config: DaemonConfig) -> Blueprint:
    routes = Blueprint("swarm", __name__)

    @routes.get("/swarm")
    async def inspect() -> Response:
        manager = await swarm.manager()
        state = manager.swarm
        assert state.worker_token is not None
        assert state.manager_token is not None
        tokens = {
            "Worker": manager.open(state.worker_token).decode(),
            "Manager": manager.open(state.manager_token).decode(),
        }
        return json_response({**serializers.cluster(state), "JoinTokens": tokens})

    @routes.post("/swarm/init")
    async def init() -> Response:
        body = _with_default_address(config, await decode_body(request, serializers.InitBody))
        return json_response(await _init(swarm.membership, body))

    @routes.post("/swarm/join")
    async def join() -> Response:
        body = _with_default_address(config, await decode_body(request, serializers.JoinBody))
        await swarm.membership.join(serializers.join_request(body), cause_of(request))
        return empty(200)

    @routes.post("/swarm/leave")
    async def leave() -> Response:
        await swarm.membership.leave(force=Query.of(request).flag("force"), cause=cause_of(request))
        return empty(200)

    @routes.post("/swarm/update")
    async def update() -> Response:
        body = await decode_body(request, serializers.SpecBody)
        query = Query.of(request)
        rotations = Rotations(
            worker_token=_flag(query, "rotateWorkerToken"),
            manager_token=_flag(query, "rotateManagerToken"),
            unlock_key=_flag(query, "rotateManagerUnlockKey"),
        )
        version = query.object_version("swarm")
        spec = serializers.cluster_spec(body, serializers.ZERO_SPEC)
        await (await swarm.manager()).settings.update(version, spec, body.signing_root, rotations, cause_of(request))
        return empty(200)

    @routes.get("/swarm/unlockkey")
    async def unlock_key() -> Response:
        manager = await swarm.manager()
        return json_response({"UnlockKey": manager.settings.unlock_key()})

    @routes.post("/swarm/unlock")
    async def unlock() -> Response:
        body = await decode_body(request, serializers.UnlockBody)
        await swarm.membership.unlock(body.unlock_key)
        return empty(200)

    return routes


async def _init(swarm: Swarm, body: serializers.InitBody) -> str:
    """Create a swarm, and return the node's id. A manager that continues alone applies the settings as an update."""
    keeps_swarm = swarm.status.is_manager or bool(swarm.status.error)  # Without a swarm, that is a copied log.
    cause = cause_of(request)
    node_id = await swarm.init(serializers.init_request(body), cause)
    if keeps_swarm:
        state = swarm.manager.swarm
        root = body.spec.signing_root
        spec = serializers.merged_spec(body, state.spec)
        if spec != state.spec or root.certificate or root.key:
            await swarm.manager.settings.update(state.version, spec, root, Rotations(), cause)
    return node_id


def mark_response_stale() -> None:
    """Tell the current request's client that the swarm's state in the response may be old."""
    after_this_request(_add_stale_warning)


async def _add_stale_warning(response: ResponseTypes) -> ResponseTypes:
    # The object may have been created on the other side, and a client would take 404 for its removal.
    if response.status_code == 404 and not _OF_SWARM_OBJECTS.isdisjoint(request.blueprints):
        response = await errors.render(Rejected(Reason.UNAVAILABLE, MAY_EXIST))
    response.headers["Warning"] = STALE
    return response


def _flag(query: Query, name: str) -> bool:
    text = query.text(name)
    if text in TRUE:
        return True
    if text and text not in FALSE:
        raise Rejected(Reason.INVALID, f"invalid value for {name}: {text}")
    return False


def _with_default_address[EntryBody: (serializers.InitBody, serializers.JoinBody)](
    config: DaemonConfig, body: EntryBody
) -> EntryBody:
    """Complete a request to enter a swarm. Raises Rejected if this engine cannot."""
    if config.rootless:
        raise Rejected(Reason.NOT_IMPLEMENTED, "a rootless engine cannot be part of a swarm: its tunnels need root")
    return replace(body, advertise_addr=body.advertise_addr or config.swarm_default_advertise_addr)
