"""ishmaeld whose tasks can be made to fail from outside: `python -m tests.support.breaking`, and its client.

It listens on the unix socket in ISHMAEL_BREAKING. `tasks` lists every task of the engine, with the names of its
parents. `break NUMBER` raises an error at the position where that task waits.
"""

import json
import os
import socket
import sys
from collections.abc import Callable, Iterator
from itertools import pairwise
from types import FrameType
from typing import Any

import msgspec
import trio
from outcome import Error

from engine import __main__
from engine.daemon import bootstrap
from tests.deadlines import DEADLINE_S
from tests.support.engine import Engine

VARIABLE = "ISHMAEL_BREAKING"


class UnexpectedError(Exception):
    """An error that no code expects."""


class SeenTask(msgspec.Struct, frozen=True):
    """A task of a running engine.

    Attributes:
        name: The names of its parents and itself.
        waits: The positions where it waits, innermost last.
        number: Identifies it for `break_task`.
    """

    number: int
    name: str
    waits: tuple[str, ...]

    @property
    def only_holds_others(self) -> bool:
        """Whether it only waits for the end of a nursery, and has no code of its own that could fail."""
        return "_nested_child_finished" in self.waits


class BreakableEngine(Engine):
    module = "tests.support.breaking"

    @property
    def process_environment(self) -> dict[str, str]:
        return {**os.environ, VARIABLE: str(self.root / "breaking.sock")}

    def tasks(self) -> list[SeenTask]:
        return [SeenTask(number, name, tuple(waits)) for number, name, waits in self._tell("tasks")]

    def break_task(self, number: int) -> bool:
        """Return False for a task that cannot be woken, because it waits for a thread, is idle or has ended."""
        return bool(self._tell(f"break {number}"))

    def _tell(self, line: str) -> Any:
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(DEADLINE_S)
            client.connect(str(self.root / "breaking.sock"))
            client.sendall(line.encode() + b"\n")
            with client.makefile() as answer:
                return json.loads(answer.read())


async def _serve(main: trio.lowlevel.Task) -> None:
    with trio.socket.socket(socket.AF_UNIX) as listening:
        path = os.environ[VARIABLE]
        if os.path.exists(path):
            os.unlink(path)
        await listening.bind(path)
        listening.listen()
        while True:
            client, _ = await listening.accept()
            with client:
                verb, _, number = (await client.recv(100)).decode().partition(" ")
                tasks = {id(task): (task, name) for task, name in _below(main, "")}
                answer: object
                if verb.strip() == "tasks":
                    answer = [(key, name, list(_waits(task))) for key, (task, name) in tasks.items()]
                else:
                    answer = int(number) in tasks and _break(tasks[int(number)][0])
                await trio.SocketStream(client).send_all(json.dumps(answer).encode())


def _below(task: trio.lowlevel.Task, path: str) -> Iterator[tuple[trio.lowlevel.Task, str]]:
    name = f"{path}/{task.name.removeprefix('engine.')}"
    yield task, name
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _below(child, name)


def _waits(task: trio.lowlevel.Task) -> Iterator[str]:
    for frame, _ in task.iter_await_frames():
        assert isinstance(frame, FrameType)
        yield frame.f_code.co_name


def _is_working(task: trio.lowlevel.Task) -> bool:
    """Return False while a task only waits for its children, or for its restart after an earlier error."""
    waits = list(_waits(task))
    return "_nested_child_finished" not in waits and ("supervise", "sleep") not in pairwise(waits)


def _break(task: trio.lowlevel.Task) -> bool:
    """Cancel the wait like trio does, and raise the error in its place."""
    error = UnexpectedError("raised by a test")
    if task._abort_func is None or not _is_working(task):
        return False

    def raise_it() -> None:
        raise error

    abort: Callable[[Callable[[], None]], trio.lowlevel.Abort] = task._abort_func
    if abort(raise_it) is not trio.lowlevel.Abort.SUCCEEDED:
        return False
    trio.lowlevel.reschedule(task, Error(error))
    return True


def main() -> int:
    run = bootstrap.run

    async def breakable(*arguments: Any) -> None:
        trio.lowlevel.spawn_system_task(_serve, trio.lowlevel.current_task())
        await run(*arguments)

    bootstrap.run = breakable
    return __main__.main()


if __name__ == "__main__":
    sys.exit(main())
