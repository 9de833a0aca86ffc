"""`/containers/{id}/exec` and `/exec/{id}`: additional processes in running containers."""

from __future__ import annotations

from typing import Any

import msgspec
import trio
from quart import Blueprint, Response

from engine.aggregates.catalog import EXEC
from engine.aggregates.container.commands import RequireRunning
from engine.aggregates.container.exec import KEPT_NS, CreateExec, ExecSpec, ExecState, ExecStatus, StartExec
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.rules import check_environment
from engine.aggregates.decider import Cause
from engine.aggregates.values.container import console
from engine.aggregates.values.container.config import Value
from engine.aggregates.values.ids import ExecID
from engine.api.context import ApiContext
from engine.api.detach import detach_keys
from engine.api.http.hijack import HIJACKED, hijack
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import EngineRequest, current_request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import frame
from engine.api.operations.notes import note
from engine.api.params import Query, cause_of
from engine.api.routes.container.streams import dimension
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.errors import Reason, Rejected

STDOUT = 1
CONSOLE_SIZE_SINCE = (1, 42)
RESIZE_WAIT_S = 10.0
"""How long a resize waits until the process exists. Source: moby daemon/resize.go."""


class ExecBody(Value, frozen=True, kw_only=True):
    """The body of `POST /containers/{id}/exec`."""

    user: str = ""
    privileged: bool = False
    tty: bool = False
    console_size: tuple[int, int] | None = None
    attach_stdin: bool = False
    attach_stderr: bool = False
    attach_stdout: bool = False
    detach_keys: str = ""
    env: tuple[str, ...] | None = None
    working_dir: str = ""
    cmd: tuple[str, ...] | None = None


class StartBody(Value, frozen=True, kw_only=True):
    """The body of `POST /exec/{id}/start`."""

    detach: bool = False
    tty: bool = False
    console_size: tuple[int, int] | None = None


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("execs", __name__)
    ending: set[ExecID] = set()
    """Execs whose output has ended, while their exit may not be in the log yet."""
    accepted: set[ExecID] = set()
    """Execs with a request to start them in progress. Its client may have the 101 before the log has the start."""

    @routes.post("/containers/<name>/exec")
    async def create(name: str) -> Response:
        request = current_request()
        body = await decode_body(request, ExecBody)
        exec_id = await create_exec(context, name, body, request)
        return json_response({"Id": exec_id}, 201)

    @routes.post("/exec/<exec_id>/start")
    async def start(exec_id: str) -> Response:
        request = current_request()
        body = await decode_body(request, StartBody, required=False)
        state = context.views.execs.find(exec_id)
        if state.exec_id in accepted and state.status is not ExecStatus.EXITED:
            raise Rejected(Reason.CONFLICT, f"exec command {state.exec_id} is already running")
        _check_startable(context, state)
        accepted.add(state.exec_id)
        try:
            return await start_exec(context, state, body, request, ending)
        finally:
            accepted.discard(state.exec_id)

    @routes.get("/exec/<exec_id>/json")
    async def inspect(exec_id: str) -> Response:
        state = context.views.execs.find(exec_id)
        if state.exec_id in ending:
            await _ended(context, state)  # a client that has seen the end of the output asks for the exit code next
        state = context.views.execs.find(exec_id)
        return json_response(inspection(context, state, is_accepted=state.exec_id in accepted))

    @routes.post("/exec/<exec_id>/resize")
    async def resize(exec_id: str) -> Response:
        query = Query.of(current_request())
        height, width = dimension(query, "h"), dimension(query, "w")
        state = context.views.execs.find(exec_id)
        if state.status is ExecStatus.CREATED and state.exec_id not in accepted:
            raise Rejected(Reason.INVALID, f"exec {exec_id} is not running")
        with trio.move_on_after(RESIZE_WAIT_S):
            state = await context.pump.until(EXEC, state.exec_id, lambda now: now.settled)
        if state.status is not ExecStatus.RUNNING:
            raise Rejected(Reason.CONFLICT, f"exec {exec_id} is not running")
        await context.drivers.streams.resize(state.container_id, height, width, exec_id=state.exec_id)
        return empty(200)

    return routes


