"""Runs the NRI plugins that the configuration asks for, and shows them the engine's containers."""

import socket
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.config.daemon import NriConfig
from engine.drivers.interfaces.nri import NriContainer, NriPlugins
from engine.eventlog.store import StateStore
from engine.planning.container.status import status_of

Listen = Callable[[str], AbstractContextManager[socket.socket]]
"""Opens a listening unix socket at a path, for the length of a block."""


class _StoppableTask:
    """A task that a reload ends."""

    def __init__(self) -> None:
        self._scope = trio.CancelScope()
        self._running = trio.Lock()

    async def run(
        self, work: Callable[[trio.TaskStatus[None]], Awaitable[None]], task_status: trio.TaskStatus[None]
    ) -> None:
        async with self._running:
            with trio.CancelScope() as self._scope:
                await work(task_status)

    async def stop(self) -> None:
        self._scope.cancel()
        async with self._running:
            pass


class NriManager:
    """The engine's side of the Node Resource Interface. Its driver is loaded when a configuration first enables it."""

    def __init__(
        self, store: StateStore, load_driver: Callable[[], NriPlugins] | None, nursery: trio.Nursery, listen: Listen
    ) -> None:
        self._store = store
        self._load_driver = load_driver
        self._nursery = nursery
        self._listen = listen
        self._plugins: NriPlugins | None = None
        self._restart_lock = trio.Lock()
        self._installed = _StoppableTask()
        self._listener = _StoppableTask()
        self._socket_path = ""

    async def configure(self, config: NriConfig) -> None:
        """Apply a configuration, and restart the NRI plugins that the engine launches itself.

        External plugins that have connected to the socket stay connected, unless its path changes or NRI is turned off.

        Raises:
            ConfigError: The socket cannot be opened, or a plugin does not start.
        """
        if self._plugins is None and config.enable and self._load_driver:
            self._plugins = self._load_driver()
        if self._plugins is None:
            return
        path = config.socket_path if config.enable else ""
        async with self._restart_lock:
            if path != self._socket_path:
                old_listener = self._listener
                self._listener = await self._start_listener(self._plugins, path)
                self._socket_path = path
                await old_listener.stop()
            await self._installed.stop()
            if config.enable:
                work = partial(self._plugins.run_installed, config, self._containers)
                await self._nursery.start(self._installed.run, work, name="NRI plugins")

    async def adjust(
        self, container_id: str, name: str, config: ContainerConfig, host: HostConfig
    ) -> tuple[ContainerConfig, HostConfig]:
        """Let the NRI plugins change a new container's environment and mounts, and return the resulting settings.

        Raises:
            DriverError: A plugin failed.
        """
        if self._plugins is None:
            return config, host
        async with self._restart_lock:
            pass  # not held any longer, or the requests for a plugin that hangs would wait one after the other
        adjustment = await self._plugins.adjust(_nri_container(container_id, name, config, host))
        mounts = (*(host.mounts or ()), *adjustment.mounts)
        return replace(config, env=adjustment.env), replace(host, mounts=mounts or host.mounts)

    async def _start_listener(self, plugins: NriPlugins, path: str) -> _StoppableTask:
        async def listen(task_status: trio.TaskStatus[None]) -> None:
            with self._listen(path) as listener:
                task_status.started()
                await plugins.accept(listener, self._containers)

        task = _StoppableTask()
        if path:
            await self._nursery.start(task.run, listen, name="NRI listener")
        return task

    def _containers(self) -> list[NriContainer]:
        return [
            replace(
                _nri_container(state.container_id, state.name, self._store.unsealed(state).config, state.host),
                env=tuple(self._store.env(state)),
                status=status_of(state),
                pid=state.pid,
            )
            for state in self._store.views.containers
        ]


def _nri_container(container_id: str, name: str, config: ContainerConfig, host: HostConfig) -> NriContainer:
    return NriContainer(
        container_id=container_id,
        name=name,
        labels=config.labels or {},
        annotations=host.annotations or {},
        args=tuple(config.cmd or ()),
        env=config.env or (),
    )
