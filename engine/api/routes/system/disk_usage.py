"""`GET /system/df`: disk usage of images, containers, volumes and the build cache.

The sizes of layers come from the log; which images and containers share them is computed from the read models.
Read-write layers and volumes are measured (engine/operations/disk_usage.py).
Source: moby router/system/system_routes.go, daemon/disk_usage.go.
"""

from typing import Any

import trio
from quart import Blueprint, Response

from engine.aggregates.image.image import ImageStatus
from engine.aggregates.values.container.mounts import volume_mountpoint
from engine.aggregates.values.ids import ChainID
from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.params import Query
from engine.api.serializers import containers as container_serializers
from engine.api.serializers import images as image_serializers
from engine.api.serializers import undo as undo_serializers
from engine.api.serializers import volumes as volume_serializers
from engine.api.serializers.container_filters import image_name
from engine.api.serializers.times import rfc3339_nano
from engine.builder.loader import BuilderLoader
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Yielding
from engine.lib.errors import Reason, Rejected
from engine.operations.disk_usage import Sizes
from engine.planning.builder.cache_policy import Record
from engine.planning.container.status import counts_as_running
from engine.planning.disk import counted_as_build_cache
from engine.planning.image.sizes import Part, layer_parts, stored_bytes, stored_sizes
from engine.version import ApiVersion

TYPES = ("container", "image", "volume", "build-cache")


def blueprint(store: StateStore, data_root: str, sizes: Sizes, builder: BuilderLoader | None) -> Blueprint:
    routes = Blueprint("disk_usage", __name__)
    usage = DiskUsage(store, data_root, sizes, builder)

    @routes.get("/system/df")
    async def disk_usage() -> Response:
        query = Query.of(request)
        version = request.api_version
        kinds = query.all("type") if version >= (1, 42) and "type" in query else TYPES
        for kind in kinds:
            if kind not in TYPES:
                raise Rejected(Reason.INVALID, f"unknown object type: {kind}")
        legacy, verbose = _detail(query, version)
        document: dict[str, Any] = {}
        if "image" in kinds:
            document |= await usage.images(version, legacy=legacy, verbose=verbose)
        if "container" in kinds:
            document |= await usage.containers(version, legacy=legacy, verbose=verbose)
        if "volume" in kinds:
            document |= await usage.volumes(legacy=legacy, verbose=verbose)
        if "build-cache" in kinds:
            document |= await usage.build_cache(legacy=legacy, verbose=verbose)
        if version < (1, 52):
            document = {key: value for key, value in document.items() if not key.endswith("Usage")}
            if version < (1, 42):
                document["BuilderSize"] = sum(record["Size"] for record in document.get("BuildCache", ()))
        if kinds is TYPES and (kept := undo_serializers.usage(store.views))[0]:
            document["UndoUsage"] = {"TotalCount": kept[0], "TotalSize": kept[1]}
        return json_response(document)

    return routes


def _detail(query: Query, version: ApiVersion) -> tuple[bool, bool]:
    """Return (legacy fields, items). Since API 1.52, a client that sends `verbose` understands the new objects."""
    if version < (1, 52) or not query.text("verbose"):
        return True, True
    return False, query.flag("verbose")


