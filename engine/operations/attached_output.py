"""Reads the output of a process in the engine itself: of health checks and build steps.

The copier writes the output to a socket pair instead of a client's connection. It is attached before the process
starts, so no output is missed.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from engine.drivers.interfaces.runtime import Streams
from engine.errors import DriverError

T = TypeVar("T")


async def run_attached(
    streams: Streams,
    container_id: str,
    run: Callable[[], Awaitable[T]],
    read: Callable[[trio.socket.SocketType], Awaitable[None]],
    *,
    exec_id: str = "",
    multiplexed: bool,
    stdin: bool = False,
    drain_s: float = math.inf,
) -> T:
    """Return the result of `run`, which starts the process and waits for its end. read: reads the output until the
    socket's end; multiplexed: with 8-byte frames. drain_s: how long to wait for the end of the output after the end of
    the process. stdin: what `read` writes to the socket is the input of the process. Raises DriverError."""
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    outcome: T | DriverError
    with trio.socket.from_stdlib_socket(ours) as output, theirs:
        async with trio.open_nursery() as nursery:
            has_read = trio.Event()

            async def listen() -> None:
                await read(output)
                has_read.set()

            async def attach(task_status: trio.TaskStatus[None]) -> None:
                await streams.attach(
                    container_id,
                    theirs.fileno(),
                    exec_id=exec_id,
                    stdin=stdin,
                    stdout=True,
                    stderr=True,
                    multiplexed=multiplexed,
                    registered=task_status.started,
                )
                theirs.close()

            nursery.start_soon(listen, name="read output")
            await nursery.start(attach, name="attach output")
            try:
                outcome = await run()
                with trio.move_on_after(drain_s):
                    await has_read.wait()
            except DriverError as error:
                outcome = error  # raised inside the nursery, it would become a group
            nursery.cancel_scope.cancel()
    if isinstance(outcome, DriverError):
        raise outcome
    return outcome
