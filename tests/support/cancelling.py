"""Cancels an operation at each place where the engine waits for it, one place after the other."""

from collections.abc import Awaitable, Callable

import trio

Place = tuple[tuple[str, int], ...]
"""The lines of the engine's operations on the stack of a waiting task, and the line of the function that they call."""
_FOLDERS = ("/engine/reactors/", "/engine/operations/", "/engine/builder/")


class _Canceller(trio.abc.Instrument):
    """Cancels its scope when a task waits at a place that is not in `seen`."""

    def __init__(self, seen: set[Place]) -> None:
        self._seen = seen
        self.scope = trio.CancelScope()
        self.place: Place = ()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if self.place or task.coro.cr_frame is None:
            return
        lines = [(frame.f_code.co_filename, line) for frame, line in task.iter_await_frames() if frame]
        engine_frames = [number for number, (file, _) in enumerate(lines) if any(folder in file for folder in _FOLDERS)]
        if engine_frames and (place := tuple(lines[engine_frames[0] : engine_frames[-1] + 2])) not in self._seen:
            self._seen.add(place)
            self.place = place
            self.scope.cancel()


async def cancel_everywhere(operation: Callable[[], Awaitable[object]], check: Callable[[], Awaitable[None]]) -> int:
    """Repeat `operation` and `check` until the operation meets no new place. Return the number of places."""
    seen: set[Place] = set()
    while True:
        canceller = _Canceller(seen)
        trio.lowlevel.add_instrument(canceller)
        try:
            with canceller.scope:
                await operation()
        finally:
            trio.lowlevel.remove_instrument(canceller)
        try:
            await check()
        except Exception as failure:
            failure.add_note(f"cancelled at {canceller.place}")
            raise
        if not canceller.place:
            return len(seen)
