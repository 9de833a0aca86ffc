"""`/containers/{id}/exec` and `/exec/{id}`: additional processes in running containers."""

from functools import partial

from quart import Blueprint, Response

from engine.aggregates.container.exec import KEPT_NS, ExecSpec, ExecState, ExecStatus, StartExec
from engine.aggregates.values.container import console
from engine.aggregates.values.container.config import Value
from engine.api.http.hijack import HIJACKED, Hijacked, attachment
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import current_request, request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import frame
from engine.api.params import Query, cause_of
from engine.api.routes.container.streams import terminal_size
from engine.lib.clock import Clock
from engine.lib.printable import printable_lines
from engine.operations.container.execs import AlreadyStarted, ExecOperations

STDERR = 2
CONSOLE_SIZE_SINCE = (1, 42)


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


def blueprint(execs: ExecOperations, clock: Clock) -> Blueprint:
    routes = Blueprint("execs", __name__)

    @routes.post("/containers/<name>/exec")
    async def create(name: str) -> Response:
        body = await decode_body(request, ExecBody)
        exec_id = await execs.create(name, _spec(body), body.cmd or (), body.env or (), cause_of(request))
        return json_response({"Id": exec_id}, 201)

    @routes.post("/exec/<exec_id>/start")
    async def start(exec_id: str) -> Response:
        body = await decode_body(request, StartBody, required=False)
        try:
            return await start_once(exec_id, body)
        except AlreadyStarted as error:
            if body.detach:
                raise
            # Tilt and Watchtower attach, which starts the exec, and then start it. They ignore the second stream,
            # but fail on an error status.
            async with attachment(current_request(), multiplexed=not body.tty) as client:
                await _send_error(client, error.message, multiplexed=not body.tty)
            return HIJACKED

    async def start_once(exec_id: str, body: StartBody) -> Response:
        async with execs.starting(exec_id) as state:
            height, width = _console_size(body)
            console.check_size((height, width))
            command = StartExec(
                exec_id=state.exec_id, at=clock.now_ns(), detach=body.detach, tty=body.tty, height=height, width=width
            )
            if body.detach:
                await execs.start_detached(command, cause_of(request))
                return empty(200)
            async with attachment(current_request(), multiplexed=not body.tty) as client:
                send_error = partial(_send_error, client, multiplexed=not body.tty)
                await execs.run_attached(state, command, client, send_error, cause_of(request))
            return HIJACKED

    @routes.get("/exec/<exec_id>/json")
    async def inspect(exec_id: str) -> Response:
        return json_response(_inspection(execs, await execs.inspect(exec_id), clock.now_ns()))

    @routes.post("/exec/<exec_id>/kill")
    async def kill(exec_id: str) -> Response:
        await execs.kill(exec_id, cause_of(request))
        return empty(204)

    @routes.post("/exec/<exec_id>/resize")
    async def resize(exec_id: str) -> Response:
        await execs.resize(exec_id, *terminal_size(Query.of(request)))
        return empty(200)

    return routes


def _spec(body: ExecBody) -> ExecSpec:
    height, width = _console_size(body)
    return ExecSpec(
        user=body.user,
        working_dir=body.working_dir,
        privileged=body.privileged,
        tty=body.tty,
        attach_stdin=body.attach_stdin,
        attach_stdout=body.attach_stdout,
        attach_stderr=body.attach_stderr,
        detach_keys=body.detach_keys,
        height=height,
        width=width,
    )


def _console_size(body: ExecBody | StartBody) -> tuple[int, int]:
    """Return (height, width); (0, 0) if it is missing, for old clients, and without a terminal."""
    if body.console_size is None or not body.tty or request.api_version < CONSOLE_SIZE_SINCE:
        return 0, 0
    return body.console_size


async def _send_error(client: Hijacked, message: str, *, multiplexed: bool) -> None:
    """Report a failed start on stderr, because the status line has been sent."""
    line = printable_lines(message).encode() + b"\r\n"
    await client.send_all(frame(STDERR, line) if multiplexed else line)


def _inspection(execs: ExecOperations, state: ExecState, now_ns: int) -> dict[str, object]:
    spec = state.spec
    entrypoint, *arguments = execs.command_line(state)
    has_exited = state.status is ExecStatus.EXITED
    return {
        "ID": state.exec_id,
        "Running": execs.is_running(state),
        "ExitCode": state.exit_code if has_exited else None,
        "ProcessConfig": {
            "tty": spec.tty,
            "entrypoint": entrypoint,
            "arguments": arguments,
            "privileged": spec.privileged,
            **({"user": spec.user} if spec.user else {}),
        },
        "OpenStdin": spec.attach_stdin,
        "OpenStderr": spec.attach_stderr,
        "OpenStdout": spec.attach_stdout,
        "CanRemove": has_exited and state.finished_at + KEPT_NS <= now_ns,
        "ContainerID": state.container_id,
        "DetachKeys": spec.detach_keys,
        "Pid": state.pid,
    }
