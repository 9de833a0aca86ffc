"""Connects the sockets of clients to the stdio of containers and execs, and resizes their terminals."""

from collections.abc import Callable

import msgspec

from engine.aggregates.container.exec import ExecState
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.runtime import StreamEnd, Streams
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
        self, container_id: ContainerID, run: int, options: AttachOptions, fd: int, early_input: bytes
    ) -> StreamEnd:
        """Connect the client socket `fd` to a container's stdio, until the client leaves or the container ends.

        `run` says which start of the container is meant; 0 means the next one. `early_input` is input that has already
        been read from the socket.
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
        )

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
