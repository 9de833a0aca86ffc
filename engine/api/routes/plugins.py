"""`/plugins/...`: managed plugins. Source: moby daemon/server/router/plugin."""

from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.kept import ObjectKind
from engine.aggregates.plugin import PluginState
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.plugins import Privilege
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import progress_stream
from engine.api.params import Query, cause_of, optional_credentials
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning.plugin import PluginPull, plugin_name
from engine.reactors.plugin.reactor import PluginReactor
from engine.reactors.retention import RetentionPolicy

LISTEN_S = 30
LISTEN_S_MAX = 120
"""How long an enabled plugin may take until it listens: by default, and at most."""


def blueprint(store: StateStore, plugins: PluginReactor | None, retention: RetentionPolicy) -> Blueprint:
    """Return the routes. A read-only engine has no plugins."""
    routes = Blueprint("plugins", __name__, url_prefix="/plugins")

    def manager() -> PluginReactor:
        if plugins is None:  # `docker inspect` tries plugins last, and reports "no such object" for `not supported`
            raise Rejected(Reason.NOT_IMPLEMENTED, "managed plugins: not supported while the engine is read-only")
        return plugins

    @routes.get("")
    async def list_plugins() -> Response:
        filters = Query.of(request).filters().validate({"enabled", "capability"})
        states = manager().all()
        enabled = filters.boolean("enabled", default=True) if "enabled" in filters else None
        kinds = {kind.lower() for kind in filters.get("capability")}
        capable = [state for state in states if not kinds or kinds & state.release.config.kinds]
        return json_response([_document(manager(), state) for state in capable if enabled in (None, state.enabled)])

    @routes.get("/<path:name>/json")
    async def inspect(name: str) -> Response:
        return json_response(_document(manager(), manager().find(name)))

    @routes.post("/<path:name>/set")
    async def configure(name: str) -> Response:
        await manager().set(name, await decode_body(request, list[str]), cause_of(request))
        return empty(204)

    @routes.post("/<path:name>/enable")
    async def enable(name: str) -> Response:
        listen_s = min(max(Query.of(request).integer("timeout") or 0, 0) or LISTEN_S, LISTEN_S_MAX)
        await manager().enable(name, listen_s, cause_of(request))
        return empty(200)

    @routes.post("/<path:name>/disable")
    async def disable(name: str) -> Response:
        await manager().disable(name, cause_of(request), force=Query.of(request).flag("force"))
        return empty(200)

    @routes.delete("/<path:name>")
    async def remove(name: str) -> Response:
        await manager().remove(name, cause_of(request), force=Query.of(request).flag("force"))
        await retention.note_removal(ObjectKind.PLUGIN, name, cause_of(request))
        return empty(200)

    @routes.get("/privileges")
    async def privileges() -> Response:
        return json_response(await manager().privileges(_pull_request(), cause_of(request)))

    @routes.post("/pull")
    @routes.post("/<path:upgraded>/upgrade")
    async def pull(upgraded: str = "") -> Response:
        granted = await decode_body(request, list[Privilege])
        source = _pull_request()
        cause = cause_of(request)
        name = upgraded or plugin_name(Query.of(request).text("name") or str(replace(source.remote, digest="")))
        installation = replace(source, name=name, granted=tuple(granted), upgrade=bool(upgraded))
        response = await progress_stream(lambda emit: manager().pull(installation, emit, cause))
        response.headers["Docker-Plugin-Name"] = name
        return response

    @routes.post("/create")
    async def create() -> Response:
        await manager().create(Query.of(request).text("name"), request.body, cause_of(request))
        return empty(204)

    @routes.post("/<path:name>/push")
    async def push(name: str) -> Response:
        credentials = optional_credentials(request)
        return await progress_stream(lambda emit: manager().push(name, credentials, emit))

    return routes


def _pull_request() -> PluginPull:
    remote = parse(Query.of(request).text("remote")).with_default_tag()
    return PluginPull(remote=remote, credentials=optional_credentials(request))


def _document(plugins: PluginReactor, state: PluginState) -> dict[str, object]:
    config = plugins.configured(state)
    return {
        "Id": state.plugin_id,
        "Name": state.name,
        "Enabled": state.enabled,
        "PluginReference": state.release.reference or state.name,
        "Config": state.release.config,
        "Settings": {
            "Mounts": config.mounts,
            "Env": config.variables,
            "Args": config.args.value,
            "Devices": config.linux.devices,
        },
    }
