"""Combines the reactors of containers: life cycle, execs, health, names and keys."""

from __future__ import annotations

from collections.abc import Callable

import trio

from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.runtime import Exit
from engine.operations.container.networking.sandbox import ContainerNetwork
from engine.operations.container.oci_process import Processes
from engine.operations.container.volume_mounts import VolumeMounts
from engine.operations.context import EngineContext
from engine.reactors.container.exec import ExecReactor
from engine.reactors.container.health import HealthReactor
from engine.reactors.container.key_erasure import KeyReactor
from engine.reactors.container.pause import PauseHandler
from engine.reactors.container.reactor import ContainerReactor
from engine.reactors.container.start import StartHandler
from engine.reactors.container.stop import StopHandler


class ContainerReactorGroup:
    """Run after reconciliation."""

    def __init__(
        self,
        context: EngineContext,
        network: ContainerNetwork,
        mounts: VolumeMounts,
        handle_step_exit: Callable[[Exit], bool],
    ) -> None:
        """handle_step_exit: handles the exit of a build step's process, which belongs to no container.
        Returns whether it was one."""
        processes = Processes(context, network.legacy_links)
        self.health = HealthReactor(context, processes)
        self.execs = ExecReactor(context, processes)
        self._names = network.names
        self._starts = StartHandler(context, network, processes)
        self.log_plugins = self._starts.log_plugins
        freezes = PauseHandler(context)
        ends = StopHandler(context, network, freezes, self._exec_ended, handle_step_exit)
        self._lifecycle = ContainerReactor(context, network, mounts, self._starts, freezes, ends)
        self.removal_delay = self._lifecycle.removal_delay
        self.booted = self._lifecycle.booted
        self._keys = KeyReactor(context)

    def configure(self, config: DaemonConfig) -> None:
        """Apply a reloaded configuration to starts from now on."""
        self._starts.configure(config)

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Execute the effects that all containers require now, then follow the log from `after`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._names.follow, after, name="names")
            self.log_plugins.begin(nursery)
            for reactor in (self.execs, self._lifecycle, self.health, self._keys):
                await nursery.start(reactor.run, after)
            task_status.started()

    def _exec_ended(self, exited: Exit) -> None:
        self.health.ended(exited)
        self.execs.ended(exited)
