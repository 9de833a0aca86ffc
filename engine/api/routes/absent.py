"""The parts of Docker's API that this engine lacks: 501 with the name of the missing part, never a silent success.

When one of these is implemented, its row is removed; a test checks that no route is in both places.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from quart import Blueprint, Response

from engine.aggregates.decider import Reason, Rejected

ALL_METHODS = ("GET", "POST", "PUT", "DELETE")

EXPERIMENTAL = (
    "This experimental feature is disabled by default. "
    "Start the Docker daemon in experimental mode in order to enable it."
)
"""Docker's message for checkpoints, which it supports only in experimental mode. This engine has no such mode."""

ABSENT: tuple[tuple[str, str], ...] = (
    ("/containers/<path:rest>/checkpoints", EXPERIMENTAL),
    ("/containers/<path:rest>/checkpoints/<checkpoint>", EXPERIMENTAL),
)


_IN_ENDPOINTS = str.maketrans("/<:>", "____")


def blueprint() -> Blueprint:
    routes = Blueprint("absent", __name__)
    for path, what in ABSENT:
        words = what if what == EXPERIMENTAL else f"{what}: not supported by this engine (not implemented)"
        endpoint = path.translate(_IN_ENDPOINTS)
        routes.add_url_rule(path, endpoint, _refusal(Reason.NOT_IMPLEMENTED, words), methods=ALL_METHODS)
    return routes


def _refusal(reason: Reason, words: str) -> Callable[..., Awaitable[Response]]:
    async def refuse(**_path: str) -> Response:
        raise Rejected(reason, words)

    return refuse
