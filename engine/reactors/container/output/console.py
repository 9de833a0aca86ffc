"""Connects the sockets of clients to the stdio of containers and execs, and resizes their terminals."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

import msgspec
import trio

from engine.aggregates.container.exec import ExecState
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.runtime import StreamEnd, Streams
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.concurrency.waiting import until_first
from engine.planning.container.detach_keys import parse_detach_keys


class AttachOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The streams that a client wants, and their format.

    Attributes:
        multiplexed: Send the output in Docker's frames.
        detach_keys: The input that detaches the client; b"" for none.
    """

    stdin: bool
    stdout: bool
    stderr: bool
    multiplexed: bool
    detach_keys: bytes


class Consoles:
    """Attaches clients to the stdio of containers and execs. Methods raise DriverError.

    The socket is handed to the supervisor's output copier, which writes the output to it directly.
    """

    def __init__(self, streams: Streams) -> None:
        self._streams = streams

    async def attach(
        self,
        container_id: ContainerID,
        run: int,
        options: AttachOptions,
        fd: int,
        early_input: bytes,
        registered: Callable[[], None] | None = None,
    ) -> StreamEnd:
        """Connect the client socket `fd` to a container's stdio, until the client leaves or the container ends.

        `run` says which start of the container is meant; 0 means the next one. `early_input` is input that has already
        been read from the socket. `registered` is called when the client is sure to get all further output.
        """
        return await self._streams.attach(
            container_id,
            fd,
            stdin=options.stdin,
            stdout=options.stdout,
            stderr=options.stderr,
            multiplexed=options.multiplexed,
            detach_keys=options.detach_keys,
            early_input=early_input,
            run=run,
            registered=registered,
        )

    @asynccontextmanager
    async def paused(self, container_id: ContainerID, run: int) -> AsyncIterator[None]:
        """Read none of a container's output during the block. Its log then has all output that was read before."""
        is_settled = trio.Event()

        async def pause() -> None:
            await self._streams.attach(
                container_id,
                theirs.fileno(),
                stdin=False,
                stdout=False,
                stderr=False,
                multiplexed=False,
                run=run,
                pauses=True,
            )
            is_settled.set()

        ours, theirs = socket.socketpair()
        with ours, theirs:
            async with cancelled_at_exit() as nursery:
                nursery.start_soon(pause)
                await until_first(partial(trio.lowlevel.wait_readable, ours), is_settled.wait)
                yield

    async def attach_exec(
        self, state: ExecState, fd: int, early_input: bytes, registered: Callable[[], None], *, is_raw: bool
    ) -> StreamEnd:
        """Attach a socket to an exec until either side ends. The exec may start once `registered` has been called."""
        spec = state.spec
        return await self._streams.attach(
            state.container_id,
            fd,
            exec_id=state.exec_id,
            stdin=spec.attach_stdin,
            stdout=spec.attach_stdout,
            stderr=spec.attach_stderr and not is_raw,
            multiplexed=not is_raw,
            detach_keys=parse_detach_keys(spec.detach_keys) if spec.tty else b"",
            early_input=early_input,
            registered=registered,
        )

    async def resize(self, container_id: ContainerID, height: int, width: int, exec_id: str = "") -> None:
        await self._streams.resize(container_id, height, width, exec_id=exec_id)
