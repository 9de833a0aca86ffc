"""Background tasks that last as long as a block."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio


@asynccontextmanager
async def background_nursery() -> AsyncIterator[trio.Nursery]:
    """Yield a nursery for a context manager, whose caller expects the errors of its own block outside any group.

    Such an error cancels the tasks. The errors of the tasks are raised in a group, as usual.
    """
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        try:
            yield nursery
        except Exception as error:
            failure = error
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


@asynccontextmanager
async def cancelled_at_exit() -> AsyncIterator[trio.Nursery]:
    """Yield a `background_nursery` whose tasks are cancelled when the block ends."""
    async with background_nursery() as nursery:
        try:
            yield nursery
        finally:
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def running_service(run: Callable[[trio.TaskStatus[None]], Awaitable[None]]) -> AsyncIterator[None]:
    """Run a task on which the block depends, and cancel it only after the block has ended.

    A cancellation from outside reaches the block first, so its tasks can use the service while they clean up.

    Args:
        run: Reports when it is ready, as for `Nursery.start`, and then runs until it is cancelled.
    """
    scope = trio.CancelScope()

    async def run_in_scope(task_status: trio.TaskStatus[None]) -> None:
        with scope:
            await run(task_status)

    async with trio.open_nursery() as nursery:
        await nursery.start(run_in_scope, name=run)
        scope.shield = True
        try:
            await trio.lowlevel.checkpoint_if_cancelled()  # A cancellation may have come before the shield.
            yield
        finally:
            scope.cancel()
