"""`/projects/...` and `/timers/...`, for the commands that take all projects (docs/reference/api-extensions.md)."""

from typing import Annotated

import msgspec
from quart import Blueprint, Response

from engine.aggregates.timer import BACKUPS, UPGRADES, Notice, ReportTimerRun
from engine.aggregates.values.container.compose import check_project_name, project_of
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import cause_of
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.lib.printable import printable
from engine.operations.project.survey import ProjectSurveyor

_ITEMS_MAX = 2000
_TEXT_LENGTH_MAX = 2000


class _PathsBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    paths: Annotated[list[Annotated[str, msgspec.Meta(pattern="^/")]], msgspec.Meta(max_length=_ITEMS_MAX)]


class _NoticeBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    key: str
    text: str
    project: str = ""
    is_warning: bool = False


class _ReportBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    results: Annotated[list[str], msgspec.Meta(max_length=_ITEMS_MAX)] = []
    notices: Annotated[list[_NoticeBody], msgspec.Meta(max_length=_ITEMS_MAX)] = []


def blueprint(store: StateStore, surveyor: ProjectSurveyor) -> Blueprint:
    routes = Blueprint("projects", __name__)

    @routes.get("/projects")
    async def list_projects() -> Response:
        return json_response(sorted({project_of(state.config.labels) for state in store.views.containers} - {""}))

    @routes.post("/projects/<name>/writable")
    async def find_writable(name: str) -> Response:
        check_project_name(name)
        return json_response(await surveyor.writers_of(name, (await decode_body(request, _PathsBody)).paths))

    @routes.post("/timers/<name>/report")
    async def report(name: str) -> Response:
        if name not in (UPGRADES, BACKUPS):
            raise Rejected(Reason.NOT_FOUND, f"no such timer: {name}")
        body = await decode_body(request, _ReportBody)
        notices = (
            Notice(
                key=_line(found.key), text=_line(found.text), project=_line(found.project), is_warning=found.is_warning
            )
            for found in body.notices
        )
        command = ReportTimerRun(timer=name, results=tuple(map(_line, body.results)), notices=tuple(notices))
        await store.log.execute(command, cause=cause_of(request))
        return empty()

    return routes


def _line(text: str) -> str:
    """Names of containers and images are a part of these texts, so they are escaped and bounded."""
    return printable(text[:_TEXT_LENGTH_MAX])
