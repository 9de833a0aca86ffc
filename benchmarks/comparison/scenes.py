"""Times shell commands as a user types them. commands.py has the table of commands."""

import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from benchmarks.comparison.engines import Engine
from benchmarks.comparison.timing import Samples, time_ms, wait_until_idle


class Case(NamedTuple):
    """One line of the results.

    Attributes:
        command: The shell command that is timed. `Engine.shell` describes its environment.
        detail: What the title adds to the command, such as the size of the input.
        before: Prepares each round, and is not timed.
        after: Checks the result or cleans up, and is not timed.
        shown: The title's text in place of the command.
    """

    command: str
    detail: str = ""
    before: str = ""
    after: str = ""
    shown: str = ""

    @property
    def title(self) -> str:
        name = self.shown or f"`{self.command.partition(' >')[0].replace('$IMAGE', 'IMAGE')}`"
        return f"{name}, {self.detail}" if self.detail else name


class Scene(NamedTuple):
    """Cases that share an engine's contents. Each round runs them in order, so a case may rely on the one before.

    Attributes:
        prepare: Fills a new engine.
        is_own: Whether only Ishmael has these commands.
        settles: Whether each case waits for the work that the ones before have left in the background.
    """

    prepare: Callable[[Engine], None]
    cases: tuple[Case, ...]
    rounds: int
    is_own: bool = False
    settles: bool = False

    def work(self, engine: Engine) -> Iterator[Samples]:
        """Yield the time of one case after the other, so that the engines take turns for each."""
        if engine.is_podman or (self.is_own and not engine.checkout):
            yield from itertools.repeat({})
        self.prepare(engine)
        yield {}
        for case in itertools.cycle(self.cases):
            if case.before:
                engine.shell(case.before)
            if self.settles:
                wait_until_idle(3)
            elapsed_ms = time_ms(engine.shell, case.command)
            if case.after:
                engine.shell(case.after)
            yield {case.title: elapsed_ms}
