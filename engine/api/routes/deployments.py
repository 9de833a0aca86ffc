"""`/deployments/...`, for `docker rollback` and `docker upgrade` (docs/reference/api-extensions.md)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import msgspec
from quart import Blueprint, Response

from engine.aggregates.deployment import Deployment
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.values.upgrade import Findings
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.params import Query, cause_of, credentials_by_registry
from engine.api.serializers.times import rfc3339_nano
from engine.lib.errors import Reason, Rejected
from engine.operations.deployments.upgrades import UpgradeOperations
from engine.operations.rollback.requests import DeploymentRow, RollbackOperations, RollbackOptions
from engine.operations.swarm.access import SwarmAccess
from engine.planning.rollback.wanted import UpgradeRequest


class _ReportBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    findings: Findings = Findings()


def blueprint(rollbacks: RollbackOperations, upgrades: UpgradeOperations, swarm: SwarmAccess) -> Blueprint:
    routes = Blueprint("deployments", __name__)

    @contextlib.contextmanager
    def explaining_stacks(name: str) -> Iterator[None]:
        try:
            yield
        except Rejected as error:
            if error.reason is Reason.NOT_FOUND and swarm.has_stack(name):
                remedy = "run `docker service rollback SERVICE` on a manager, or deploy its earlier file again"
                raise Rejected(Reason.NOT_FOUND, f"{name} is a stack of the swarm: {remedy}") from error
            raise

    @routes.get("/deployments")
    async def list_names() -> Response:
        return json_response(rollbacks.names())

    @routes.get("/deployments/<name>")
    async def inspect(name: str) -> Response:
        with explaining_stacks(name):
            return json_response([_row(listed) for listed in rollbacks.deployments(name)])

    @routes.post("/deployments/<name>/rollback")
    async def roll_back(name: str) -> Response:
        query = Query.of(request)
        options = RollbackOptions(
            to=query.text("to"),
            revision=query.text("revision"),
            with_data=query.flag("with-data"),
            detach=query.flag("detach"),
            dry_run=query.flag("dry-run"),
            accept_folders=query.flag("accept-folders"),
        )
        with explaining_stacks(name):
            outcome = await rollbacks.roll_back(name, options, cause_of(request), credentials_by_registry(request))
        return json_response(
            {
                "Deployment": outcome.target.number,
                "Ended": outcome.ended,
                "Skipped": list(map(_deployment, outcome.skipped)),
                "Actions": [{"Verb": verb, "Object": text} for verb, text in outcome.actions],
                "Restored": list(map(_snapshot, outcome.restored)),
                "SavedAs": outcome.saved_as,
                "Warnings": outcome.warnings,
                "Registries": outcome.registries,
                "Revision": outcome.revision,
            }
        )

    @routes.post("/deployments/<name>/check")
    async def check(name: str) -> Response:
        body = await decode_body(request, UpgradeRequest)
        advice = await upgrades.check(name, body, credentials_by_registry(request), cause_of(request))
        return json_response(
            {
                "Deployment": advice.deployment,
                "Selected": sorted(advice.selected),
                "Services": sorted(advice.services),
                "Changed": sorted(advice.changed),
                "Leave": advice.findings.skipped,
                "Refusal": advice.refusal,
                "Failure": advice.failure,
                "Notes": advice.notes,
                "Findings": advice.findings,
                "Registries": sorted(advice.registries),
                "Answers": advice.answers,
                "Pins": advice.pins,
                "EngineStartedAt": rfc3339_nano(upgrades.engine_started_at),
            }
        )

    @routes.get("/deployments/<name>/progress")
    async def progress(name: str) -> Response:
        query = Query.of(request)
        stage, message = await upgrades.progress(name, query.integer("since") or 0, query.text("seen"))
        started_at = rfc3339_nano(upgrades.engine_started_at)
        return json_response(
            {
                "Stage": stage.value,
                "Message": message,
                "Deployment": upgrades.last_attempt(name),
                "Interrupted": upgrades.has_stopped_containers(name),
                "EngineStartedAt": started_at,
            }
        )

    @routes.post("/deployments/<name>/run")
    async def follow_run(name: str) -> Response:
        return Response(upgrades.reporter.follow_run(name, cause_of(request)), content_type="text/plain")

    @routes.post("/deployments/<name>/report")
    async def report(name: str) -> Response:
        body = await decode_body(request, _ReportBody, required=False)
        removed = await upgrades.report(name, Query.of(request).text("failure"), body.findings, cause_of(request))
        return json_response({"RemovedImages": removed})

    @routes.delete("/deployments/<name>")
    async def forget(name: str) -> Response:
        count, staying = await rollbacks.forget(name, cause_of(request))
        return json_response({"Forgotten": count, "KeptSnapshots": staying})

    return routes


def _row(listed: DeploymentRow) -> dict[str, object]:
    changes = [f"{name}: {change}" for name, change in listed.changes.items()]
    return {
        **_deployment(listed.deployment),
        "Snapshots": list(map(_snapshot, listed.snapshots)),
        "Changes": changes,
        "Target": listed.is_target,
    }


def _deployment(deployment: Deployment) -> dict[str, object]:
    return {
        "Number": deployment.number,
        "Place": deployment.lineage[-1],
        "Current": not deployment.ended_at,
        "DeployedAt": rfc3339_nano(deployment.began_at),
        "Verdict": deployment.verdict.value,
        "Failure": deployment.failure,
    }


def _snapshot(snapshot: SnapshotState) -> dict[str, str]:
    return {"Volume": snapshot.volume, "Name": snapshot.name, "TakenAt": rfc3339_nano(snapshot.taken_at)}
