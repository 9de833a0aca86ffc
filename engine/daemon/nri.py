"""Runs the NRI plugins that the configuration asks for, and shows them the engine's containers (SYS-22)."""

from __future__ import annotations

import trio
from msgspec.structs import replace

from engine.aggregates.values.config import ContainerConfig, HostConfig
from engine.api.context import ApiContext
from engine.api.shapes.containers import status_of
from engine.config.daemon import NriConfig
from engine.daemon.listeners import close_listeners, open_listeners
from engine.drivers.ports.nri import NriContainer, NriPlugins
from engine.eventlog.vault import open_strings


class NriService:
    """See `ContainerAdjuster`."""

    def __init__(self, context: ApiContext, plugins: NriPlugins) -> None:
        self._context, self._plugins = context, plugins
        self._turn = trio.Lock()
        """No container passes while the plugins restart."""
        self._scope, self._running = trio.CancelScope(), trio.Lock()

    async def configure(self, config: NriConfig) -> None:
        async with self._turn:
            self._scope.cancel()
            async with self._running:
                self._scope = trio.CancelScope()
            if config.enable:
                await self._context.lasting.start(self._run, config, name="NRI")

    async def adjust(
        self, container_id: str, name: str, config: ContainerConfig, host: HostConfig
    ) -> tuple[ContainerConfig, HostConfig]:
        async with self._turn:
            wanted = await self._plugins.adjust(_shown(container_id, name, config, host))
        mounts = (*(host.mounts or ()), *wanted.mounts)
        return replace(config, env=wanted.env), replace(host, mounts=mounts or host.mounts)

    async def _run(self, config: NriConfig, task_status: trio.TaskStatus[None]) -> None:
        async with self._running:
            sockets = open_listeners([f"unix://{config.socket_path}"] if config.socket_path else [], group="")
            try:
                with self._scope:
                    await self._plugins.run(config, sockets, self._listing, task_status)
            finally:
                close_listeners(sockets)

    def _listing(self) -> list[NriContainer]:
        return [
            replace(
                _shown(state.container_id, state.name, state.config, state.host),
                env=tuple(open_strings(self._context.vault, state.env) or ()),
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
