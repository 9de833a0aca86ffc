"""Refuses the requests that would change a project during its upgrade or rollback, unless they have its token."""

from contextlib import suppress

import msgspec
from quart import Response

from engine.aggregates.values.container.compose import CONFIG_FILES_LABEL, PROJECT_LABEL, owning_project
from engine.api.http.app import Route
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import EngineRequest
from engine.lib.errors import Rejected
from engine.operations.upgrade.sessions import Sessions
from engine.projections.views import Views

TOKEN_HEADER = "Ishmael-Upgrade"  # noqa: S105 - the name of a header
_OF_CONTAINERS = frozenset(
    f"container.{verb}"
    for verb in "start stop restart pause unpause rename update remove checkpoint set-egress".split()
)
_WITH_BODY = ("container.create", "network.create", "network.connect", "network.disconnect")


class _Body(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The fields that name a project in the bodies of these requests."""

    labels: dict[str, str] | None = None
    container: str = ""


class UpgradeGate:
    """A middleware. `exec`, `logs`, `kill` and everything that only reads pass it. Prunes skip a locked project."""

    def __init__(self, sessions: Sessions, views: Views) -> None:
        self._sessions = sessions
        self._views = views

    async def __call__(self, request: EngineRequest, route: Route) -> Response:
        if request.method in ("GET", "HEAD"):
            return await route()
        token = request.headers.get(TOKEN_HEADER, "")
        projects = await self._projects_of(request) if self._views.upgrades.locked else set()
        with self._sessions.admitting(token, projects):
            if token and (files := self._sessions.by_token(token).assignment.compose_files):
                request.imposed_labels[CONFIG_FILES_LABEL] = ",".join(files)
            if token and request.action in ("container.start", "container.restart"):
                self._sessions.check_start(token, self._views.containers.find((request.view_args or {})["name"]))
            return await route()

    async def _projects_of(self, request: EngineRequest) -> set[str]:
        """Return the projects that a request would change. The route reports any error in the request."""
        action = request.action
        name = (request.view_args or {}).get("name", "")
        if action in _OF_CONTAINERS:
            return {self._project_of_container(name)}
        if action == "network.remove":
            with suppress(Rejected):
                return {self._views.networks.find(name).settings.labels.get(PROJECT_LABEL, "")}
        elif action in _WITH_BODY:
            with suppress(Rejected):
                body = await decode_body(request, _Body, peek=True)
                if action == "container.create":
                    return {owning_project(body.labels)}
                if action == "network.create":
                    return {(body.labels or {}).get(PROJECT_LABEL, "")}
                return {self._project_of_container(body.container)}
        return set()

    def _project_of_container(self, reference: str) -> str:
        try:
            return self._views.containers.find(reference).project
        except Rejected:
            return ""
