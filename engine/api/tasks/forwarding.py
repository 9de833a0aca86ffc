"""A manager's side: forwards a request about a task's container, or about an exec in it, to the task's node."""

from contextlib import suppress
from functools import partial
from http import HTTPStatus
from urllib.parse import urlencode

import trio
from quart import Response

from engine.aggregates.swarm.task import TaskState, container_of
from engine.aggregates.values.ids import ExecID
from engine.api.actions import CREATE_EXEC, EXEC_ACTIONS, INSPECT, SWARM_EXEC
from engine.api.http.connection import has_hung_up
from engine.api.http.hijack import HIJACKED, Hijacked, attachment
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import EngineRequest
from engine.api.http.responses import empty, json_response
from engine.api.params import cause_of
from engine.api.routes.container.execs import ExecBody, StartBody
from engine.api.serializers.services import ServiceSerializer
from engine.api.tasks.client import Reply, exchange
from engine.drivers.interfaces.peers import PeerGone
from engine.eventlog.store import StateStore
from engine.lib.concurrency.caches import Cache
from engine.lib.concurrency.waiting import until_first
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.gocompat import regexp
from engine.operations.container.execs import ExecOperations
from engine.operations.swarm.execs import TaskExecs
from engine.operations.swarm.interfaces import SwarmManager, TaskConnection

HANG_UP_POLL_S = 1.0
FRAME_HEADER_BYTES, FRAME_BYTES_MAX = 8, 16 << 20
_EXEC_ID = regexp.compile(r"[0-9a-f]{64}")
_HEADER_VALUE = regexp.compile(r"[!-~]+")

_INTERRUPTED_BYTES_MAX = 1 << 20
"""A client need not inspect its exec, so the oldest entries are dropped."""


class TaskForwarder:
    """Answers the requests of `TASK_ACTIONS` that name nothing on this node."""

    def __init__(self, store: StateStore, local_execs: ExecOperations, manager: SwarmManager) -> None:
        self.manager = manager
        self._local_execs = local_execs
        self._execs = TaskExecs(store, manager)
        self._interrupted = Cache[str, bool](_INTERRUPTED_BYTES_MAX)
        """Execs whose terminal was lost. A raw stream has no frame for an error, so the next inspection fails."""

    async def answer(self, request: EngineRequest, reference: str) -> Response | None:
        """Return the response of the task's node; None if the reference is unknown. Raises Rejected and DriverError."""
        is_exec = request.action in EXEC_ACTIONS
        task = self._execs.task_of_exec(reference) if is_exec else self._execs.find_task(reference)
        if task is None:
            return None
        if request.action == INSPECT and task.id.startswith(reference):
            return await self._inspect_by_task_id(request, task)
        await request.authorize(SWARM_EXEC)
        if request.action == "exec.inspect" and self._interrupted.get(reference):
            self._interrupted.discard(reference)
            raise Rejected(Reason.UNAVAILABLE, f"the connection to the node of task {task.id} was lost")
        reply = await self._forward(request, task, reference if is_exec else container_of(task.id))
        if reply.status == HTTPStatus.SWITCHING_PROTOCOLS:
            return HIJACKED
        return empty(reply.status) if reply.document is None else json_response(reply.document, reply.status)

    async def _inspect_by_task_id(self, request: EngineRequest, task: TaskState) -> Response | None:
        """Keep `docker inspect TASK` working, which asks for a container first, exactly as `docker exec` does.

        The document has the fields of both, and each failure is a 404, after which the CLI asks for the task.
        """
        views = self.manager.views
        fields = ServiceSerializer(views, self.manager.open).task(task, views.services.find(task.service_id))
        try:
            await request.authorize(SWARM_EXEC)
            reply = await self._forward(request, task, container_of(task.id))
        except (Rejected, DriverError) as error:
            raise Rejected(Reason.NOT_FOUND, error.message) from error
        if reply.status != HTTPStatus.OK:
            return None
        # Go matches keys in any case and takes the last, so the node's keys must not follow the task's.
        return json_response(
            {key: value for key, value in (reply.document or {}).items() if key not in fields} | fields
        )

    async def _forward(self, request: EngineRequest, task: TaskState, key: str) -> Reply:
        """Forward a request with `key` in the place of its reference, and relay the stream if it has one."""
        cause = cause_of(request)
        headers = {"Content-Type": "application/json"}
        if _HEADER_VALUE.fullmatch(cause.correlation):
            headers["X-Request-Id"] = cause.correlation
        body = b""
        is_raw = False
        if request.action == CREATE_EXEC:
            body = await request.body.peek()
            await decode_body(request, ExecBody)
        elif request.action == "exec.start":
            body = await request.body.peek()
            start = await decode_body(request, StartBody, required=False)
            is_raw = start.tty
            headers |= {} if start.detach else {"Connection": "Upgrade", "Upgrade": "tcp"}
        kind, *_, verb = request.path.strip("/").split("/")
        target = "/v{}.{}".format(*request.api_version) + f"/{kind}/{key}/{verb}?{urlencode(request.args)}"
        async with self._execs.connect(task, cause) as connection:
            try:
                reply = await exchange(connection, "POST" if request.method == "POST" else "GET", target, headers, body)
                self._check(request.action, task, reply)
            except PeerGone as error:
                raise _unavailable(task, error) from error
            if reply.status == HTTPStatus.SWITCHING_PROTOCOLS:
                async with attachment(request, multiplexed=not is_raw) as client:
                    try:
                        await _relay(client, connection, reply.output, is_raw=is_raw)
                    except PeerGone as error:
                        if is_raw:
                            self._interrupted.add(key, True)
                        raise _unavailable(task, error) from error
            elif request.action == CREATE_EXEC and reply.status < HTTPStatus.BAD_REQUEST:
                await self._execs.add(ExecID(_id_in(reply)), task, cause)
        return reply

    def _check(self, action: str, task: TaskState, reply: Reply) -> None:
        """Raise PeerGone if a node names something that is not its own, to which the client would then turn."""
        if reply.status >= HTTPStatus.BAD_REQUEST or action in EXEC_ACTIONS:
            return
        key = _id_in(reply)
        if action == INSPECT:
            is_valid = key == container_of(task.id)
        else:
            is_valid = bool(_EXEC_ID.fullmatch(key)) and self._execs.task_of_exec(key) is None
            with suppress(Rejected):
                is_valid &= self._local_execs.find(key).container_id == container_of(task.id)
        if not is_valid:
            raise PeerGone("its reply has an invalid id")


