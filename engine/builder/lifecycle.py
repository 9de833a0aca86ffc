"""The life cycle of a build.

A build is in the log before anything is done for it. However it ends, its end is recorded and its temporary snapshots
are discarded when the last build of its client's command has ended.
"""

from collections.abc import AsyncIterator, Callable, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from engine.aggregates.builder.build import BeginBuild, ReportBuildFailed
from engine.aggregates.decider import Cause, Command
from engine.builder.build import Build, ClientCommand, Settings
from engine.builder.documents.redaction import shortened, without_arguments, without_values
from engine.builder.progress import Progress
from engine.builder.session.source_cache import SourceCache
from engine.builder.worker import Worker
from engine.drivers.interfaces.build_trees import BuildTrees
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, most_relevant_error
from engine.reactors.image.content.staging import StagingArea


class BuildLifecycle:
    """Starts, cancels and ends builds.

    Args:
        schedule_sweep: Starts the removal of unused snapshots in the background.

    Attributes:
        worker: On which the builds run.
    """

    def __init__(
        self,
        store: StateStore,
        trees: BuildTrees,
        worker: Worker,
        staging: StagingArea,
        source_cache: SourceCache,
        schedule_sweep: Callable[[], None],
    ) -> None:
        self._store = store
        self._trees = trees
        self._staging = staging
        self._source_cache = source_cache
        self._schedule_sweep = schedule_sweep
        self.worker = worker
        self._active: list[Build] = []
        self._commands: dict[Hashable, ClientCommand] = {}
        self._cancel_scopes: dict[str, trio.CancelScope] = {}
        """The scopes of builds by the client's id, for `/build/cancel`."""

    def in_use(self) -> set[Build]:
        """Return the builds whose snapshots must stay: all of each command that has not ended."""
        return {build for command in self._commands.values() for build in command.builds}

    def cancel(self, client_id: str) -> None:
        """Cancel a build by the id that its client chose. Nothing happens if there is none."""
        scope = self._cancel_scopes.get(client_id)
        if scope is not None:
            scope.cancel()

    @asynccontextmanager
    async def open_build(
        self,
        settings: Settings,
        cause: Cause,
        *,
        frontend: str,
        options: Mapping[str, str],
        names: Sequence[str],
        client_id: str = "",
        reference: str = "",
        command_id: Hashable = None,
        is_recorded: bool = True,
        progress: Progress | None = None,
    ) -> AsyncIterator[Build]:
        """Record a build in the log, and its end after the block.

        Args:
            settings: What the client asks for besides the graph.
            cause: The request that started it.
            frontend: The frontend's name; "" if the client sent a graph.
            options: The frontend's options. Values that may be secret are not recorded.
            names: The names for the image.
            client_id: The id with which the client can cancel it.
            reference: The build's name in the history of builds.
            command_id: Equal for the builds of one command of a client; None for a build that shares with no other.
            is_recorded: False for a client's query in the form of a build.
            progress: Receives the progress; None for a new one.
        """
        begin = BeginBuild(
            build_id=self._store.entropy.hex_id(),
            at=self._store.clock.now_ns(),
            frontend=frontend,
            options=without_values(options),
            names=tuple(names),
            reference=reference or client_id,
        )
        async with self._staging.hold() as hold:
            build = Build(begin.build_id, cause, settings, hold, progress)
            build.command = ClientCommand(id=command_id or build.build_id, started_at=begin.at)
            build.options = options
            build.reference = begin.reference or begin.build_id
            await self._record(build, begin, is_recorded=is_recorded)
            async with self._running(build, client_id, is_recorded=is_recorded):
                yield build

    @asynccontextmanager
    async def _running(self, build: Build, client_id: str, *, is_recorded: bool) -> AsyncIterator[None]:
        command = build.command = self._commands.setdefault(build.command.id, build.command)
        command.builds.append(build)
        self._active.append(build)
        scope = trio.CancelScope()
        if client_id:
            self._cancel_scopes[client_id] = scope
        try:
            with scope:
                yield
            if scope.cancelled_caught:
                _raise_cancelled()
            now = self._store.clock.now_ns()
            finished = build.finished(now)
            await self._record(build, finished, is_recorded=is_recorded)
        except BaseException as error:
            if is_recorded:
                with trio.CancelScope(shield=True):
                    await self._store.record_outcome(self._failed(build, error, scope), cause=build.cause)
            raise
        finally:
            self._cancel_scopes.pop(client_id, None)
            self._active.remove(build)
            if not any(other.command is command for other in self._active):
                with trio.CancelScope(shield=True):
                    await self._end(command)
            if is_recorded or build.vertices:
                self._schedule_sweep()  # replaced results, and what could not be discarded

    async def _end(self, command: ClientCommand) -> None:
        del self._commands[command.id]
        command.steps.clear()  # Without these cycles, the builds are freed at once.
        while command.builds:
            build = command.builds.pop()
            with suppress(DriverError):  # the sweep tries again.
                await self._source_cache.release(build)
                for snapshot in build.temporary:
                    await self._trees.discard(snapshot)

    async def _record(self, build: Build, command: Command, *, is_recorded: bool) -> None:
        if is_recorded:
            with trio.CancelScope(shield=True):
                await self._store.log.execute(command, cause=build.cause)

    def _failed(self, build: Build, error: BaseException, scope: trio.CancelScope) -> ReportBuildFailed:
        failure = most_relevant_error(error)
        cancelled = scope.cancelled_caught or isinstance(failure, trio.Cancelled)
        message = "cancelled by the client" if cancelled else str(failure) or type(failure).__name__
        return ReportBuildFailed(
            build_id=build.build_id,
            at=self._store.clock.now_ns(),
            error=shortened(without_arguments(message, build.options)),
            cancelled=cancelled,
        )


def _raise_cancelled() -> None:
    """`/build/cancel` was called: the waiting client gets the reason."""
    raise DriverError("build", "build cancelled")
