"""`/_ping`, `/version`, `/info`: the engine itself."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import trio
from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.condition import Condition
from engine.api.http import versions
from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.api.serializers import swarm as swarm_serializers
from engine.api.serializers import system as serializers
from engine.api.serializers import undo as undo_serializers
from engine.config.daemon import BUILT_IN_RUNTIMES, DaemonConfig
from engine.drivers.interfaces.host import Host
from engine.drivers.interfaces.identities import HostDevices
from engine.drivers.interfaces.network import NetworkReader
from engine.drivers.interfaces.plugins import LOG, NETWORK, VOLUME, PluginReader
from engine.eventlog.store import StateStore
from engine.formats.oci import cdi
from engine.lib.errors import Rejected
from engine.operations.swarm.access import SwarmAccess
from engine.reactors.settings import LiveSettings

NO_CACHE = {"Cache-Control": "no-cache, no-store, must-revalidate", "Pragma": "no-cache"}
PING_HEADERS = {**versions.COMMON_HEADERS, **NO_CACHE}


class InfoDrivers(NamedTuple):
    """The drivers that `docker info` and `docker version` read."""

    host: Host
    devices: HostDevices
    plugins: PluginReader
    networks: NetworkReader


def blueprint(
    store: StateStore,
    settings: LiveSettings,
    swarm: SwarmAccess,
    conditions: Callable[[], Sequence[Condition]],
    undo_warnings: Callable[[], Iterable[str]],
    drivers: InfoDrivers,
) -> Blueprint:
    routes = Blueprint("system", __name__)
    experimental = settings.config.experimental
    constant_headers = {**PING_HEADERS, "Docker-Experimental": str(experimental).lower()}

    @routes.get("/_ping")  # clients send HEAD first
    async def ping() -> Response:
        builder = "2" if settings.config.features.get("buildkit", True) else "1"
        response = Response(b"OK", content_type="text/plain; charset=utf-8")
        response.headers.extend(
            {**constant_headers, "Builder-Version": builder, "Swarm": swarm_serializers.ping_header(swarm.status)}
        )
        return response

    @routes.get("/version")
    async def version() -> Response:
        facts = drivers.host.facts()
        return json_response(serializers.version(facts, settings.config.min_api_version, experimental=experimental))

    @routes.get("/info")
    async def info() -> Response:
        swarm_document = await swarm_info(swarm)
        specifications, invalid = await drivers.devices.specifications(settings.config.cdi_spec_dirs)
        facts = serializers.InfoFacts(
            runtime_features=await _runtime_features(drivers.host, settings.config),
            host=drivers.host.facts(),
            config=settings.config,
            engine_id=store.engine_id,
            now_ns=store.clock.now_ns(),
            containers=count_containers(store.views.containers),
            images=len(store.views.images),
            file_system=drivers.host.file_system(settings.config.data_root),
            tasks=trio.lowlevel.current_statistics().tasks_living,
            listeners=store.views.events.listeners,
            log_drivers=tuple(sorted({*settings.facts.log_drivers, *drivers.plugins.active(LOG)})),
            volume_drivers=tuple(sorted({*settings.facts.volume_drivers, *drivers.plugins.active(VOLUME)})),
            network_drivers=tuple(sorted({*drivers.networks.drivers, *drivers.plugins.active(NETWORK)})),
            init_path=settings.host.traits.init_path,
            selinux=settings.facts.selinux is not None,
            problems=(*(condition.sentence for condition in conditions()), *invalid, *undo_warnings()),
            devices=tuple(cdi.by_name(specifications)),
            swarm=swarm_document,
            kept=undo_serializers.forgettable(store.views),
        )
        return json_response(serializers.info(facts, current_request().api_version))

    return routes


async def swarm_info(swarm: SwarmAccess) -> Mapping[str, Any]:
    """Return `Info.Swarm`. What keeps a manager from answering is reported in it, because `/info` always answers."""
    status = swarm.status
    if not status.manages:
        return swarm_serializers.local_info(status, None, ())
    try:
        manager = swarm.membership.manager
        await manager.refresh()
        return swarm_serializers.local_info(status, manager.swarm, tuple(manager.views.nodes))
    except Rejected as error:
        return swarm_serializers.local_info(replace(status, error=error.message), None, ())


def count_containers(containers: Iterable[ContainerState]) -> tuple[int, int, int]:
    """Return the number of running, paused and stopped containers. As in Docker, all others count as stopped."""
    paused = sum(1 for state in containers if state.status is Status.PAUSED)
    alive = sum(1 for state in containers if state.alive)
    return alive - paused, paused, sum(1 for _ in containers) - alive


async def _runtime_features(host: Host, config: DaemonConfig) -> dict[str, str]:
    if current_request().api_version < (1, 44):
        return {}
    commands = {name: (runtime.path, *runtime.runtime_args) for name, runtime in config.runtimes.items()}
    commands = dict.fromkeys(BUILT_IN_RUNTIMES, ("native",)) | commands
    return {name: await host.runtime_features(command) for name, command in commands.items()}
