"""The base of the state machines, and their random runs."""

import functools
from collections.abc import Callable
from typing import Any

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from tests.sampling import SEED, only_in_trial, sample_size
from tests.twin.twins import IS_SURVEY, DivergedError, Twins

trial = only_in_trial("twin")
"""Marks a test with random histories. The suite has only fixed ones, which call the steps of a machine directly."""


class TwinMachine(RuleBasedStateMachine):
    """One history, which begins with two empty daemons. Its rules have the decorator `step`.

    Attributes:
        times: How often each step is taken in a row. The history lists each time.
    """

    def __init__(self, twins: Twins) -> None:
        super().__init__()
        self.twins = twins
        self.has_diverged = False
        self.times = 1
        twins.clear()
        twins.counts["histories"] += 1


def recorded(method: Callable[..., None]) -> Callable[..., None]:
    """Make a method a step: it is recorded and repeated, and is skipped after the engines have diverged."""

    @functools.wraps(method)
    def run(machine: TwinMachine, *arguments: object, **keywords: object) -> None:
        words = [*map(repr, arguments), *(f"{name}={value!r}" for name, value in keywords.items())]
        for _ in range(machine.times):
            if machine.has_diverged:
                return
            machine.twins.history.append(f"machine.{method.__name__}({', '.join(words)})")
            machine.twins.counts["steps"] += 1
            try:
                method(machine, *arguments, **keywords)
            except DivergedError:
                machine.has_diverged = True
                machine.twins.counts["histories that diverged"] += 1

    return run


def step(**strategies: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Like hypothesis's `rule`, for a method that is `recorded`."""
    return lambda method: rule(**strategies)(recorded(method))


def explore(machine: Callable[[Twins], TwinMachine], twins: Twins, *, histories: int, steps: int) -> None:
    """Run random histories, and shrink the first one with a difference that is not on the list.

    ISHMAEL_SEED repeats a run, and ISHMAEL_SAMPLES overrides `histories`.

    Args:
        machine: The class of the machine.
        twins: The daemons.
        histories: How many to run.
        steps: The greatest length of one.
    """
    print(f"\nISHMAEL_SEED={SEED}, {twins.docker.program} {twins.peer_version}", flush=True)
    options = settings(
        max_examples=sample_size(histories),
        stateful_step_count=steps,
        database=None,
        phases=[Phase.generate] if IS_SURVEY else [Phase.generate, Phase.shrink],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    twins.counts.clear()
    twins.unlisted.clear()
    try:
        run_state_machine_as_test(seed(SEED)(lambda: machine(twins)), settings=options)
    finally:
        print(", ".join(f"{count} {unit}" for unit, count in twins.counts.items()))
    assert not twins.unlisted, f"{len(twins.unlisted)} kinds of difference are not in differences.toml"
