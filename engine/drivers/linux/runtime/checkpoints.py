"""The port Checkpoints. The supervisor runs the OCI runtime, which runs CRIU (supervisor/foreign_runs.py)."""

from __future__ import annotations

import contextlib
import os
import shutil

import trio

from engine.drivers.linux.runtime.driver import LinuxRuntime
from engine.drivers.linux.storage.errors import as_port_error
from engine.errors import PortError


class LinuxCheckpoints:
    def __init__(self, runtime: LinuxRuntime) -> None:
        self._runtime = runtime

    async def exists(self, path: str) -> bool:
        return await trio.to_thread.run_sync(os.path.lexists, path)

    async def save(self, container_id: str, run: int, path: str, *, exits: bool) -> None:
        draft = f"{os.path.dirname(path)}/.{container_id}"
        try:
            await self._runtime.checkpoint(container_id, run, draft, path, exits=exits)
        except PortError:
            await self.remove(draft)
            raise

    async def remove(self, path: str) -> None:
        with as_port_error("remove a checkpoint"), contextlib.suppress(FileNotFoundError):
            await trio.to_thread.run_sync(shutil.rmtree, path)
