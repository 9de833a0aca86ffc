"""Runs the NRI plugins that the configuration asks for, and shows them the engine's containers (SYS-22)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.api.context import ApiContext
from engine.api.serializers.containers import status_of
from engine.config.daemon import NriConfig
from engine.daemon.listeners import close_listeners, open_listeners
from engine.drivers.interfaces.nri import NriContainer, NriPlugins
from engine.eventlog.vault import decrypt_strings


class _Task:
    """Work that a reload ends."""

    def __init__(self) -> None:
        self._scope, self._running = trio.CancelScope(), trio.Lock()

    async def run(
        self, work: Callable[[trio.TaskStatus[None]], Awaitable[None]], task_status: trio.TaskStatus[None]
    ) -> None:
        async with self._running:
            with trio.CancelScope() as self._scope:
                await work(task_status)

    async def end(self) -> None:
        self._scope.cancel()
        async with self._running:
            pass


class NriManager:
    """See `ContainerAdjuster`."""

    def __init__(self, context: ApiContext, plugins: NriPlugins) -> None:
        self._context, self._plugins = context, plugins
        self._turn = trio.Lock()
        """No container passes while the plugins restart."""
        self._installed, self._listener, self._socket_path = _Task(), _Task(), ""

    async def configure(self, config: NriConfig) -> None:
        nursery, path = self._context.lasting, config.socket_path if config.enable else ""
        async with self._turn:
            if path != self._socket_path:
                former, self._listener = self._listener, await self._listening(path)
                self._socket_path = path
                await former.end()
            await self._installed.end()
            if config.enable:
                work = partial(self._plugins.run_installed, config, self._listing)
                await nursery.start(self._installed.run, work, name="NRI plugins")

    async def adjust(
        self, container_id: str, name: str, config: ContainerConfig, host: HostConfig
    ) -> tuple[ContainerConfig, HostConfig]:
        async with self._turn:
            pass  # not held meanwhile, or the requests for a plugin that hangs would wait one after the other
        wanted = await self._plugins.adjust(_shown(container_id, name, config, host))
        mounts = (*(host.mounts or ()), *wanted.mounts)
        return replace(config, env=wanted.env), replace(host, mounts=mounts or host.mounts)

    async def _listening(self, path: str) -> _Task:
        async def listen(task_status: trio.TaskStatus[None]) -> None:
            sockets = open_listeners([f"unix://{path}"], group="")
            try:
                task_status.started()
                await self._plugins.accept(sockets[0], self._listing)
            finally:
                close_listeners(sockets)

        task = _Task()
        if path:
            await self._context.lasting.start(task.run, listen, name="NRI listener")
        return task

    def _listing(self) -> list[NriContainer]:
        return [
            replace(
                _shown(state.container_id, state.name, state.config, state.host),
                env=tuple(decrypt_strings(self._context.vault, state.env) or ()),
                status=status_of(state),
                pid=state.pid,
            )
            for state in self._context.views.containers
        ]


def _shown(container_id: str, name: str, config: ContainerConfig, host: HostConfig) -> NriContainer:
    return NriContainer(
        container_id=container_id,
        name=name,
        labels=config.labels or {},
        annotations=host.annotations or {},
        args=tuple(config.cmd or ()),
        env=config.env or (),
    )
