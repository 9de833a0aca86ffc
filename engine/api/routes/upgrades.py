"""`/upgrades/...`, for `docker upgrade` and `docker rollback` (docs/reference/api-extensions.md)."""

import contextlib
from collections.abc import Iterator
from typing import assert_never

import msgspec
from quart import Blueprint, Response

from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.upgrade import Upgrade, UpgradeState
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.upgrade import Outcome
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import Emit, progress_stream
from engine.api.params import Query, cause_of, credentials_by_registry
from engine.api.serializers.times import rfc3339_nano
from engine.api.upgrade_gate import TOKEN_HEADER
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.operations.swarm.access import SwarmAccess
from engine.operations.upgrade.locks import RunLock
from engine.operations.upgrade.rollbacks import RollbackOperations, RollbackOptions
from engine.operations.upgrade.runs import Instruction, Message, UpgradeRuns
from engine.operations.upgrade.updates import Candidate, Updates
from engine.planning.upgrade.coverage import Uncovered
from engine.planning.upgrade.targets import default_target
from engine.planning.upgrade.wanted import UpgradeRequest


class _Built(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    images: dict[str, ImageID] = {}


def blueprint(runs: UpgradeRuns, updates: Updates, rollbacks: RollbackOperations, swarm: SwarmAccess) -> Blueprint:
    routes = Blueprint("upgrades", __name__)
    _add_upgrade_routes(routes, runs)
    _add_update_routes(routes, runs, updates)
    _add_rollback_routes(routes, rollbacks, swarm)
    return routes


def _add_upgrade_routes(routes: Blueprint, runs: UpgradeRuns) -> None:
    @routes.post("/upgrades/<name>/lock")
    async def lock(name: str) -> Response:
        return await progress_stream(lambda emit: runs.locks.hold(name, lambda message: emit(_message(message))))

    @routes.post("/upgrades/<name>/heartbeat")
    async def heartbeat(name: str) -> Response:
        runs.locks.renew(name, Query.of(request).text("lock"))
        return empty()

    @routes.post("/upgrades/<name>/plan")
    async def plan(name: str) -> Response:
        body = await decode_body(request, UpgradeRequest)
        credentials = credentials_by_registry(request) if Query.of(request).flag("ask") else None
        return json_response(await runs.preview(name, body, credentials, cause_of(request)))

    @routes.post("/upgrades/<name>/built")
    async def built(name: str) -> Response:
        names = await decode_body(request, _Built)
        return json_response(await runs.local_tags.set_builds_aside(name, names.images, cause_of(request)))

    @routes.post("/upgrades/<name>/run")
    async def run(name: str) -> Response:
        body = await decode_body(request, UpgradeRequest)
        cause = cause_of(request)

        async def produce(emit: Emit) -> None:
            await runs.run(name, body, lambda message: emit(_message(message)), cause)

        return await progress_stream(produce)

    @routes.post("/upgrades/<name>/continue")
    async def end_step(name: str) -> Response:
        query = Query.of(request)
        runs.end_step(name, request.headers.get(TOKEN_HEADER, ""), query.integer("code") or 0, query.text("hook"))
        return empty()

    @routes.get("/upgrades/<name>/outcome")
    async def outcome(name: str) -> Response:
        return json_response(_outcome(await runs.outcome(name)))

    @routes.post("/upgrades/<name>/report")
    async def report(name: str) -> Response:
        if not (failure := Query.of(request).text("failure")):
            raise Rejected(Reason.INVALID, "the parameter `failure` is required")
        return json_response(_outcome(await runs.report_failure(name, failure, cause_of(request))))


def _add_update_routes(routes: Blueprint, runs: UpgradeRuns, updates: Updates) -> None:
    def document(candidate: Candidate) -> dict[str, object]:
        return {
            "Project": candidate.project,
            "Uncovered": candidate.uncovered,
            "Logins": [{"Uid": uid, "Registries": sorted(set(names))} for uid, names in candidate.registries.items()],
            "Pinned": runs.about_pins(candidate.project),
        }

    @routes.get("/updates")
    async def list_candidates() -> Response:
        return json_response([document(updates.candidate(project)) for project in updates.projects()])

    @routes.get("/updates/<name>")
    async def inspect_candidate(name: str) -> Response:
        state = updates.find(name)
        return json_response(document(updates.candidate(state.project, is_asked=True)) | {"Service": state.service})

    @routes.post("/updates/<name>/run")
    async def update(name: str) -> Response:
        options = await decode_body(request, UpgradeRequest)
        logins, cause = credentials_by_registry(request), cause_of(request)

        async def produce(emit: Emit) -> None:
            outcome = await updates.run(name, options, logins, lambda message: emit(_message(message)), cause)
            await emit(_message(outcome))

        return await progress_stream(produce)


def _add_rollback_routes(routes: Blueprint, rollbacks: RollbackOperations, swarm: SwarmAccess) -> None:
    @routes.get("/upgrades")
    async def list_projects() -> Response:
        return json_response(rollbacks.projects())

    @routes.get("/upgrades/<name>")
    async def inspect(name: str) -> Response:
        with _explaining_swarm(swarm, name):
            state = rollbacks.find(name)
        upgrades = filter(None, (*state.kept, state.open))
        return json_response([_row(state, upgrade, rollbacks.snapshots_of(upgrade)) for upgrade in upgrades])

    @routes.post("/upgrades/<name>/rollback")
    async def roll_back(name: str) -> Response:
        query = Query.of(request)
        options = RollbackOptions(
            to=query.integer("to") or 0,
            revision=query.text("revision"),
            with_data=query.flag("with-data"),
            force=query.flag("force"),
            dry_run=query.flag("dry-run"),
            accept_folders=query.flag("accept-folders"),
        )
        with _explaining_swarm(swarm, name):
            result = await rollbacks.roll_back(name, options, cause_of(request), credentials_by_registry(request))
        return json_response(
            {
                "Number": result.upgrade.number,
                "BeganAt": rfc3339_nano(result.upgrade.began_at),
                "IsAbort": result.is_abort,
                "Actions": result.rehearsed.actions,
                "Restored": list(map(_snapshot, result.restored)),
                "Warnings": result.rehearsed.warnings,
                "Registries": result.rehearsed.registries,
                "Revision": result.revision,
                "Outcome": result.outcome and _outcome(result.outcome),
            }
        )

    @routes.delete("/upgrades/<name>")
    async def forget(name: str) -> Response:
        return json_response({"Forgotten": await rollbacks.forget(name, cause_of(request))})


@contextlib.contextmanager
def _explaining_swarm(swarm: SwarmAccess, name: str) -> Iterator[None]:
    try:
        yield
    except Rejected as error:
        if error.reason is Reason.NOT_FOUND and swarm.has_service(name):
            remedy = shell.message(t"run `docker service rollback {name}` on a manager")
            raise Rejected(Reason.NOT_FOUND, f"{name} is a service of the swarm: {remedy}") from error
        if error.reason is Reason.NOT_FOUND and swarm.has_stack(name):
            remedy = "run `docker service rollback SERVICE` on a manager, or deploy its earlier file again"
            raise Rejected(Reason.NOT_FOUND, f"{name} is a stack of the swarm: {remedy}") from error
        raise


def _message(message: Message) -> dict[str, object]:
    match message:
        case None:
            return {}
        case str():
            return {"Status": message}
        case RunLock():
            return {"Lock": message.lock_id}
        case Upgrade():
            return {"Number": message.number}
        case Instruction():
            step = {"Step": message.step, "Token": message.token, "Services": message.services}
            return step | {"ForceRecreate": message.force_recreate}
        case Uncovered():
            return {"Uncovered": message}
        case Outcome():
            return {"Outcome": _outcome(message)}
        case _:
            assert_never(message)


def _outcome(outcome: Outcome) -> dict[str, object]:
    return {
        "ExitCode": outcome.exit_code,
        "Lines": outcome.lines,
        "Details": outcome.details,
        "Summary": outcome.summary,
    }


def _row(state: UpgradeState, upgrade: Upgrade, snapshots: list[SnapshotState]) -> dict[str, object]:
    if upgrade is state.open:
        status = state.status.value
    else:
        status = "taken back" if upgrade.is_taken_back else "failed" if upgrade.has_failed else "kept"
    return {
        "Number": upgrade.number,
        "BeganAt": rfc3339_nano(upgrade.began_at),
        "Status": status,
        "Changes": upgrade.changes,
        "Images": {version.service: version.images for version in upgrade.versions},
        "Snapshots": list(map(_snapshot, snapshots)),
        "Target": upgrade is (state.open or default_target(state)),
    }


def _snapshot(snapshot: SnapshotState) -> dict[str, str]:
    return {"Volume": snapshot.volume, "Name": snapshot.name, "TakenAt": rfc3339_nano(snapshot.taken_at)}
