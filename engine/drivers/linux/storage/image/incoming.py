"""Streams incoming bytes: archives to a worker that unpacks them, and single files to the disk."""

import hashlib
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial

import trio

from engine.aggregates.values.ids import Digest
from engine.drivers.interfaces.build_trees import NewFile, Peer
from engine.drivers.interfaces.storage import Progress
from engine.drivers.linux.sandbox.launcher import PIPE, Call, OnFound
from engine.drivers.linux.storage.workers import Workers
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError


async def feed[T](
    workers: Workers,
    call: Call[T],
    source: AsyncIterator[bytes],
    progress: Progress | None = None,
    on_found: OnFound | None = None,
) -> T:
    """Run a task with `source` as its input, and return its result. Raises the DriverError that it reports."""
    async with workers.start(call, stdin=PIPE) as worker:
        failure: DriverError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(worker.feed, source), name=f"feed {call.task.name}")
            try:
                outcome = await worker.outcome(_counter(progress), on_found)
            except DriverError as error:
                failure = error  # raised outside the nursery, which would wrap it in a group
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure
        return outcome


async def save(directory: str, file: NewFile, chunks: AsyncIterator[bytes]) -> Digest:
    """Write a new file as its bytes come. Returns the digest of its content. Raises OSError."""
    digest = hashlib.sha256()
    fd = await on_disk(os.open, f"{directory}/{file.name}", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    async with await trio.open_file(fd, "wb") as out:
        async for chunk in chunks:
            digest.update(chunk)
            await out.write(chunk)
        await out.flush()
        await on_disk(os.fchown, fd, file.uid, file.gid)
        await on_disk(os.fchmod, fd, file.mode)
        await on_disk(os.utime, fd, ns=(file.mtime_ns, file.mtime_ns))
    return Digest(f"sha256:{digest.hexdigest()}")


async def exchange[T](workers: Workers, call: Call[T], peer: Peer, progress: Progress | None = None) -> T:
    """Run a task whose stdin is a socket to a remote peer, and return its result. Raises the errors of both."""
    engine_end, worker_end = socket.socketpair()
    engine_end.setblocking(False)
    engine_end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)  # as far as the host allows
    failure: DriverError | None = None
    with worker_end:
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(engine_end))
        async with stream, trio.open_nursery() as nursery:
            all_sent = trio.Event()

            async def forward_to_peer() -> None:
                while data := await stream.receive_some(1 << 18):
                    await peer.send(bytes(data))
                all_sent.set()

            nursery.start_soon(forward_to_peer, name=f"{call.task.name} to peer")
            nursery.start_soon(_forward_to_worker, stream, peer, name=f"{call.task.name} from peer")
            try:
                outcome = await workers.run(call, stdin=worker_end.fileno(), on_progress=_counter(progress))
                worker_end.shutdown(socket.SHUT_WR)
                await all_sent.wait()
            except DriverError as error:
                failure = error  # raised outside the nursery, which would wrap it in a group
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return outcome


def _counter(progress: Progress | None) -> Callable[[int], None]:
    """Return a function that adds up the sizes that a worker reports, and passes the sum to `progress`."""
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        if progress is not None:
            progress(done, 0)

    return advance


async def _forward_to_worker(stream: trio.SocketStream, peer: Peer) -> None:
    with suppress(trio.BrokenResourceError):
        while data := await peer.receive():
            await stream.send_all(data)
        await stream.send_eof()
