"""Reports tasks that wait without end by name, and cancels them, so that one seed does not stop a run of thousands.

Uses trio's internals, because it must also cancel shielded scopes.
"""

from collections.abc import Callable, Iterator
from typing import Any

import trio


async def free_the_stuck(everything: trio.CancelScope, limit_s: float, tell: Callable[[str], None]) -> None:
    """After `limit_s`, report the waiting tasks and cancel `everything`, also through shields.

    Tasks that only wait for their children are not reported.
    """
    await trio.sleep(limit_s)
    root, myself = trio.lowlevel.current_root_task(), trio.lowlevel.current_task()
    assert root is not None
    waiting = [task for task in _tasks(root) if not task.child_nurseries and task is not myself]
    tell(f"never came to an end: {sorted(task.name for task in waiting)}")
    everything.cancel()
    for task in waiting:
        status: Any = task._cancel_status
        while status is not None:
            status._scope.shield, status = False, status._parent


def _tasks(task: trio.lowlevel.Task) -> Iterator[trio.lowlevel.Task]:
    yield task
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _tasks(child)