async def create_exec(context: ApiContext, name: str, body: ExecBody, request: EngineRequest) -> ExecID:
    """Check the request and create the exec. Raises Rejected, DriverError: INVALID without a command or for an unknown
    user, CONFLICT if the container does not run."""
    state = context.views.containers.find(name)
    if not body.cmd:
        raise Rejected(Reason.INVALID, "No exec command specified")
    check_environment(body.env or ())
    running = RequireRunning(container_id=state.container_id, called=name)
    # Checked before encrypting, which would create a new key for a removed container, and again with the exec itself.
    await context.application.execute(running, cause=cause_of(request))
    detach_keys(body.detach_keys, "escape")
    if body.user:
        nowhere = RootFilesystem(lowers=(), upper="", work="")
        await context.drivers.identities.resolve(body.user, (), nowhere, pid=state.pid)
    exec_id = ExecID(context.entropy.hex_id())
    secret = msgspec.json.encode({"cmd": body.cmd, "env": body.env or ()})
    height, width = console_size(body, request, tty=body.tty)
    command = CreateExec(
        exec_id=exec_id,
        at=context.clock.now_ns(),
        container_id=state.container_id,
        spec=ExecSpec(
            user=body.user or state.config.user,
            working_dir=body.working_dir or state.config.working_dir,
            privileged=body.privileged,
            tty=body.tty,
            attach_stdin=body.attach_stdin,
            attach_stdout=body.attach_stdout,
            attach_stderr=body.attach_stderr,
            detach_keys=body.detach_keys,
            height=height,
            width=width,
        ),
        secret=await context.vault.encrypt(f"container:{state.container_id}", secret),
        entrypoint=body.cmd[0],
    )
    await context.application.execute(running, command, cause=cause_of(request))
    return exec_id


def console_size(body: ExecBody | StartBody, request: EngineRequest, *, tty: bool) -> tuple[int, int]:
    """Return (height, width); (0, 0) if it is missing, for old clients, and without a terminal."""
    if body.console_size is None or not tty or request.api_version < CONSOLE_SIZE_SINCE:
        return 0, 0
    console.check_size(body.console_size)
    return body.console_size


async def start_exec(
    context: ApiContext, state: ExecState, body: StartBody, request: EngineRequest, ending: set[ExecID]
) -> Response:
    """Start an exec. Detached: respond when it runs. Attached: register the client before the process starts, so that
    it gets the whole output; the stream reports a failed start (EXE-07).

    ending: has the exec between the end of its output, which its client sees at once, and its exit in the log. `Tty` of
    this request decides whether the client gets frames, whatever the process has. A client without frames has one
    output, and so no standard error. Source: moby daemon/server/router/container/exec.go.
    """
    height, width = console_size(body, request, tty=body.tty)
    now = context.clock.now_ns()
    command = StartExec(exec_id=state.exec_id, at=now, detach=body.detach, tty=body.tty, height=height, width=width)
    cause = cause_of(request)
    if body.detach:
        return await _start_detached(context, command, cause)
    spec = state.spec
    async with hijack(request, multiplexed=not body.tty) as client, trio.open_nursery() as nursery:

        async def begin() -> None:
            await context.application.execute(command, cause=cause)
            after = await context.pump.until(EXEC, state.exec_id, lambda now: now.settled)
            if after.error:
                nursery.cancel_scope.cancel()
                text = after.error.encode() + b"\r\n"
                with trio.CancelScope(shield=True):
                    await client.send_all(text if body.tty else frame(STDOUT, text))

        async def attach(task_status: trio.TaskStatus[None]) -> None:
            end = await context.drivers.streams.attach(
                state.container_id,
                client.fd,
                exec_id=state.exec_id,
                stdin=spec.attach_stdin,
                stdout=spec.attach_stdout,
                stderr=spec.attach_stderr and not body.tty,
                multiplexed=not body.tty,
                detach_keys=detach_keys(spec.detach_keys) if spec.tty else b"",
                early_input=client.early_input,
                registered=task_status.started,
            )
            if end.reason == "detached":
                await context.pump.until(EXEC, state.exec_id, lambda now: now.settled)  # first begun, then left
                await note(context, state.container_id, cause, "exec_detach", execID=state.exec_id)
            if end.reason == "eof":
                ending.add(state.exec_id)
                try:
                    client.finish()
                    await _ended(context, state)
                finally:
                    ending.discard(state.exec_id)

        await nursery.start(attach, name="exec attach")
        async with context.execs_ahead.prepared(state.attached(height, width)):
            await begin()
    return HIJACKED


