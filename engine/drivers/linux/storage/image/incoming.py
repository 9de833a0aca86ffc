"""Bytes on their way in: archives, fed to a worker that unpacks them, and single files."""

from __future__ import annotations

import hashlib
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from engine.aggregates.values.ids import Digest
from engine.drivers.interfaces.build_trees import NewFile, Peer
from engine.drivers.interfaces.storage import Progress
from engine.drivers.linux.sandbox.launcher import PIPE
from engine.drivers.linux.storage.workers import Workers
from engine.errors import DriverError

Found = Callable[[dict[str, Any]], None]


async def feed(
    workers: Workers,
    task: str,
    fields: dict[str, Any],
    source: AsyncIterator[bytes],
    progress: Progress | None = None,
    found: Found | None = None,
) -> Any:
    """Feed a worker and read its reports at the same time. Returns its result. Raises the DriverError that it
    reported."""
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        if progress is not None:
            progress(done, 0)

    async with workers.start(task, fields, stdin=PIPE) as worker:
        outcome: Any = None
        trouble: DriverError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(worker.feed, source), name=f"feed {task}")
            try:
                outcome = await worker.outcome(advance, found)
            except DriverError as error:
                trouble = error  # raised outside the nursery, which would wrap it in a group
            nursery.cancel_scope.cancel()
        if trouble is not None:
            raise trouble
        return outcome


async def save(directory: str, file: NewFile, chunks: AsyncIterator[bytes]) -> Digest:
    """Write a new file as its bytes come. Returns the digest of its content. Raises OSError."""
    digest = hashlib.sha256()
    fd = os.open(f"{directory}/{file.name}", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    async with await trio.open_file(fd, "wb") as out:
        async for chunk in chunks:
            digest.update(chunk)
            await out.write(chunk)
        await out.flush()
        os.fchown(out.fileno(), file.uid, file.gid)
        os.fchmod(out.fileno(), file.mode)
        os.utime(out.fileno(), ns=(file.mtime_ns, file.mtime_ns))
    return Digest(f"sha256:{digest.hexdigest()}")


async def exchange(
    workers: Workers, task: str, fields: dict[str, Any], peer: Peer, progress: Progress | None = None
) -> Any:
    """Run a task that communicates with a remote peer: its stdin is a socket for both directions. Returns its result.
    Raises errors of the task and of the peer."""
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        if progress is not None:
            progress(done, 0)

    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)  # as far as the host allows
    outcome: Any = None
    trouble: DriverError | None = None
    with theirs:
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
        async with stream, trio.open_nursery() as nursery:
            spoken = trio.Event()

            async def speak() -> None:
                while data := await stream.receive_some(1 << 18):
                    await peer.send(bytes(data))
                spoken.set()

            nursery.start_soon(speak, name=f"{task} speaks")
            nursery.start_soon(_listen, stream, peer, name=f"{task} listens")
            try:
                outcome = await workers.run(task, fields, stdin=theirs.fileno(), on_progress=advance)
                theirs.shutdown(socket.SHUT_WR)
                await spoken.wait()
            except DriverError as error:
                trouble = error  # raised outside the nursery, which would wrap it in a group
            nursery.cancel_scope.cancel()
    if trouble is not None:
        raise trouble
    return outcome


async def _listen(stream: trio.SocketStream, peer: Peer) -> None:
    with suppress(trio.BrokenResourceError):
        while data := await peer.receive():
            await stream.send_all(data)
        await stream.send_eof()
