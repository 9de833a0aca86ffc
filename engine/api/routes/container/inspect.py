"""`/containers/json` and `/containers/{id}/json`: `docker ps` and `docker inspect`, for the present and the past."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import trio
from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.state import ContainerState, with_log_secrets, with_mount_secrets
from engine.aggregates.values.container.health import Health
from engine.aggregates.values.container.security import masked_paths
from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.api.params import Query
from engine.api.serializers import containers as serializers
from engine.api.serializers.container_filters import ContainerFilter
from engine.api.serializers.container_rows import ContainerRows
from engine.drivers.interfaces.host import Host
from engine.drivers.interfaces.storage import FolderReader, RootfsReader
from engine.eventlog.store import StateStore
from engine.eventlog.vault import decrypt_strings
from engine.lib.concurrency.waiting import Yielding
from engine.operations.container.execs import ExecOperations
from engine.operations.disk_usage import Sizes
from engine.planning.container.status import counts_as_running
from engine.reactors.settings import LiveSettings
from engine.version import ApiVersion

START_WAIT_S = 1.0
"""Inspections wait for a start until it is this old, so a start that hangs does not delay them. cAdvisor inspects a
container when its cgroup appears, and ignores it from then on if it is not running."""

RecentHealth = Callable[[ContainerState], Health]


class InspectDrivers(NamedTuple):
    """The drivers that `docker inspect` reads."""

    host: Host
    folders: FolderReader
    rootfs: RootfsReader


def blueprint(
    store: StateStore,
    settings: LiveSettings,
    sizes: Sizes,
    recent_health: RecentHealth,
    execs: ExecOperations,
    drivers: InspectDrivers,
) -> Blueprint:
    routes = Blueprint("container_views", __name__)
    serializer = _ContainerSerializer(store, settings, sizes, recent_health, execs, drivers)

    @routes.get("/containers/json")
    async def list_containers() -> Response:
        request = current_request()
        return json_response(await serializer.listing(Query.of(request), request.api_version))

    @routes.get("/containers/<path:name>/json")
    async def inspect(name: str) -> Response:
        request = current_request()
        state = store.views.containers.find(name)
        if state.starting:
            age_s = abs(store.clock.now_ns() - state.start_requested_at) / 1e9
            with trio.move_on_after(max(0.0, START_WAIT_S - age_s)):
                await store.pump.until(CONTAINER, state.container_id, lambda now: not now.starting)
            state = store.views.containers.find(state.container_id)
        inspection = serializer.inspect(state, request.api_version)
        if Query.of(request).flag("size"):
            inspection |= (await serializer.sizes([state]))[0]
        return json_response(inspection)

    return routes


class _ContainerSerializer:
    """Makes the documents of `docker ps` and `docker inspect` from the views, the vault and the drivers."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        sizes: Sizes,
        recent_health: RecentHealth,
        execs: ExecOperations,
        drivers: InspectDrivers,
    ) -> None:
        self._settings = settings
        self._sizes = sizes
        self._drivers = drivers
        self._execs = execs
        self._recent_health = recent_health
        self._store = store
        self._rows = ContainerRows(store, settings.config.data_root, shows_manifests=not settings.config.classic_store)

    async def listing(self, query: Query, api_version: ApiVersion) -> list[dict[str, Any]]:
        selected = await self._select(query, api_version)
        if query.flag("size"):
            sizes = await self.sizes([state for state, _ in selected])
            for (_, row), fields in zip(selected, sizes, strict=True):
                row.update({name: size for name, size in fields.items() if size})
        return [row for _, row in selected]

    async def _select(self, query: Query, api_version: ApiVersion) -> list[tuple[ContainerState, dict[str, Any]]]:
        """Return the rows of `docker ps`, newest first. `limit` counts containers of any state."""
        views = self._store.views
        limit = query.integer("limit") or 0
        selection = ContainerFilter(query.filters(), views)
        include_stopped = query.flag("all") or limit > 0 or selection.includes_stopped
        now_ns = self._store.clock.now_ns()
        rows = []
        async for state in Yielding(views.containers.newest_first()):
            if not include_stopped and not counts_as_running(state):
                continue
            if selection.accepts(self._store.unsealed_if_possible(state) if selection.reads_secrets else state):
                rows.append((state, self._rows.row(state, now_ns, api_version)))
                if len(rows) == limit:
                    break
        self._rows.evict_stale_rows()
        return rows

    def inspect(self, state: ContainerState, api_version: ApiVersion) -> dict[str, Any]:
        store = self._store
        decrypt = store.vault.decrypt_if_possible
        networks = tuple(attachment.opened(decrypt) for attachment in state.networks)
        state = store.unsealed_if_possible(state).in_data_root(self._settings.config.data_root)
        masked = masked_paths(state.host, self._settings.host.traits.masked_paths)
        host = replace(state.host, masked_paths=masked) if masked else state.host
        state = replace(state, host=host, health=self._recent_health(state), networks=networks)
        inspection = serializers.inspection(
            with_mount_secrets(with_log_secrets(state, decrypt), decrypt),
            env=decrypt_strings(store.vault, state.env),
            probes=[result.opened(decrypt) for result in state.health.log],
            networks=store.views.networks,
            exec_ids=self._execs.unfinished(state),
            folder=self._drivers.folders.path(state.container_id),
            etc_folder=self._drivers.folders.etc_path(store.views.containers.network_owner(state)),
            storage_driver=self._settings.config.storage_driver,
            graph=self._drivers.rootfs.describe(state.container_id, state.layers),
            daemon=self._settings.config,
            links=self._links(state),
            apparmor="apparmor" in self._drivers.host.security,
            api_version=api_version,
        )
        return inspection | self._rows.manifest_field(state, api_version)

    def _links(self, state: ContainerState) -> list[str]:
        """Return `/db:/web/database` for each legacy link, with the old name of a container that no longer exists."""
        containers = self._store.views.containers
        others = ((containers.get(link.container_id) or link, link.alias) for link in state.links)
        return [f"/{other.name}:/{state.name}/{alias}" for other, alias in others]

    async def sizes(self, states: Sequence[ContainerState]) -> list[dict[str, int]]:
        """Return the fields with the sizes of each container, from one measurement."""
        measured = await self._sizes.writable_layers(states)
        fields = []
        async for state in Yielding(states):
            written = measured.get(state.container_id, 0)
            fields.append({"SizeRw": written, "SizeRootFs": written + await self._sizes.lower_layers(state)})
        return fields
