"""`/health`, and with `--debug` the pages below `/debug`."""

import gc
import resource
import sys
import threading
from collections.abc import Callable, Sequence

import trio
from quart import Blueprint, Response
from werkzeug.exceptions import NotFound

from engine.aggregates.values.condition import Condition, Severity
from engine.api.http.app import not_implemented
from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.api.params import Query
from engine.eventlog.store import StateStore
from engine.lib.concurrency.stack_dump import task_stacks
from engine.lib.errors import Reason, Rejected
from engine.reactors.settings import LiveSettings
lazy from engine.api import profiles

PROFILE_S_MAX = 3600


def blueprint(store: StateStore, settings: LiveSettings, conditions: Callable[[], Sequence[Condition]]) -> Blueprint:
    routes = Blueprint("diagnosis", __name__)
    profiling = trio.Lock()

    @routes.get("/health")
    async def healthy() -> Response:
        return health(conditions())

    @routes.get("/debug/<path:page>")
    async def debug(page: str) -> Response:
        match page.split("/") if settings.config.debug else []:
            case ["vars"]:
                return json_response(_variables(store))
            case ["pprof", "goroutine"] | ["tasks"]:
                return Response("".join(task_stacks()), content_type="text/plain; charset=utf-8")
            case ["pprof", "profile" | "heap" as kind]:
                return await _profile(kind, profiling)
            case ["pprof", *_]:
                raise not_implemented("profiles other than profile, heap and goroutine")
            case _:
                raise NotFound

    return routes


def health(conditions: Sequence[Condition]) -> Response:
    """Return the conditions (docs/guides/monitor.md), with the status 503 if one of them is an error."""
    problems = [condition.cause for condition in conditions if condition.severity is Severity.ERROR]
    documents = [
        {
            "Kind": condition.kind,
            "Subject": condition.subject,
            "Severity": condition.severity.value,
            "Cause": condition.cause,
            "Since": condition.since_text,
            "Remedy": condition.remedy,
        }
        for condition in conditions
    ]
    return json_response(
        {"Healthy": not problems, "Problems": problems, "Conditions": documents}, 503 if problems else 200
    )


async def _profile(kind: str, profiling: trio.Lock) -> Response:
    seconds = Query.of(current_request()).integer("seconds") or 30
    if not 0 < seconds <= PROFILE_S_MAX:
        raise Rejected(Reason.INVALID, f"seconds must be from 1 to {PROFILE_S_MAX}")
    if profiling.locked():
        raise Rejected(Reason.CONFLICT, "a profile is already being recorded")
    async with profiling:
        body = await (profiles.heap if kind == "heap" else profiles.processor)(seconds)
    return Response(body, content_type="application/octet-stream")


def _variables(store: StateStore) -> dict[str, object]:
    """Return `/debug/vars`. Unlike Go's expvar it lacks the command line, which may have passwords."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {
        "cpu_seconds": usage.ru_utime + usage.ru_stime,
        "log_position": store.log.position,
        "memstats": {"blocks": sys.getallocatedblocks(), "gc": gc.get_stats(), "max_rss_bytes": usage.ru_maxrss << 10},
        "tasks": trio.lowlevel.current_statistics().tasks_living,
        "threads": threading.active_count(),
    }
