"""Tests a sample of mutants, prints those that no test catches, and fails if they are too many."""

import argparse
import contextlib
import os
import queue
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from tests.mutants.mutant import Mutant
from tests.mutants.runner import Costs, catch, choose_tests, find_tests
from tests.mutants.sample import draw
from tests.support.checkout import OUTPUT, ROOT, copy_of_checkout

GOAL = 0.85
RESULTS = OUTPUT / "mutants.json"
EQUIVALENT = Path(__file__).with_name("equivalent.txt")
CANDIDATES = ("tests/unit", "tests/simulation", "tests/architecture/test_lifecycles.py")
"""The tests that run the code without a real engine. Coverage decides which of them are tried on a mutant."""
ENVIRONMENT = {"PYTHONHASHSEED": "0", "ISHMAEL_SEED": "0", "ISHMAEL_SAMPLES": "0"}
"""Gives the tests the seeds and samples of the suite. Those of the trial are meant for the mutants."""


class Result(msgspec.Struct):
    """A mutant, the tests that were chosen for it, and what has caught it."""

    mutant: Mutant
    tests: Costs = {}
    caught_by: str | None = None


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("tests", nargs="*", default=CANDIDATES, help="the tests that may catch a mutant")
    parser.add_argument("--count", type=int, default=200, help="the size of the sample")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--survivors", action="store_true", help="test only the survivors of the last run again")
    options = parser.parse_args()
    os.chdir(ROOT)
    os.environ.update(ENVIRONMENT)
    if options.survivors:
        results = list(_last_results())
    else:
        results = [Result(mutant) for mutant in draw(options.count, options.seed)]
    pending = [result for result in results if result.caught_by is None]
    _save(results)
    reaching = find_tests([result.mutant for result in pending], options.tests)
    for result in pending:
        result.tests = choose_tests(result.mutant, reaching[result.mutant.name])
    try:
        _test([result for result in pending if result.tests], options.jobs)
    finally:
        _save(results)
    return 0 if _report(results) >= GOAL else 1


def _last_results() -> Iterator[Result]:
    for result in msgspec.json.decode(RESULTS.read_bytes(), type=list[Result]):
        if mutant := result.mutant.located(ROOT):
            yield msgspec.structs.replace(result, mutant=mutant)
        else:
            print(f"{result.mutant.name} leaves the sample, because its code in {result.mutant.path} is gone")


def _save(results: list[Result]) -> None:
    OUTPUT.mkdir(exist_ok=True)
    RESULTS.write_bytes(msgspec.json.format(msgspec.json.encode(results)))


def _test(results: list[Result], jobs: int) -> None:
    copies: queue.SimpleQueue[Path] = queue.SimpleQueue()

    def test(result: Result) -> None:
        copy = copies.get()
        try:
            result.caught_by = catch(result.mutant, result.tests, copy)
        finally:
            copies.put(copy)
        print(result.mutant.name, f"caught by {result.caught_by}" if result.caught_by else "survived", flush=True)

    with contextlib.ExitStack() as stack:
        for _ in range(jobs):
            copies.put(stack.enter_context(copy_of_checkout()))
        with ThreadPoolExecutor(jobs) as pool:
            list(pool.map(test, results))


def _report(results: list[Result]) -> float:
    """Print the survivors and the totals. Return the share of caught mutants, in which equivalent ones are not."""
    equivalent = {line.split()[0] for line in EQUIVALENT.read_text().splitlines() if line[:1].isalnum()}
    survivors = [result for result in results if result.caught_by is None]
    unexplained = [result for result in survivors if result.mutant.name not in equivalent]
    for result in unexplained:
        reason = f"{len(result.tests)} tests pass" if result.tests else "no test reaches it"
        print(f"\n{result.mutant.describe()}\n  ({reason})")
    caught = len(results) - len(survivors)
    share = caught / len(results)
    print(
        f"\n{caught} of {len(results)} mutants are caught ({share:.1%}, the goal is {GOAL:.0%}); "
        f"{len(survivors) - len(unexplained)} are equivalent, and {len(unexplained)} need a test"
    )
    return share


if __name__ == "__main__":
    sys.exit(main())