async def _start_detached(context: ApiContext, command: StartExec, cause: Cause) -> Response:
    await context.application.execute(command, cause=cause)
    after = await context.pump.until(EXEC, command.exec_id, lambda now: now.settled)
    if after.error:
        raise Rejected(Reason.INVALID if after.exit_code in (126, 127) else Reason.SYSTEM, after.error)
    return empty(200)


async def _ended(context: ApiContext, state: ExecState) -> None:
    """Wait until the log has the exit. The process has ended by now."""
    await context.pump.until(EXEC, state.exec_id, lambda now: now.status is ExecStatus.EXITED)


def _check_startable(context: ApiContext, state: ExecState) -> None:
    """Make the checks whose errors need an HTTP status, before the hijack."""
    match state.status:
        case ExecStatus.RUNNING | ExecStatus.STARTING:
            raise Rejected(Reason.CONFLICT, f"exec command {state.exec_id} is already running")
        case ExecStatus.EXITED:
            raise Rejected(Reason.CONFLICT, f"exec command {state.exec_id} has already run")
        case _:
            pass
    container = context.views.containers.get(state.container_id)
    if container is None:
        raise Rejected(Reason.NOT_FOUND, f"No such container: {state.exec_id}")
    if not container.alive:
        raise Rejected(Reason.CONFLICT, f"container {state.container_id} is not running")
    if container.status is Status.PAUSED:
        raise Rejected(Reason.CONFLICT, f"Container {state.container_id} is paused, unpause the container before exec")


def inspection(context: ApiContext, state: ExecState, *, is_accepted: bool = False) -> dict[str, Any]:
    """`GET /exec/{id}/json`. ExitCode is null until the process has ended.

    Args:
        is_accepted: Whether a request to start it is in progress.
    """
    if context.views.containers.get(state.container_id) is None:
        raise Rejected(Reason.NOT_FOUND, f"No such exec instance: {state.exec_id}")
    spec = state.spec
    command: list[str] = [state.entrypoint]
    if state.secret is not None:
        command = list(msgspec.json.decode(context.vault.decrypt(state.secret))["cmd"])
    ended = state.status is ExecStatus.EXITED
    return {
        "ID": state.exec_id,
        # true from the request on, as in moby: output may reach a client before the start is in the log
        "Running": state.status in (ExecStatus.STARTING, ExecStatus.RUNNING) or (is_accepted and not ended),
        "ExitCode": state.exit_code if ended else None,
        "ProcessConfig": {
            "tty": spec.tty,
            "entrypoint": command[0],
            "arguments": command[1:],
            "privileged": spec.privileged,
            **({"user": spec.user} if spec.user else {}),
        },
        "OpenStdin": spec.attach_stdin,
        "OpenStderr": spec.attach_stderr,
        "OpenStdout": spec.attach_stdout,
        "CanRemove": ended and state.finished_at + KEPT_NS <= context.clock.now_ns(),
        "ContainerID": state.container_id,
        "DetachKeys": spec.detach_keys,
        "Pid": state.pid,
    }
