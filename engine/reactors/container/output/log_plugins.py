"""Tells a log plugin when a run of a container begins and ends, and reads logs from it.

The supervisor's copier writes the output to the plugin's pipe.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Collection
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.state import ContainerState, with_log_secrets
from engine.aggregates.values.logging.subject import LogSubject
from engine.drivers.interfaces.logs import LogEntry, LogQuery, Logs
from engine.drivers.interfaces.plugins import LOG, Answer, PluginFiles, PluginRefused, Plugins
from engine.drivers.interfaces.runtime import LogSpec
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedTasks, log_failure
from engine.lib.errors import DriverError
from engine.lib.gocompat.rfc3339 import fixed_time_of
from engine.reactors.container.output.log_spec import log_spec

_ZERO_TIME = "0001-01-01T00:00:00Z"


class _Abilities(msgspec.Struct, frozen=True, rename="pascal"):
    read_logs: bool = False


class _Capabilities(Answer, frozen=True):
    cap: _Abilities = _Abilities()


class LogPlugins:
    """Calls Docker logging plugins to start and stop logging, and to read logs.

    Call `begin` once before any container is started.

    Args:
        built_in: The names of the log drivers that are not plugins.
    """

    def __init__(
        self, store: StateStore, built_in: Collection[str], plugins: Plugins, files: PluginFiles, logs: Logs
    ) -> None:
        self._store = store
        self._built_in = built_in
        self._plugins = plugins
        self._files = files
        self._logs = logs
        self._decoding = trio.CapacityLimiter(1)
        self._tasks: KeyedTasks

    def begin(self, nursery: trio.Nursery) -> None:
        """Resume watching the running containers that log to a plugin, so that the plugin is told when they exit."""
        self._tasks = KeyedTasks(nursery)
        for state in self._store.views.containers:
            if (state.alive or state.starting) and self.has_plugin(state):
                self._watch(state)

    @asynccontextmanager
    async def piped(self, state: ContainerState, log: LogSpec) -> AsyncIterator[LogSpec]:
        """Tell a container's logging plugin to start logging, and yield `log` with the pipe that the plugin reads.

        Start the container's process inside the block. If the log driver is not a plugin, `log` is yielded unchanged.

        Raises:
            DriverError: The plugin is missing, or refuses to start logging.
        """
        if not self.has_plugin(state):
            yield log
            return
        pipe, path_in_plugin = await self._pipe(state)
        self._watch(state)
        with self._files.opened(pipe):
            try:
                request = {"File": path_in_plugin, "Info": _info(log.subject)}
                await self._plugins.call(log.driver, "LogDriver.StartLogging", request, Answer)
            except DriverError as error:
                raise DriverError("start", f"failed to initialize logging driver: {error.message}") from error
            yield replace(log, pipe=pipe)

    async def read(self, state: ContainerState, query: LogQuery) -> AsyncGenerator[list[LogEntry]] | None:
        """Return a generator that reads a container's log entries from its logging plugin, in batches.

        Return None if the log driver is not a plugin, or if the plugin does not support reading. Raises DriverError.
        """
        if self.has_plugin(state):
            name = state.host.log_config.type
            with suppress(PluginRefused):
                if (await self._plugins.call(name, "LogDriver.Capabilities", {}, _Capabilities)).cap.read_logs:
                    return self._batches(state, query)
        return None

    async def _batches(self, state: ContainerState, query: LogQuery) -> AsyncGenerator[list[LogEntry]]:
        store = self._store
        decode = self._logs.plugin_decoder()
        unsealed = with_log_secrets(store.unsealed(state), store.vault.decrypt)
        log = log_spec(unsealed, env=store.env(state), folder="", hostname="")
        since, until = (fixed_time_of(ns) if ns else _ZERO_TIME for ns in (query.since_ns, query.until_ns))
        config = {"Since": since, "Until": until, "Tail": query.tail, "Follow": query.follow and state.alive}
        request = {"Info": _info(log.subject), "Config": config}
        streams = {"stdout": query.stdout, "stderr": query.stderr}
        async with aclosing(self._plugins.stream(log.driver, "LogDriver.ReadLogs", request)) as chunks:
            async for chunk in chunks:
                entries = await trio.to_thread.run_sync(decode, chunk, limiter=self._decoding)
                before_until = [entry for entry in entries if not query.until_ns or entry.time <= until]
                yield [entry for entry in before_until if entry.time >= since and streams.get(entry.stream)]
                if len(before_until) < len(entries):
                    return

    def has_plugin(self, state: ContainerState) -> bool:
        return state.host.log_config.type not in ("", "none", *self._built_in)

    async def _pipe(self, state: ContainerState) -> tuple[str, str]:
        plugin = await self._plugins.find(state.host.log_config.type, LOG, patient=True)
        return self._files.pipe(plugin, f"{state.container_id}-{state.run}")

    def _watch(self, state: ContainerState) -> None:
        def is_over(current: ContainerState) -> bool:
            return current.run != state.run or not (current.alive or current.starting)

        async def watch() -> None:
            await self._store.pump.until(CONTAINER, state.container_id, is_over)
            await log_failure(partial(self._stop, state), f"the log plugin of {state.name}")

        self._tasks.start((state.container_id, state.run), watch)

    async def _stop(self, state: ContainerState) -> None:
        pipe, path_in_plugin = await self._pipe(state)
        if await self._files.remove_pipe(pipe):
            await self._plugins.call(
                state.host.log_config.type, "LogDriver.StopLogging", {"File": path_in_plugin}, Answer
            )


def _info(subject: LogSubject) -> dict[str, object]:
    """Return the `Info` of a request. Source: moby daemon/logger/loginfo.go."""
    return {
        "Config": subject.config,
        "ContainerID": subject.container_id,
        "ContainerName": f"/{subject.name}",
        "ContainerEntrypoint": subject.path,
        "ContainerArgs": subject.args,
        "ContainerImageID": subject.image_id,
        "ContainerImageName": subject.image_name,
        "ContainerCreated": subject.created_at,
        "ContainerEnv": subject.env,
        "ContainerLabels": subject.labels,
        "DaemonName": "docker",
    }
