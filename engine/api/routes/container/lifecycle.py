"""`/containers`: create, prune, start, stop, and other operations on a single container.

An operation appends its request to the log, then waits for the outcome. A client that disconnects cancels only the
wait, not the operation.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import trio
from quart import Blueprint, Response

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.lifecycle import STARTABLE, Status
from engine.aggregates.container.reports import UNEXECUTABLE
from engine.aggregates.container.shared_namespaces import check_namespace_owner, namespace_owners
from engine.aggregates.container.state import ContainerState, stop_deadline
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.signals import SIGKILL, SIGTERM, parse_signal
from engine.aggregates.values.ids import ContainerID
from engine.api.context import ApiContext
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import current_request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import outlasting
from engine.api.operations.create_container import CreateBody, Creation
from engine.api.operations.prune import PRUNE_FILTERS, alone, prune_label_match, prune_until, record_prune
from engine.api.operations.refusals import Refusals
from engine.api.operations.wait_settled import wait_until_settled
from engine.api.params import Query, cause_of
from engine.api.routes.container.checkpoints import checkpoint_to_restore
from engine.errors import Reason, Rejected
from engine.planning import transactions
from engine.planning.container.create import checked_name

REMOVED_WITHIN_S = 10.0
WAITERS_FIRST_S = 0.01
"""After a failed start, the response waits at most REMOVED_WITHIN_S for the removal of the container, then
WAITERS_FIRST_S for clients that wait for the removal."""


Move = Callable[[ContainerState, Query, Cause], Awaitable[None]]


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("containers", __name__)
    verbs, refusals = Verbs(context), Refusals(context)
    pruning = trio.Lock()

    @routes.post("/containers/create")
    async def create() -> Response:
        request = current_request()
        query = Query.of(request)
        body = await decode_body(request, CreateBody, eof="EOF")
        creation = Creation(context, body, request.api_version, refusals)
        created = await creation.run(query.text("name"), query.text("platform"), cause_of(request))
        return json_response({"Id": created.id, "Warnings": list(created.warnings)}, 201)

    @routes.post("/containers/<name>/start")
    async def start(name: str) -> Response:
        request = current_request()
        if (await request.body).strip() not in (b"", b"{}", b"null"):
            raise Rejected(
                Reason.INVALID,
                "starting container with non-empty request body was deprecated since API v1.22 and removed in v1.24",
            )
        checkpoint = await checkpoint_to_restore(context, name, Query.of(request))
        await verbs.start(context.views.containers.find(name), cause_of(request), checkpoint)
        return empty(204)

    for verb, move in verbs.moves().items():
        routes.add_url_rule(f"/containers/<name>/{verb}", verb, partial(_moved, context, move), methods=["POST"])

    @routes.post("/containers/<name>/kill")
    async def kill(name: str) -> Response:
        request = current_request()
        signal = parse_signal(Query.of(request).text("signal") or "KILL")
        await verbs.kill(context.views.containers.find(name), signal, cause_of(request))
        return empty(204)

    @routes.delete("/containers/<path:name>")
    async def remove(name: str) -> Response:
        request = current_request()
        query = Query.of(request)
        state = context.views.containers.find(name)
        if query.flag("link"):
            await verbs.unlink(name, cause_of(request))
            return empty(204)
        await verbs.remove(state, cause_of(request), force=query.flag("force"), volumes=query.flag("v"))
        return empty(204)

    @routes.post("/containers/prune")
    async def prune() -> Response:
        request = current_request()
        with alone(pruning):
            return json_response(await verbs.prune(Query.of(request), cause_of(request)))

    return routes


async def _moved(context: ApiContext, move: Move, name: str) -> Response:
    request = current_request()
    await move(context.views.containers.find(name), Query.of(request), cause_of(request))
    return empty(204)


class Verbs:
    """What the routes do, without HTTP."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def moves(self) -> dict[str, Move]:
        """Return the operations on a single container that have an empty response."""
        return {
            "stop": self.stop,
            "restart": self.restart,
            "pause": partial(self.freeze, c.PauseContainer),
            "unpause": partial(self.freeze, c.UnpauseContainer),
            "rename": self.rename,
        }

    async def start(self, state: ContainerState, cause: Cause, checkpoint: str = "") -> None:
        """Return when the start has its outcome. Raises its error: 400 for an invalid command, else 500."""
        context = self._context
        if state.filling:
            await wait_until_settled(context, state.container_id)
        intent = c.StartContainer(container_id=state.container_id, at=context.clock.now_ns(), checkpoint=checkpoint)
        state = self._newest(state.container_id)
        if state.status is Status.RESTARTING:
            # As in moby, a container that waits for its restart counts as running. The policy continues with its delay
            # and count.
            raise Rejected(Reason.NOT_MODIFIED, "")
        try:
            if state.status in STARTABLE:
                await self._start_or_record(state, intent, cause)
            else:
                await self._execute((intent,), cause)
            await self._started(state.container_id)
        except Rejected:
            await self._gone_with_its_start(state.container_id)
            raise

    async def _gone_with_its_start(self, container_id: ContainerID) -> None:
        """After the failed start of a container with `--rm`, wait until it is removed and clients that wait for the
        removal know it. On an error, the CLI cancels its own wait for the removal, and reports an error if that has not
        ended."""
        state = self._newest(container_id)
        if state.host.auto_remove and state.status is Status.REMOVING:
            with trio.move_on_after(REMOVED_WITHIN_S):
                await self.removed(container_id)
                await trio.sleep(WAITERS_FIRST_S)

    async def _start_or_record(
        self, state: ContainerState, intent: c.StartContainer | c.RestartContainer, cause: Cause
    ) -> None:
        """Start a container, or record a refused start as failed. state: the newest one, from which a start is
        allowed."""
        try:
            self._check_donors(state)
            await self._execute(self._start_commands(state, intent), cause)
        except Rejected as refused:
            await self._record_refusal(state.container_id, refused, cause)
            raise

    def _check_donors(self, state: ContainerState) -> None:
        """Check that containers whose namespaces are shared are running (CTR-38). The start checks again, but cannot
        return a status code."""
        for kind, reference in namespace_owners(state.host).items():
            try:
                donor = self._context.views.containers.find(reference)
            except Rejected as gone:
                # Not 404, which would mean the requested container itself (moby daemon/container_operations.go).
                words = f"joining {kind.value} namespace of container: {gone.message}"
                raise Rejected(Reason.SYSTEM, words) from gone
            check_namespace_owner(state, donor, kind)

    async def _record_refusal(self, container_id: ContainerID, refused: Rejected, cause: Cause) -> None:
        """Record a start that was refused (an address or port is not available) as a failed start: its error is kept,
        and a container with `--rm` is removed (CTR-08, CTR-16, NET-14)."""
        now, run = self._context.clock.now_ns(), self._newest(container_id).run + 1
        failed = c.ReportStartFailed(
            container_id=container_id, run=run, at=now, error=refused.message, exit_code=UNEXECUTABLE
        )
        with suppress(Rejected):  # another start or a removal was decided first, and its outcome counts
            await self._execute((c.StartContainer(container_id=container_id, at=now), failed), cause)

    def _start_commands(self, state: ContainerState, intent: c.StartContainer | c.RestartContainer) -> tuple[Any, ...]:
        return transactions.start(
            state,
            intent,
            find_network=self._context.views.networks.lookup,
            endpoint_ids=self._context.entropy.hex_id,
            seed=self._context.entropy.token,
            ephemeral=self._context.ephemeral,
        )

    async def _started(self, container_id: ContainerID) -> None:
        run = self._newest(container_id).run

        def settled(state: ContainerState) -> bool:
            return state.settled_runs >= run or state.run > run

        after = await self._context.pump.until(CONTAINER, container_id, settled)
        if after.failed_run == run:
            reason = Reason.INVALID if after.exit_code in (126, 127) else Reason.SYSTEM
            raise Rejected(reason, after.error)

    def _newest(self, container_id: ContainerID) -> ContainerState:
        """With what waits for the disk: transactions are composed of it."""
        return self._context.application.newest(CONTAINER, container_id)

    async def _execute_at_rest(
        self,
        state: ContainerState,
        wish: Callable[[ContainerState], c.ContainerCommand],
        cause: Cause,
        *,
        freezing: bool = False,
    ) -> ContainerState:
        """Execute a command when no start is in progress, and again if the restart policy has just started the
        container, which is frequent in a crash loop. Returns the state on which the command was decided."""
        while True:
            state = await wait_until_settled(self._context, state.container_id, freezing=freezing)
            try:
                await self._execute((wish(state),), cause)
            except Rejected:
                if self._newest(state.container_id).run == state.run:
                    raise
            else:
                return state

    async def stop(self, state: ContainerState, query: Query, cause: Cause) -> None:
        def wish(now: ContainerState) -> c.StopContainer:
            now_ns = self._context.clock.now_ns()
            signal, deadline = self._ending(now, query, now_ns)
            return c.StopContainer(container_id=now.container_id, at=now_ns, signal=signal, deadline=deadline)

        # CTR-10: the stop continues if the client disconnects.
        asked = partial(self._execute_at_rest, state, wish, cause)
        stopping = await outlasting(self._context.lasting, asked, current_request().new_charge())
        await self._ended(stopping, f"cannot stop container: {state.name}: ")

    async def restart(self, state: ContainerState, query: Query, cause: Cause) -> None:
        """moby reports every refusal of a restart as an error of the server (daemon/restart.go)."""
        try:
            await self._restart(state, query, cause)
        except Rejected as refused:
            raise Rejected(Reason.SYSTEM, f"Cannot restart container {state.name}: {refused.message}") from refused

    async def _restart(self, state: ContainerState, query: Query, cause: Cause) -> None:
        state = await wait_until_settled(self._context, state.container_id)
        now_ns = self._context.clock.now_ns()
        signal, deadline = self._ending(state, query, now_ns)
        command = c.RestartContainer(container_id=state.container_id, at=now_ns, signal=signal, deadline=deadline)
        before = state.run
        if state.status in STARTABLE:
            await self._start_or_record(state, command, cause)
        else:
            await self._execute((command,), cause)
            await self._ended(state, "")
            await self._begun_again(command, before, cause)
        await self._started(state.container_id)

    async def _begun_again(self, command: c.RestartContainer, before: int, cause: Cause) -> None:
        """Wait for the start of a restart. One that a later stop turned into a stop begins here: a restart is a stop
        and a start, and whoever asks last does not undo the other's half (moby daemon/restart.go)."""
        while True:
            await self._context.pump.until(
                CONTAINER, command.container_id, lambda now: now.run > before or not now.alive
            )
            now = self._newest(command.container_id)
            if now.run > before:
                return
            if now.status is Status.RESTARTING:
                await self._context.pump.until(
                    CONTAINER, command.container_id, lambda now: now.status is not Status.RESTARTING
                )
            elif not now.alive:
                await self._start_or_record(now, command, cause)
                return

    def _ending(self, state: ContainerState, query: Query, now_ns: int) -> tuple[int, int]:
        """Return (signal, deadline): from the request, else from the container, else SIGTERM and 10 s. A negative
        timeout means no deadline."""
        name = query.text("signal") or state.config.stop_signal
        signal = parse_signal(name) if name else SIGTERM
        own = state.config.stop_timeout
        default = own if own is not None else self._context.config.default_stop_timeout_s
        timeout_s = query.integer("t", default)
        assert timeout_s is not None, "there is a default"
        return signal, stop_deadline(now_ns, timeout_s)

    async def _ended(self, state: ContainerState, failure: str) -> None:
        """Wait for the end of a run. Raises Rejected, with `failure` before the reason, if it outlives SIGKILL."""
        run = state.run

        def over(now: ContainerState) -> bool:
            return now.run != run or not now.alive or bool(now.unkillable)

        after = await self._context.pump.until(CONTAINER, state.container_id, over)
        if after.run == run and after.unkillable:
            reason = f"tried to kill container, but did not receive an exit event: {after.unkillable}"
            raise Rejected(Reason.SYSTEM, f"{failure}{reason}")

    async def kill(self, state: ContainerState, signal: int, cause: Cause) -> None:
        def wish(now: ContainerState) -> c.KillContainer:
            return c.KillContainer(container_id=now.container_id, at=self._context.clock.now_ns(), signal=signal)

        state = await self._execute_at_rest(state, wish, cause)
        if signal == SIGKILL:
            await self._ended(state, f"cannot kill container: {state.name}: ")

    async def freeze(
        self, verb: type[c.PauseContainer | c.UnpauseContainer], state: ContainerState, query: Query, cause: Cause
    ) -> None:
        if self._context.config.cgroup_driver == "none":
            raise Rejected(Reason.NOT_IMPLEMENTED, "a rootless engine without cgroups cannot pause containers")
        state = await wait_until_settled(self._context, state.container_id, freezing=True)
        failures = state.freeze_failures
        await self._execute((verb(container_id=state.container_id, at=self._context.clock.now_ns()),), cause)

        def settled(now: ContainerState) -> bool:
            return now.status not in (Status.PAUSING, Status.UNPAUSING)

        after = await self._context.pump.until(CONTAINER, state.container_id, settled)
        if after.freeze_failures > failures:
            words = "cannot pause" if verb is c.PauseContainer else "Cannot unpause"
            raise Rejected(Reason.SYSTEM, f"{words} container {state.container_id}: {after.freeze_error}")

    async def rename(self, state: ContainerState, query: Query, cause: Cause) -> None:
        name = query.text("name")
        if not name:
            raise Rejected(Reason.INVALID, "Neither old nor new names may be empty")
        name = checked_name(name)
        await self._context.removal_delay.release_name(name)
        await self._execute(transactions.rename(self._newest(state.container_id), name), cause)

    async def remove(self, state: ContainerState, cause: Cause, *, force: bool, volumes: bool) -> None:
        def wish(now: ContainerState) -> c.RemoveContainer:
            now_ns = self._context.clock.now_ns()
            return c.RemoveContainer(container_id=now.container_id, at=now_ns, force=force, volumes=volumes)

        if not self._newest(state.container_id).removes_itself:
            await self._execute_at_rest(state, wish, cause, freezing=True)
        failure = f'cannot remove container "{state.name}": could not kill container: '
        await self._ended(self._newest(state.container_id), failure)
        await self.removed(state.container_id)

    async def unlink(self, name: str, cause: Cause) -> None:
        """Remove a link's name (`docker rm --link web/db`). The containers are unchanged (CTR-44)."""
        owner_name, _, alias = name.strip("/").partition("/")
        if not alias:
            raise Rejected(Reason.CONFLICT, "Conflict, cannot remove the default link name of the container")
        owner = self._context.views.containers.find(owner_name)
        await self._execute((c.UnlinkContainer(container_id=owner.container_id, alias=alias),), cause)

    async def removed(self, container_id: ContainerID) -> None:
        self._context.removal_delay.skip(container_id)
        await self._context.pump.until(
            CONTAINER, container_id, lambda now: now.status in (Status.REMOVED, Status.ABSENT)
        )

    async def prune(self, query: Query, cause: Cause) -> dict[str, Any]:
        """Remove all stopped containers that match the filters (CTR-35)."""
        context = self._context
        filters = query.filters().validate(PRUNE_FILTERS)
        horizon = prune_until(filters, context.clock.now_ns())
        deleted: list[str] = []
        reclaimed = 0
        for state in context.views.containers.newest_first():
            stopped = state.status in (Status.CREATED, Status.EXITED)
            if not stopped or (horizon is not None and state.created_at > horizon):
                continue
            if not prune_label_match(filters, state.config.labels):
                continue
            size = await context.sizes.written(state)
            try:
                await self.remove(state, cause, force=False, volumes=False)
            except Rejected:
                continue  # it was started or removed meanwhile
            deleted.append(state.container_id)
            reclaimed += size
        await record_prune(context, "container", reclaimed, cause)
        return {"ContainersDeleted": deleted or None, "SpaceReclaimed": reclaimed}

    async def _execute(self, commands: tuple[Any, ...], cause: Cause) -> None:
        await self._context.application.execute(*commands, cause=cause)
