"""Refuses new containers for a project whose restore has not finished, so that it cannot start on half of its data."""

from contextlib import suppress

import msgspec
from quart import Response

from engine.aggregates.backup import unfinished_restore
from engine.aggregates.values.container.compose import owning_project
from engine.api.actions import CREATE
from engine.api.http.app import Route
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import EngineRequest
from engine.lib.errors import Reason, Rejected
from engine.projections.backups import Backups


class _Body(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    labels: dict[str, str] | None = None


class RestoreGate:
    """A middleware. The restore creates its containers by another request."""

    def __init__(self, backups: Backups) -> None:
        self._backups = backups

    async def __call__(self, request: EngineRequest, route: Route) -> Response:
        if request.action == CREATE and (restoring := self._backups.unfinished_restores()):
            project = ""
            with suppress(Rejected):  # The route reports any error in the request.
                project = owning_project((await decode_body(request, _Body, peek=True)).labels)
            if project in restoring:
                raise Rejected(Reason.CONFLICT, unfinished_restore(project))
        return await route()
