"""SIGUSR1: writes the stacks of all trio tasks and threads to a file, to find out what hangs.

It contains only places in the code, never values, because those may be secrets. While a blocking call holds the event
loop, nothing is written until the call returns.

Source: moby daemon/debugtrap_unix.go, which also writes goroutines to the exec root.
"""

import faulthandler
import os
from collections.abc import Iterator

import trio

MODE = 0o600


def dump(folder: str, now_ns: int) -> str:
    """Write the stacks to a new file in the folder and return its path. Raises OSError."""
    path = f"{folder}/task-stacks-{now_ns}.log"
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, MODE)
    with open(fd, "w", encoding="utf-8") as file:
        file.writelines(task_stacks())
        file.write("\n")
        file.flush()
        faulthandler.dump_traceback(file)
    return path


def task_stacks() -> Iterator[str]:
    """Yield the lines for all tasks."""
    root = trio.lowlevel.current_root_task()
    if root is not None:
        yield from _lines(root, 0)


def _lines(task: trio.lowlevel.Task, depth: int) -> Iterator[str]:
    """Format a task and its children, each level indented further."""
    margin = "    " * depth
    yield f"{margin}task {task.name}\n"
    for frame, line in task.iter_await_frames():
        code = frame.f_code
        yield f'{margin}  File "{code.co_filename}", line {line}, in {code.co_qualname}\n'
    for nursery in task.child_nurseries:
        for child in sorted(nursery.child_tasks, key=lambda child_task: child_task.name):
            yield from _lines(child, depth + 1)
