"""`POST /commit`: makes an image from a container's changes."""

from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.image.commit import CommitRequest
from engine.aggregates.values.network.ports import parse_port
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.api.params import Query, cause_of
from engine.eventlog.store import StateStore
from engine.operations.container.files import ContainerFiles
from engine.planning.image.references import tag_reference
from engine.reactors.image.reactor import ImageReactor

UNSETTLED = frozenset({Status.STARTING, Status.STARTING_AGAIN, Status.PAUSING, Status.UNPAUSING})


def blueprint(store: StateStore, images: ImageReactor, files: ContainerFiles, *, can_pause: bool) -> Blueprint:
    routes = Blueprint("commit", __name__)

    @routes.post("/commit")
    async def commit() -> Response:
        request = current_request()
        query = Query.of(request)
        config = await decode_body(request, ContainerConfig, required=False)
        if config.exposed_ports:
            config = replace(config, exposed_ports={str(parse_port(text)): {} for text in config.exposed_ports})
        options = CommitRequest(
            reference=tag_reference(query.text("repo"), query.text("tag")),
            author=query.text("author"),
            comment=query.text("comment"),
            pause=can_pause and (not query.text("pause") or query.flag("pause")),
            changes=query.all("changes"),
            config=config if config != ContainerConfig() else None,
        )
        state = store.views.containers.find(query.text("container"))
        # Wait for operations in progress, as moby's container lock does.
        state = await store.pump.outcome(
            CONTAINER, state.container_id, lambda now: now.status not in UNSETTLED or now.commits
        )
        await files.prepare_commit(state)
        image_id = await images.commit(state, options, cause_of(request))
        return json_response({"Id": image_id}, 201)

    return routes