class DiskUsage:
    """Makes the sections of the response, one for each kind of object."""

    def __init__(self, store: StateStore, data_root: str, sizes: Sizes, builder: BuilderLoader | None) -> None:
        self._data_root = data_root
        self._sizes = sizes
        self._builder = builder
        self._store = store

    async def images(self, version: ApiVersion, *, legacy: bool, verbose: bool) -> dict[str, Any]:
        """Return the images. A part counts once, also if only containers use it, and not if it is build cache."""
        views = self._store.views
        states = [state for state in views.images if state.status is ImageStatus.READY]
        users = {state.image_id: len(views.containers.using_image(state.image_id)) for state in states}
        cached = {state.image_id for state in counted_as_build_cache(views)}
        sizes = stored_sizes(*(state for state in states if state.image_id not in cached))
        await trio.lowlevel.checkpoint()
        layers_in_use = layer_parts(views.containers.layers)
        in_use = layers_in_use | stored_sizes(*(state for state in states if users[state.image_id])).keys()
        without_image = await self._sizes.layers(sorted(ChainID(part.digest) for part in layers_in_use - sizes.keys()))
        sizes |= {Part(chain_id, is_layer=True): size for chain_id, size in without_image.items()}
        items = [
            image_serializers.summary(
                state,
                views.images.names_of(state.image_id),
                image_serializers.ListFacts(containers=users[state.image_id], shared=views.images.layers),
                max(version, (1, 51)),
            )
            | ({"VirtualSize": stored_bytes(state)} if version < image_serializers.ONE_SIZE_SINCE else {})
            async for state in Yielding(states)
        ]
        total = sum(sizes.values())
        usage = {
            "ActiveCount": sum(1 for count in users.values() if count),
            "TotalCount": len(states),
            "Reclaimable": sum(size for part, size in sizes.items() if part not in in_use),
            "TotalSize": total,
        }
        return _section("ImageUsage", usage, "Images", items, legacy=legacy, verbose=verbose) | (
            {"LayersSize": total} if legacy else {}
        )

    async def containers(self, version: ApiVersion, *, legacy: bool, verbose: bool) -> dict[str, Any]:
        """Return the containers. Their sizes include their output, because clients have no other place to show it."""
        views = self._store.views
        sizes = self._sizes
        layers = await sizes.containers()
        outputs = await sizes.outputs((state for state, _ in layers))
        measured = [(state, size + outputs.get(state.container_id, 0)) for state, size in layers]
        items = []
        async for state, size in Yielding(measured):
            row = container_serializers.summary(
                self._store.unsealed_if_possible(state).in_data_root(self._data_root),
                now_ns=self._store.clock.now_ns(),
                image_name=image_name(state, views.images),
                networks=views.networks,
                api_version=version,
                link_names=views.containers.link_names(state.container_id),
            )
            measured_sizes = {"SizeRw": size, "SizeRootFs": size + await sizes.lower_layers(state)}
            items.append(row | {name: value for name, value in measured_sizes.items() if value})
        total = sum(size for _, size in measured)
        usage = {
            "ActiveCount": sum(counts_as_running(state) for state, _ in measured),
            "TotalCount": len(measured),
            "Reclaimable": sum(size for state, size in measured if not counts_as_running(state)),
            "TotalSize": total,
        }
        return _section("ContainerUsage", usage, "Containers", items, legacy=legacy, verbose=verbose)

    async def volumes(self, *, legacy: bool, verbose: bool) -> dict[str, Any]:
        measured = await self._sizes.volumes()
        root = self._data_root
        decrypt = self._store.vault.decrypt_if_possible
        items = [
            volume_serializers.volume(state.opened(decrypt), volume_mountpoint(root, state.name), size)
            async for state, size in Yielding(measured)
        ]
        usage = {
            "ActiveCount": sum(bool(state.references) for state, _ in measured),
            "TotalCount": len(measured),
            "Reclaimable": sum(max(size, 0) for state, size in measured if not state.references),
            "TotalSize": sum(max(size, 0) for _, size in measured),
        }
        return _section("VolumeUsage", usage, "Volumes", items, legacy=legacy, verbose=verbose)

    async def build_cache(self, *, legacy: bool, verbose: bool) -> dict[str, Any]:
        """Return the build cache. Results that an image also uses are not reclaimable."""
        builds = self._builder
        records = await (await builds.load()).cached() if builds is not None and await builds.has_cache() else ()
        usage = {
            "ActiveCount": sum(record.in_use for record in records),
            "TotalCount": len(records),
            "Reclaimable": sum(record.size for record in records if not (record.in_use or record.shared)),
            "TotalSize": sum(record.size for record in records),
        }
        items = [_cache_record(record) for record in records]
        return _section("BuildCacheUsage", usage, "BuildCache", items, legacy=legacy, verbose=verbose)


def _cache_record(record: Record) -> dict[str, Any]:
    return {
        "ID": record.id,
        "Parents": list(record.parents) or None,
        "Type": record.kind,
        "Description": record.description,
        "InUse": record.in_use,
        "Shared": record.shared,
        "Size": record.size,
        "CreatedAt": rfc3339_nano(record.created_at),
        "LastUsedAt": rfc3339_nano(record.used_at) if record.used_at else None,
        "UsageCount": record.uses,
    }


def _section(
    name: str, usage: dict[str, int], legacy_name: str, items: list[dict[str, Any]], *, legacy: bool, verbose: bool
) -> dict[str, Any]:
    """One kind of object, in the new form and, if requested, also under its old name."""
    document: dict[str, Any] = {name: {key: value for key, value in usage.items() if value}}
    if legacy:
        document[legacy_name] = items
    elif verbose and items:
        document[name]["Items"] = items
    return document
