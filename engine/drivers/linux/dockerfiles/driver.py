"""Implements `Dockerfiles`: one worker for each Dockerfile, without files, network or privileges.

The frontend has no limits of its own on what variables, ports or stages multiply. The kernel ends a worker that needs
too much memory or CPU time, and the engine reads only reports of a limited size from it.
"""

import contextlib
import json
from collections.abc import Callable, Iterator, Sequence
from types import NoneType

import msgspec
import trio

from engine.aggregates.values.container.config import ContainerConfig
from engine.drivers.linux.dockerfiles.messages import (
    Answer,
    Changes,
    EncodedRequest,
    Failure,
    Message,
    Report,
    from_report,
)
from engine.drivers.linux.sandbox.launcher import PIPE, Launcher, LimitError, Task, Worker, checked
from engine.drivers.linux.sandbox.policy import Policy, unprivileged_user
from engine.formats.dockerfile.interface import Answerer, ExternalFrontend, Outcome, Request
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected

HEAP_BYTES = 512 << 20
SHARED_MEMORY_BYTES = 1 << 30
"""The memory for all workers together. Beyond it, the kernel ends the largest one."""
CPU_S = 30
REPORT_BYTES_MAX = 24 << 20
"""A report has room for 16 MiB in base64, which is the most that a client can send as a graph."""
_INLINE_BYTES_MAX = 64 << 10
_TASKS = "engine.drivers.linux.dockerfiles.tasks"


class SandboxedDockerfiles:
    """See `Dockerfiles`."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._policy = Policy(
            user=unprivileged_user(), heap_bytes=HEAP_BYTES, shared_memory_bytes=SHARED_MEMORY_BYTES, cpu_s=CPU_S
        )
        self._decoding = trio.CapacityLimiter(1)

    async def convert(self, request: Request, answer: Answerer) -> Outcome | ExternalFrontend:
        task = self._task("convert_dockerfile", EncodedRequest.of, NoneType)
        async with self._launcher.start(task(request), stdin=PIPE) as worker:
            failure: Rejected | None = None
            while not isinstance(message := await self._receive(worker), Outcome | ExternalFrontend):
                if isinstance(message, Rejected):
                    # If the frontend only passes on the failure of an answer, the original has more details.
                    is_passed_on = failure is not None and Failure.of(failure) == Failure.of(message)
                    raise failure if failure is not None and is_passed_on else message
                try:
                    reply = Answer(value=await answer(message))
                except Rejected as error:
                    failure = error
                    reply = Answer(failure=Failure.of(error))
                await worker.send(json.dumps(msgspec.to_builtins(reply)).encode() + b"\n")
            return message

    async def apply_changes(self, config: ContainerConfig, changes: Sequence[str]) -> ContainerConfig:
        task = self._task("apply_changes", Changes, ContainerConfig)
        with _invalid_as_rejected():
            return await self._launcher.run(task(config, changes))

    def _task[**P, T](self, name: str, fields: Callable[P, object], result: type[T]) -> Task[P, T]:
        return Task(f"{_TASKS}:{name}", fields, result, self._policy, report_bytes_max=REPORT_BYTES_MAX)

    async def _receive(self, worker: Worker[None]) -> Message:
        with _invalid_as_rejected():
            value, size = await worker.receive()

        def decode() -> Message:
            return from_report(checked(value, Report))  # type: ignore[arg-type]

        return decode() if size <= _INLINE_BYTES_MAX else await trio.to_thread.run_sync(decode, limiter=self._decoding)


@contextlib.contextmanager
def _invalid_as_rejected() -> Iterator[None]:
    """Raise Rejected where a worker refuses its input, or hits a limit."""
    try:
        yield
    except LimitError as error:
        message = f"the Dockerfile instructions are too costly to evaluate: {error.description}"
        raise Rejected(Reason.INVALID, message) from error
    except DriverError as error:
        if error.kind is not ErrorKind.INVALID:
            raise
        raise Rejected(Reason.INVALID, error.message) from error
