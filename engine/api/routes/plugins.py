"""`/plugins/...`: managed plugins (PLG-04). Source: moby daemon/server/router/plugin."""

from __future__ import annotations

from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.plugin import PluginState
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.plugins import Privilege
from engine.api.context import ApiContext, ManagedPlugins
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import progress_stream
from engine.api.params import Query, cause_of, forgiven_credentials
from engine.errors import Reason, Rejected
from engine.planning.plugin import PluginPull, plugin_name

LISTEN_S, LISTEN_S_MAX = 30, 120


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("plugins", __name__, url_prefix="/plugins")

    @routes.get("")
    async def listing() -> Response:
        filters, plugins = Query.of(request).filters().validate({"enabled", "capability"}), _service(context)
        enabled = filters.boolean("enabled", default=True) if "enabled" in filters else None
        kinds = {kind.lower() for kind in filters.get("capability")}
        found = [each for each in plugins.all() if not kinds or kinds & each.release.config.kinds]
        return json_response([_shown(plugins, each) for each in found if enabled in (None, each.enabled)])

    @routes.get("/<path:name>/json")
    async def inspect(name: str) -> Response:
        return json_response(_shown(_service(context), _service(context).find(name)))

    @routes.post("/<path:name>/set")
    async def configure(name: str) -> Response:
        await _service(context).set(name, await decode_body(request, list[str]), cause_of(request))
        return empty(204)

    @routes.post("/<path:name>/enable")
    async def enable(name: str) -> Response:
        listen_s = min(max(Query.of(request).integer("timeout") or 0, 0) or LISTEN_S, LISTEN_S_MAX)
        await _service(context).enable(name, listen_s, cause_of(request))
        return empty(200)

    @routes.post("/<path:name>/disable")
    async def disable(name: str) -> Response:
        await _service(context).disable(name, cause_of(request), force=Query.of(request).flag("force"))
        return empty(200)

    @routes.delete("/<path:name>")
    async def remove(name: str) -> Response:
        await _service(context).remove(name, cause_of(request), force=Query.of(request).flag("force"))
        return empty(200)

    _add_transfers(routes, context)
    return routes


def _add_transfers(routes: Blueprint, context: ApiContext) -> None:
    @routes.get("/privileges")
    async def privileges() -> Response:
        return json_response(await _service(context).privileges(_pull()))

    @routes.post("/pull")
    @routes.post("/<path:upgraded>/upgrade")
    async def pull(upgraded: str = "") -> Response:
        granted, wanted, cause = await decode_body(request, list[Privilege]), _pull(), cause_of(request)
        name = upgraded or plugin_name(Query.of(request).text("name") or str(replace(wanted.remote, digest="")))
        wanted = replace(wanted, name=name, granted=tuple(granted), upgrade=bool(upgraded))
        response = await progress_stream(lambda emit: _service(context).pull(wanted, emit, cause))
        response.headers["Docker-Plugin-Name"] = name
        return response

    @routes.post("/create")
    async def create() -> Response:
        await _service(context).create(Query.of(request).text("name"), request.body, cause_of(request))
        return empty(204)

    @routes.post("/<path:name>/push")
    async def push(name: str) -> Response:
        credentials = forgiven_credentials(request)
        return await progress_stream(lambda emit: _service(context).push(name, credentials, emit))


def _pull() -> PluginPull:
    remote = parse(Query.of(request).text("remote")).with_default_tag()
    return PluginPull(remote=remote, credentials=forgiven_credentials(request))


def _service(context: ApiContext) -> ManagedPlugins:
    """`docker inspect` tries plugins last, and reports "no such object" if it reads `not supported`."""
    if context.plugins is None:
        raise Rejected(Reason.NOT_IMPLEMENTED, "managed plugins: not supported while the engine is read-only")
    return context.plugins


def _shown(plugins: ManagedPlugins, state: PluginState) -> dict[str, object]:
    now = plugins.configured(state)
    return {
        "Id": state.plugin_id,
        "Name": state.name,
        "Enabled": state.enabled,
        "PluginReference": state.release.reference or state.name,
        "Config": state.release.config,
        "Settings": {"Mounts": now.mounts, "Env": now.variables, "Args": now.args.value, "Devices": now.linux.devices},
    }
