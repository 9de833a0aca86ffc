"""Captures the output of health checks and build steps, which the engine reads itself.

The copier, which forwards container output, normally writes to a client's connection. Here it writes to a socket pair
instead. The socket is attached before the process starts, so no output is missed.
"""

import math
import socket
from collections.abc import Awaitable, Callable

import trio

from engine.drivers.interfaces.runtime import Streams
from engine.lib.errors import ungrouped


async def run_attached[T](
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
    """Run a process with its output attached, and return the result of `run`.

    Args:
        streams: The driver that attaches.
        container_id: The id of the container or build step.
        run: Starts the process and waits for its end.
        read: Reads the output until the socket's end.
        exec_id: The id of the exec whose output is read; "" for the container's main process.
        multiplexed: Whether the output has Docker's 8-byte frame headers.
        stdin: Whether what `read` writes to the socket is the input of the process.
        drain_s: How long to wait for the end of the output after the process has ended.

    Raises:
        DriverError: `run` raised it, or the output could not be attached.
    """
    engine_end, copier_end = socket.socketpair()
    engine_end.setblocking(False)
    with trio.socket.from_stdlib_socket(engine_end) as output, copier_end, ungrouped():
        async with trio.open_nursery() as nursery:
            has_read = trio.Event()

            async def listen() -> None:
                await read(output)
                has_read.set()

            async def attach(task_status: trio.TaskStatus[None]) -> None:
                await streams.attach(
                    container_id,
                    copier_end.fileno(),
                    exec_id=exec_id,
                    stdin=stdin,
                    stdout=True,
                    stderr=True,
                    multiplexed=multiplexed,
                    registered=task_status.started,
                )
                copier_end.close()

            nursery.start_soon(listen, name="read output")
            await nursery.start(attach, name="attach output")
            result = await run()
            with trio.move_on_after(drain_s):
                await has_read.wait()
            nursery.cancel_scope.cancel()
    return result
