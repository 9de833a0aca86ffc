"""`/why`: what `replay why` says, for `docker why`. This is an extension (docs/reference/api-extensions.md)."""

from quart import Blueprint, Response

from engine.api.http.app import not_implemented
from engine.api.http.request import request
from engine.api.http.responses import JSON
from engine.api.params import Query
from engine.drivers.interfaces.host import Explainer, Question
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

TIME_ZONE = regexp.compile(r"(?:[\w<][\w<>+:,./-]{0,99})?")
"""A name of the time zone database, or a POSIX rule. The C library would also take any file's path."""
PARAMETER_LENGTH_MAX = 1024


def blueprint(explainer: Explainer | None) -> Blueprint:
    routes = Blueprint("why", __name__)

    @routes.get("/why")
    async def why() -> Response:
        if explainer is None:
            raise not_implemented("docker why")
        query = Query.of(request)
        question = Question(
            subject=query.text("object"),
            since=query.text("since"),
            with_events=query.flag("all"),
            as_json=query.flag("json"),
            time_zone=query.text("tz"),
        )
        if not TIME_ZONE.fullmatch(question.time_zone) or ".." in question.time_zone:
            raise Rejected(Reason.INVALID, f"invalid time zone: {question.time_zone}")
        if max(len(question.subject), len(question.since)) > PARAMETER_LENGTH_MAX:
            raise Rejected(Reason.INVALID, f"object and since can have at most {PARAMETER_LENGTH_MAX} characters")
        answer = await explainer.why(question)
        return Response(answer, content_type=JSON if question.as_json else "text/plain; charset=utf-8")

    return routes
