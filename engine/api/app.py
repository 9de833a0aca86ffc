"""The API as one Quart application: registers the blueprints of all objects, and those that support `?at=`.

`quart --app scripts.routes routes` lists all routes.
"""

from __future__ import annotations

from engine.api.authorization.gate import Gate
from engine.api.context import ApiContext
from engine.api.http.app import EngineApp, Middleware
from engine.api.past import Past
from engine.api.routes import networks, plugins, volumes
from engine.api.routes.builder import build, grpc
from engine.api.routes.container import (
    attach,
    checkpoints,
    commit,
    execs,
    files,
    inspect,
    lifecycle,
    logs,
    streams,
    update,
)
from engine.api.routes.image import images, registry, transfers
from engine.api.routes.swarm import nodes, secrets, services, swarm
from engine.api.routes.system import diagnosis, disk_usage, drift, events, info
from engine.config.daemon import DaemonConfig
from engine.version import parse_min_api_version

OBJECTS = (
    info, events, lifecycle, inspect, update, streams, attach, logs,
    files, execs, commit, images, transfers, networks, registry, volumes, disk_usage, build, grpc,
    diagnosis, plugins, drift, swarm, nodes, secrets, services, checkpoints,
)  # fmt: skip
"""Each module has a `blueprint(context)`."""
READS = (inspect, images, transfers, networks, volumes)
"""The modules that can answer requests about the past."""


def create_app(context: ApiContext) -> EngineApp:
    app = EngineApp()
    app.oldest = parse_min_api_version(context.config.min_api_version)
    app.any_host_name = context.config.tls is not None
    for module in OBJECTS:
        app.register_blueprint(module.blueprint(context))
    app.past = Past(context, _reading_app).answer
    return app


async def authorization(context: ApiContext, config: DaemonConfig) -> tuple[Middleware, ...]:
    """Return the gate that a configuration asks for, if any. Raises ConfigError."""
    if config.authorization_rules is None and not config.authorization_plugins:
        return ()
    gate = Gate(context, config)
    await gate.validate()
    return (gate,)


def _reading_app(context: ApiContext) -> EngineApp:
    app = EngineApp()
    for module in READS:
        app.register_blueprint(module.blueprint(context))
    return app
