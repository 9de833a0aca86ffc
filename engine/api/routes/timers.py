"""`/timers/...`, for the commands that take all projects (docs/reference/api-extensions.md)."""

from quart import Blueprint, Response

from engine.aggregates.timer import BACKUPS, UPGRADES, Notice, ReportTimerRun
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty
from engine.api.params import cause_of
from engine.eventlog.store import StateStore
from engine.formats.project.messages import TimerReport
from engine.lib.errors import Reason, Rejected
from engine.lib.printable import printable

_TEXT_LENGTH_MAX = 2000


def blueprint(store: StateStore) -> Blueprint:
    routes = Blueprint("timers", __name__)

    @routes.post("/timers/<name>/report")
    async def report(name: str) -> Response:
        if name not in (UPGRADES, BACKUPS):
            raise Rejected(Reason.NOT_FOUND, f"no such timer: {name}")
        body = await decode_body(request, TimerReport)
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
