"""Implements `Checkpoints`. The supervisor runs the OCI runtime, which runs CRIU (server/external_runs.py).

CRIU writes by path and as root, so it only ever writes below the data root. checkpoint_copies.py does the rest.
"""

import contextlib
import itertools
import logging
import math
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.storage import ContainerFolders
from engine.drivers.linux.host import listing, user_paths
from engine.drivers.linux.runtime import descendants
from engine.drivers.linux.runtime.checkpoint_copies import CheckpointCopy
from engine.drivers.linux.runtime.driver import LinuxRuntime
from engine.drivers.linux.storage.errors import as_driver_error
from engine.lib.errors import DriverError
from engine.lib.files import exists, has_entry
from engine.lib.removal import remove_path

logger = logging.getLogger("ishmael.runtime")
_ACCESS_S_MIN = 60


class LinuxCheckpoints:
    """Saves and removes checkpoints. `timeout_s` limits a dump, and each access to a folder."""

    def __init__(self, runtime: LinuxRuntime, folders: ContainerFolders, timeout_s: int) -> None:
        self._runtime = runtime
        self._folders = folders
        self._timeout_s = timeout_s

    async def exists(self, container_id: ContainerID, checkpoint: Checkpoint) -> bool:
        return await self._in_thread(partial(has_entry, checkpoint.path(self._folders.path(container_id))))

    async def save(self, container_id: ContainerID, run: int, checkpoint: Checkpoint, *, exits: bool) -> None:
        if not checkpoint.directory:
            await self._dump(container_id, run, checkpoint, exits=exits)
            return
        copy = CheckpointCopy(container_id, checkpoint)
        staged = Checkpoint(name=f".{run}-{checkpoint.name}")
        source = Path(staged.path(self._folders.path(container_id)))
        try:
            if not await self._in_thread(copy.prepare, checkpoint.directory):
                await self._dump(container_id, run, staged, exits=exits)
                await self._in_thread(
                    partial(copy.write, source, trio.from_thread.check_cancelled), checkpoint.directory
                )
        except DriverError as error:
            if not await self.exists(container_id, staged):
                raise
            # The processes may have ended, and this is all that is left of them.
            location = await self._in_thread(partial(_keep, source, checkpoint.name))
            raise DriverError("checkpoint", f"{error.message}; the checkpoint is in {location} instead") from error
        await self._discard(container_id, staged)

    async def remove(self, container_id: ContainerID, checkpoint: Checkpoint) -> None:
        if checkpoint.directory:
            await self._in_thread(CheckpointCopy(container_id, checkpoint).remove, checkpoint.directory)
        elif await self.exists(container_id, checkpoint):
            await self._in_thread(partial(remove_path, checkpoint.path(self._folders.path(container_id))))

    async def _dump(self, container_id: ContainerID, run: int, checkpoint: Checkpoint, *, exits: bool) -> None:
        folder = self._folders.path(container_id)
        draft = Checkpoint(name=f".{container_id}")
        killed = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                self._kill_when_late, container_id, draft.path(folder), killed, name="deadline of a dump"
            )
            try:
                await self._runtime.checkpoint(
                    container_id, run, draft.path(folder), checkpoint.path(folder), exits=exits
                )
            except DriverError as error:
                failure = error
            else:
                return
            finally:
                nursery.cancel_scope.cancel()
        if killed.is_set():
            message = f"the checkpoint timed out after {self._timeout_s} s (--checkpoint-timeout)"
            failure = DriverError("checkpoint", f"{message}; the container may need a restart")
            with contextlib.suppress(DriverError):
                await self._runtime.thaw(container_id)  # CRIU freezes the cgroup
        await self._discard(container_id, draft)
        raise failure

    async def _discard(self, container_id: ContainerID, leftover: Checkpoint) -> None:
        """Delete a leftover. A failure does not change the outcome: the folder then goes with its container."""
        try:
            await self.remove(container_id, leftover)
        except DriverError as error:
            logger.warning("cannot remove an incomplete checkpoint: %s", error.message)

    async def _kill_when_late(self, container_id: str, draft: str, killed: trio.Event) -> None:
        while True:
            await trio.sleep(self._timeout_s)
            for pid in await trio.to_thread.run_sync(_runtime_pids, container_id, draft):
                killed.set()
                await descendants.kill(pid)

    async def _in_thread[T](self, work: Callable[[], T], directory: str = "") -> T:
        """Run blocking work. If it touches a user's `directory`, that may be on a share that does not answer."""
        with trio.move_on_after(max(self._timeout_s, _ACCESS_S_MIN)), as_driver_error("checkpoint"):
            if directory:
                return await user_paths.run_apart(directory, work, math.inf)
            return await trio.to_thread.run_sync(work, abandon_on_cancel=True)
        raise DriverError("checkpoint", "copying the checkpoint's folder timed out (--checkpoint-timeout)")


def _keep(staged: Path, name: str) -> Path:
    """Make a checkpoint one of the container's own, under a name that is free."""
    places = (staged.with_name(f"{name}-{number}") for number in itertools.count(1))
    return staged.rename(next(place for place in places if not exists(place)))


def _runtime_pids(container_id: str, draft: str) -> list[int]:
    """Return the processes of the OCI runtime that write to a folder.

    The supervisor's shell around them is not among them: it must be able to flush and rename a complete dump.
    """

    def writes_draft(pid: int) -> bool:
        if not os.readlink(f"/proc/{pid}/cwd").endswith(f"/bundles/{container_id}"):
            return False
        command_line = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes())
        return f"\0--image-path\0{draft}\0" in command_line and not command_line.startswith("/bin/sh\0-c\0")

    return [pid for pid, writes in listing.read_processes(writes_draft).items() if writes]
