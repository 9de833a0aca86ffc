"""`/images/...`: list, inspect, history, tag, remove, prune. transfers.py has pull, push and the like."""

from quart import Blueprint, Response

from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of, decode_platform
from engine.api.serializers import images as serializers
from engine.api.serializers.image_details import ImageSerializer
from engine.api.serializers.image_manifests import manifest_descriptor
from engine.config.daemon import DaemonConfig
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Yielding
from engine.lib.errors import Reason, Rejected
from engine.operations.image.delete import ImageRemovals
from engine.operations.image.listing import select_images
from engine.planning.image.references import tag_reference
from engine.projections.images import Resolved
from engine.reactors.image.reactor import ImageReactor


def blueprint(store: StateStore, images: ImageReactor, removals: ImageRemovals, config: DaemonConfig) -> Blueprint:
    routes = Blueprint("images", __name__)
    views = store.views
    serializer = ImageSerializer(views, images, config)

    def resolve(name: str, platform: str) -> Resolved:
        return views.images.resolve(name, decode_platform(platform) if platform else None)

    @routes.get("/images/json")
    async def list_images() -> Response:
        query = Query.of(request)
        version = request.api_version
        rows = await select_images(views.images, query.filters(), store.clock.now_ns(), include_all=query.flag("all"))
        uses = views.images.layers if version >= (1, 42) and query.flag("shared-size") else None
        manifests = version >= (1, 47) and query.flag("manifests")
        identity = version >= (1, 54) and query.flag("identity")
        if identity and not manifests:
            raise Rejected(Reason.INVALID, "conflicting options: identity requires manifests=1")
        return json_response(
            [
                await serializer.summary(state, names, version, uses, manifests=manifests, identity=identity)
                async for state, names in Yielding(rows)
            ]
        )

    @routes.get("/images/<path:name>/json")
    async def inspect(name: str) -> Response:
        query = Query.of(request)
        version = request.api_version
        manifests = version >= (1, 48) and query.flag("manifests")
        platform = query.text("platform") if version >= (1, 49) else ""
        if manifests and platform:
            raise Rejected(Reason.INVALID, "conflicting options: manifests and platform options cannot both be set")
        resolved = resolve(name, platform)
        document = await serializer.inspection(resolved, version, manifests=manifests)
        if platform and "Descriptor" in document:
            document["Descriptor"] = manifest_descriptor(resolved) or document["Descriptor"]
        return json_response(document)

    @routes.get("/images/<path:name>/attestations")
    async def attestations(name: str) -> Response:
        query = Query.of(request)
        if config.classic_store:
            raise Rejected(Reason.NOT_IMPLEMENTED, "attestations need the feature containerd-snapshotter")
        platforms = query.all("platform")
        if len(platforms) > 1:
            raise Rejected(Reason.INVALID, "only one platform value is currently supported")
        resolved = resolve(name, platforms[0] if platforms else "")
        statements = await images.statements(resolved, query.all("type"), with_bodies=query.flag("statement"))
        return json_response(statements)

    @routes.get("/images/<path:name>/history")
    async def history(name: str) -> Response:
        platform = Query.of(request).text("platform") if request.api_version >= (1, 48) else ""
        lineage = views.images.lineage(resolve(name, platform).image)
        configs = [(state, await images.configs.read(state)) for state in lineage]
        return json_response(serializers.history(configs, views.images))

    @routes.post("/images/<path:name>/tag")
    async def tag(name: str) -> Response:
        query = Query.of(request)
        reference = tag_reference(query.text("repo"), query.text("tag"))
        if reference is None:
            raise Rejected(Reason.INVALID, "invalid reference format")
        if reference.looks_like_id:
            raise Rejected(Reason.INVALID, "refusing to create an ambiguous tag using digest algorithm as name")
        await images.registrar.tag(name, reference, cause_of(request))
        return empty(201)

    @routes.post("/images/prune")
    async def prune() -> Response:
        request.cancel_on_disconnect()
        records, reclaimed_bytes = await removals.prune(Query.of(request).filters(), cause_of(request))
        return json_response({"ImagesDeleted": records or None, "SpaceReclaimed": reclaimed_bytes})

    @routes.delete("/images/<path:name>")
    async def delete(name: str) -> Response:
        query = Query.of(request)
        cause = cause_of(request)
        if not name.strip():
            raise Rejected(Reason.INVALID, "image name cannot be blank")
        force = query.flag("force")
        if request.api_version >= (1, 50) and query.all("platforms"):
            platforms = [decode_platform(text) for text in query.all("platforms")]
            return json_response(await removals.remove_platforms(name, platforms, force=force, cause=cause))
        return json_response(await removals.remove(name, force=force, prune=not query.flag("noprune"), cause=cause))

    return routes
