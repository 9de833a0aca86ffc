"""`/images/...`: list, inspect, history, tag, remove, prune (IMG-08 to IMG-13, IMG-18).

routes/image/transfers.py has pull, push and the like.
"""

from __future__ import annotations

import trio
from quart import Blueprint, Response

from engine.aggregates.image.image import ImageStatus
from engine.api.context import ApiContext
from engine.api.filters import Filters
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.operations.attestations import statements
from engine.api.operations.image_platforms import decode_platform, find
from engine.api.operations.list_images import filtered, identity_of, summary_of, target_of
from engine.api.operations.prune import PRUNE_FILTERS, alone, prune_label_match, prune_until, record_prune
from engine.api.operations.remove_image import ImageRemovals, Record
from engine.api.params import Query, cause_of
from engine.api.serializers import images as shapes
from engine.api.serializers.image_manifests import manifest_descriptor
from engine.errors import Reason, Rejected
from engine.planning.image.references import tag_reference


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("images", __name__)
    _add_reads(routes, context)
    _add_changes(routes, context)
    return routes


def _add_reads(routes: Blueprint, context: ApiContext) -> None:
    @routes.get("/images/json")
    async def list_images() -> Response:
        query, version = Query.of(request), request.api_version
        found = filtered(context, query.filters(), every=query.flag("all"))
        shared = shapes.layer_uses(context.views.images) if version >= (1, 42) and query.flag("shared-size") else None
        manifests = version >= (1, 47) and query.flag("manifests")
        identity = version >= (1, 54) and query.flag("identity")
        if identity and not manifests:
            raise Rejected(Reason.INVALID, "conflicting options: identity requires manifests=1")
        summaries = [
            await summary_of(context, state, version, shared, manifests=manifests, identity=identity) for state in found
        ]
        return json_response(summaries)

    @routes.get("/images/<path:name>/json")
    async def inspect(name: str) -> Response:
        query, version = Query.of(request), request.api_version
        manifests = version >= (1, 48) and query.flag("manifests")
        asked = query.text("platform") if version >= (1, 49) else ""
        if manifests and asked:
            raise Rejected(Reason.INVALID, "conflicting options: manifests and platform options cannot both be set")
        state = find(context, name, decode_platform(asked) if asked else None)
        config = await context.images.config_of(state)
        shape = shapes.inspect(state, config, context.config, version)
        if version >= (1, 53):
            shape |= identity_of(context, state)
        shape |= await target_of(context, state, version, manifests=manifests)
        if asked and "Descriptor" in shape:
            shape["Descriptor"] = manifest_descriptor(context.views.images, state.image_id, name) or shape["Descriptor"]
        return json_response(shape)

    @routes.get("/images/<path:name>/attestations")
    async def attestations(name: str) -> Response:
        query = Query.of(request)
        if request.api_version < (1, 55):
            raise Rejected(Reason.INVALID, "attestations require API version 1.55 or later")
        if context.config.classic_store:
            raise Rejected(Reason.NOT_IMPLEMENTED, "attestations need the feature containerd-snapshotter")
        if len(asked := query.all("platform")) > 1:
            raise Rejected(Reason.INVALID, "only one platform value is supported")
        state = find(context, name, decode_platform(asked[0]) if asked else None)
        return json_response(await statements(context, state, query.all("type"), bodies=query.flag("statement")))

    @routes.get("/images/<path:name>/history")
    async def history(name: str) -> Response:
        asked = Query.of(request).text("platform") if request.api_version >= (1, 48) else ""
        state = find(context, name, decode_platform(asked) if asked else None)
        return json_response(shapes.history(state, await context.images.config_of(state)))


def _add_changes(routes: Blueprint, context: ApiContext) -> None:
    removals = ImageRemovals(context)
    pruning = trio.Lock()

    @routes.post("/images/<path:name>/tag")
    async def tag(name: str) -> Response:
        query = Query.of(request)
        reference = tag_reference(query.text("repo"), query.text("tag"))
        if reference is None:
            raise Rejected(Reason.INVALID, "invalid reference format")
        if reference.familiar_name == "sha256":
            raise Rejected(Reason.INVALID, "refusing to create an ambiguous tag using digest algorithm as name")
        state = find(context, name)
        index = context.views.images.index_of(state, name)
        await context.images.tag(state.image_id, reference, cause_of(request), index)
        return empty(201)

    @routes.post("/images/prune")
    async def prune() -> Response:
        filters = Query.of(request).filters().validate(PRUNE_FILTERS | {"dangling"})
        with alone(pruning):
            return json_response(await _prune(context, removals, filters))

    @routes.delete("/images/<path:name>")
    async def delete(name: str) -> Response:
        query = Query.of(request)
        if not name.strip():
            raise Rejected(Reason.INVALID, "image name cannot be blank")
        force, cause = query.flag("force"), cause_of(request)
        if request.api_version >= (1, 50) and (asked := query.all("platforms")):
            platforms = [decode_platform(text) for text in asked]
            return json_response(await removals.remove_platforms(name, platforms, force=force, cause=cause))
        return json_response(await removals.remove(name, force=force, prune=not query.flag("noprune"), cause=cause))


# -- prune -------------------------------------------------------------------------------------------------------------


async def _prune(context: ApiContext, removals: ImageRemovals, filters: Filters) -> dict[str, object]:
    """IMG-18: remove images without a tag (dangling, the default), or all images that no container uses."""
    dangling = filters.boolean("dangling", default=True)
    until = prune_until(filters, context.clock.now_ns())
    deleted: list[Record] = []
    reclaimed = 0
    for state in context.views.images:
        named = state.references or context.views.images.is_part(state)
        if state.status is not ImageStatus.READY or (dangling and named):
            continue
        if (until is not None and state.created_at > until) or not prune_label_match(filters, state.labels):
            continue
        sizes = {str(layer.chain_id): layer.size for layer in state.layers}
        try:
            records = await removals.remove_unused(state, cause_of(request))
            if not dangling and not records:
                records = await removals.remove_unused_tags(state, cause_of(request))
        except Rejected:
            continue  # another request removed or used it meanwhile
        deleted += records
        reclaimed += sum(sizes.get(record.get("Deleted", ""), 0) for record in records)
    await context.images.collect()  # also remove what failed pulls left, which belongs to no image
    await record_prune(context, "image", reclaimed, cause_of(request))
    return {"ImagesDeleted": deleted or None, "SpaceReclaimed": reclaimed}
