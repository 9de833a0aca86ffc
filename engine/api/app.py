"""The API as one Quart application: gives each blueprint the operations that it uses.

`quart --app scripts.routes routes` lists all routes.
"""

from functools import partial

from quart import Blueprint

from engine.api.backends import Backends
from engine.api.http.app import EngineApp
from engine.api.http.peer import ContainerLookup
from engine.api.restore_gate import RestoreGate
from engine.api.routes import backups, imports, networks, plugins, snapshots, timers, undo, upgrades, volumes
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
from engine.api.routes.system import diagnosis, disk_usage, drift, events, info, supervisor, why
from engine.api.tasks.gate import TaskGate
from engine.api.upgrade_gate import UpgradeGate
from engine.eventlog.store import StateStore
from engine.version import parse_min_api_version


def create_app(backends: Backends) -> EngineApp:
    """Return the application that serves an engine's API."""
    config = backends.settings.config
    app = EngineApp()
    app.oldest = parse_min_api_version(config.min_api_version)
    app.any_host_name = config.tls is not None
    if (identifier := backends.client_identifier) is not None:
        app.container_lookup = ContainerLookup(identifier, partial(_container_name, backends.store))
    app.innermost = (
        UpgradeGate(backends.upgrade_sessions, backends.store.views),
        RestoreGate(backends.store.views.backups),
    )
    app.before_request(TaskGate(backends.store, backends.execs, backends.swarm).answer)
    for blueprint in blueprints(backends):
        app.register_blueprint(blueprint)
    return app


def blueprints(backends: Backends) -> tuple[Blueprint, ...]:
    """Return all routes."""
    store = backends.store
    settings = backends.settings
    config = settings.config
    return (
        info.blueprint(
            store, settings, backends.swarm, backends.conditions, backends.undo_warnings, backends.info_drivers
        ),
        events.blueprint(store),
        diagnosis.blueprint(store, settings, backends.conditions),
        disk_usage.blueprint(store, config.data_root, backends.sizes, backends.builder),
        drift.blueprint(backends.drift, backends.check_start),
        supervisor.blueprint(backends.supervisor),
        why.blueprint(backends.explainer),
        lifecycle.blueprint(
            backends.containers,
            backends.container_pruner,
            backends.creation,
            backends.checkpoints,
            backends.refusals,
            settings,
        ),
        *exec_blueprints(backends),
        update.blueprint(backends.containers, settings),
        streams.blueprint(backends.containers, backends.console, backends.stats),
        attach.blueprint(backends.console, backends.logs),
        logs.blueprint(backends.containers, backends.logs, store.clock),
        files.blueprint(backends.files),
        checkpoints.blueprint(backends.checkpoints),
        commit.blueprint(store, backends.images, backends.files, can_pause=config.can_pause),
        images.blueprint(store, backends.images, backends.image_removals, config),
        transfers.blueprint(backends.images),
        registry.blueprint(backends.images.queries),
        networks.blueprint(backends.networks, backends.connections, store.views),
        volumes.blueprint(backends.volumes, backends.swarm, config.data_root),
        snapshots.blueprint(store, backends.snapshots, backends.backups.projects, backends.retention),
        backups.blueprint(store, backends.backups, config.config_file),
        timers.blueprint(store),
        imports.blueprint(store, settings, backends.images, backends.volumes, backends.networks, backends.creation),
        undo.blueprint(backends.undo, backends.successors),
        upgrades.blueprint(backends.upgrades, backends.updates, backends.rollbacks, backends.swarm),
        build.blueprint(
            store, backends.retention, backends.builder, backends.images.host_platform, experimental=config.experimental
        ),
        grpc.blueprint(backends.builder),
        plugins.blueprint(store, backends.plugins, backends.retention),
        swarm.blueprint(backends.swarm, config),
        nodes.blueprint(backends.swarm, store.clock),
        secrets.blueprint(backends.swarm, store.clock, store.entropy),
        services.blueprint(
            backends.swarm, store.clock, backends.nursery, backends.creation.closed_ports.service_warnings
        ),
    )


def exec_blueprints(backends: Backends) -> tuple[Blueprint, ...]:
    """Return the routes that `docker exec` uses, which a node also serves to its swarm's managers."""
    store = backends.store
    return (
        inspect.blueprint(
            store, backends.settings, backends.sizes, backends.recent_health, backends.execs, backends.inspect_drivers
        ),
        execs.blueprint(backends.execs, store.clock),
    )


def _container_name(store: StateStore, container_id: str) -> str:
    state = store.views.containers.get(container_id)
    return state.name if state is not None else ""