def _id_in(reply: Reply) -> str:
    """Return the document's id; "" if Go's decoder, which ignores the case of keys, could read another."""
    document = reply.document or {}
    key = document.get("Id")
    is_unique = sum(name.casefold() == "id" for name in document) == 1
    return key if isinstance(key, str) and is_unique else ""


def _unavailable(task: TaskState, error: PeerGone) -> DriverError:
    message = f"node {task.node_id} of task {task.id} is not available: {error.message[:256]}"
    return DriverError("reach a task", message, kind=ErrorKind.UNAVAILABLE)


async def _relay(client: Hijacked, connection: TaskConnection, first_output: bytes, *, is_raw: bool) -> None:
    """Copy in both directions until the output ends or the client leaves. Raises PeerGone."""

    async def copy_output() -> None:
        pending = bytearray()
        data = first_output or await connection.receive()
        while data:
            pending += data
            if length := len(pending) if is_raw else _whole_frames(pending):
                await client.send_all(bytes(pending[:length]))
                del pending[:length]
            data = await connection.receive()
        if pending:
            raise PeerGone("its output ends in the middle of a frame")

    async def copy_input() -> None:
        with suppress(PeerGone):  # `copy_output` reports it, after the output that has arrived.
            while data := await client.receive():
                await connection.send(data)
            await connection.send_eof()
        await trio.sleep_forever()

    await until_first(copy_output, copy_input, partial(_wait_for_hang_up, client))


def _whole_frames(output: bytearray) -> int:
    """Return the length of the complete frames of stdout and stderr, after which an error can follow."""
    start = 0
    while (payload := start + FRAME_HEADER_BYTES) <= len(output):
        size = int.from_bytes(output[start + 4 : payload])
        if size > FRAME_BYTES_MAX:
            raise PeerGone("its output is invalid")
        if payload + size > len(output):
            break
        start = payload + size
    return start


async def _wait_for_hang_up(client: Hijacked) -> None:
    while not has_hung_up(client.socket):  # noqa: ASYNC110 - epoll cannot wait for this alone
        await trio.sleep(HANG_UP_POLL_S)
