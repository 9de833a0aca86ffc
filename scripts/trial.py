"""`make trial`: lists the trials of tests/trials.toml, or runs one within a budget. Uses only the standard library.

A trial consists of parts, and a part of rounds. The parts take turns, so that a small budget tries a little of each. A
round begins only if it is expected to end within the budget. It is never interrupted, because that could hide a failure
or leave an engine behind, so a round that is slower than expected can exceed the budget.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import re
import secrets
import shlex
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from scripts.reference.trial_results import Result, Verdict, checked_out_commit, record, summary

ROOT = Path(__file__).parents[1]
OUTPUT = ROOT / "tests/output/trials"
SEEDS_PER_ROUND = 10_000
"""The distance between the seeds of two rounds. A round may use consecutive seeds from its own."""
NARROWING_VARIABLES = (
    "TESTS",
    "PYTEST_ADDOPTS",
    "ISHMAEL_SAMPLES",
    "ISHMAEL_CRASH_ONLY",
    "ISHMAEL_CRASH_PART",
    "ISHMAEL_TWIN_ONLY",
    "ISHMAEL_TWIN_SURVEY",
    "PARTS",
    "REUSE",
    "SURVIVORS",
)
"""If one of these is set, even to "", a round may do something else than tests/trials.toml says."""
EXIT_STATUS = {Verdict.PASSED: 0, Verdict.FAILED: 1, Verdict.INCOMPLETE: 3, Verdict.NOT_RUN: 3}
PYTEST_SKIPS = re.compile(rb"\b(\d+) skipped\b.* in [\d.]+s")
PYTEST_PASSES = re.compile(rb"\b\d+ passed\b.* in [\d.]+s")


@dataclass(frozen=True, kw_only=True)
class Part:
    """A script of a trial. tests/trials.toml explains the fields."""

    run: str
    minutes: float
    rounds: int = 1
    tests: tuple[str, ...] = ()
    samples: int = 0
    setup: str = ""

    @property
    def total_rounds(self) -> int:
        return self.rounds * max(1, len(self.tests))


@dataclass(frozen=True, kw_only=True)
class Trial:
    """A table of tests/trials.toml, which explains the fields."""

    what: str
    parts: Mapping[str, Part]
    needs: tuple[str, ...] = ()
    options: str = ""


@dataclass(frozen=True)
class Round:
    """How one run of a part's script has ended. A round that has skipped all of its tests counts as not run."""

    seed: int
    has_passed: bool
    seconds: float
    skipped_tests: int = 0
    has_skipped_all: bool = False


def trials() -> dict[str, Trial]:
    tables = tomllib.loads((ROOT / "tests/trials.toml").read_text())
    for table in tables.values():
        table["parts"] = {name: Part(**part) for name, part in table["parts"].items()}
    return {name: Trial(**table) for name, table in tables.items()}


def listing() -> str:
    lines = [
        "Run one with `make trial NAME=...`. MINUTES=10 sets a time budget, and PART=... chooses parts, with commas.",
        "The times are estimates for a complete run on two processors.",
        "",
    ]
    for name, trial in trials().items():
        minutes = sum(part.minutes * part.total_rounds for part in trial.parts.values())
        needs = f" Needs {'; '.join(trial.needs)}." if trial.needs else ""
        options = f" Options: {trial.options}" if trial.options else ""
        lines += [f"{name:15}{trial.what}", f"{'':15}Takes {minutes:.0f} minutes.{needs}{options}"]
        if len(trial.parts) > 1:
            lines.append(f"{'':15}Parts: {', '.join(trial.parts)}")
    return "\n".join(lines)


def run_within(
    budget_s: float, parts: Mapping[str, Part], run_round: Callable[[str, Part, int], Round]
) -> dict[str, Result]:
    """Run the rounds that fit into a budget, and return the result of each part.

    After Ctrl-C, the results of the finished rounds are returned, so that a failure among them is not lost.

    Args:
        budget_s: The time for all rounds together; infinite for a complete trial.
        parts: The parts by name.
        run_round: Runs a round, given the part's name, the part, and the round's index from 0.
    """
    done: dict[str, list[Round]] = {name: [] for name in parts}
    indexes = range(max(part.total_rounds for part in parts.values()))
    with contextlib.suppress(KeyboardInterrupt):
        for index, (name, part) in itertools.product(indexes, parts.items()):
            rounds = done[name]
            # A failure ends a part that only repeats itself with other seeds, but not one with a list of tests.
            has_ended = index >= part.total_rounds or not (part.tests or all(each.has_passed for each in rounds))
            expected_s = sum(each.seconds for each in rounds) / len(rounds) if rounds else 60 * part.minutes
            if not has_ended and expected_s <= budget_s:
                rounds.append(run_round(name, part, index))
                budget_s -= rounds[-1].seconds
    return {
        name: Result(
            rounds=parts[name].total_rounds,
            passed=sum(each.has_passed and not each.has_skipped_all for each in rounds),
            failed_seeds=[each.seed for each in rounds if not each.has_passed],
            skipped_tests=sum(each.skipped_tests for each in rounds),
        )
        for name, rounds in done.items()
    }


def run_script(trial_name: str, trial: Trial, first_seed: int, name: str, part: Part, index: int) -> Round:
    """Run one round of a part. Its output is shown, and is also kept in a file."""
    seed = first_seed + index * SEEDS_PER_ROUND
    variables = {"ISHMAEL_SEED": str(seed)}
    if part.tests:
        variables["TESTS"] = part.tests[index % len(part.tests)]
    environment = {
        "JOBS": str(len(os.sched_getaffinity(0))),
        "ISHMAEL_SAMPLES": str(part.samples or ""),
        **os.environ,
        **variables,
        "PATH": f"{ROOT / '.venv/bin'}:{os.environ['PATH']}",
        "PYTHONUNBUFFERED": "1",
        "PY_COLORS": "0",  # Colors would hide pytest's counts from the patterns above.
        "ISHMAEL_TRIAL": trial_name,
    }
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    script = f"{part.setup}\n{part.run}" if index == 0 else part.run
    command = ["bash", "-ec", script]
    if "root" in trial.needs:
        # Some trials start engines without pytest, which has tests/support/shared_mounts.py for this.
        command = ["unshare", "--mount", "--propagation=slave", "bash", "-ec", f"mount --make-rshared /\n{script}"]
    arguments = " ".join(f"{variable}={shlex.quote(value)}" for variable, value in variables.items())
    print(f"\n== Round {index + 1} of {part.total_rounds}: make trial NAME={trial_name} PART={name} {arguments}")
    sys.stdout.flush()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    log = OUTPUT / f"{trial_name}-{name}-{index + 1}.log"
    began_s = time.monotonic()
    with_log = ["bash", "-o", "pipefail", "-c", '"$@" 2>&1 | tee "$0"', str(log), *command]
    status = subprocess.call(with_log, cwd=ROOT, env=environment)
    output = log.read_bytes()
    skipped_tests = sum(map(int, PYTEST_SKIPS.findall(output)))
    has_skipped_all = skipped_tests > 0 and not PYTEST_PASSES.search(output)
    return Round(seed, status == 0, time.monotonic() - began_s, skipped_tests, has_skipped_all)


def chosen_parts(trial: Trial) -> dict[str, Part]:
    """Return the parts that the variables PART and TESTS choose; by default all."""
    names = os.environ["PART"].split(",") if os.environ.get("PART") else list(trial.parts)
    if unknown := [name for name in names if name not in trial.parts]:
        raise SystemExit(f"There is no part {unknown[0]}. This trial has: {', '.join(trial.parts)}.")
    parts = {name: trial.parts[name] for name in names}
    if tests := os.environ.get("TESTS"):
        parts = {name: replace(part, tests=(tests,)) for name, part in parts.items() if "$TESTS" in part.run}
        if not parts:
            raise SystemExit("None of these parts takes TESTS.")
    return parts


def budget_s() -> float:
    try:
        return 60 * float(os.environ.get("MINUTES") or math.inf)
    except ValueError:
        raise SystemExit("MINUTES must be a number, such as 10 or 0.5.") from None


def run(name: str, trial: Trial) -> int:
    """Run a trial, print and record its result, and return 0 only if all of it has run and passed."""
    parts, budget = chosen_parts(trial), budget_s()
    if "root" in trial.needs:
        if os.geteuid() != 0:
            raise SystemExit(f"The trial {name} needs root.")
        if status := subprocess.call(["make", "tools"], cwd=ROOT):
            return status
    commit = checked_out_commit(ROOT)
    seed = int(os.environ.get("ISHMAEL_SEED") or 1 + secrets.randbelow(1_000_000_000))
    ran = run_within(budget, parts, partial(run_script, name, trial, seed))
    results = {each: ran.get(each, Result(rounds=part.total_rounds)) for each, part in trial.parts.items()}
    verdict, details = summary(results)
    if narrowing := [variable for variable in NARROWING_VARIABLES if variable in os.environ]:
        verdict = Verdict.INCOMPLETE if verdict is Verdict.PASSED else verdict
        details.append(f"Not recorded, because {narrowing[0]} has changed what runs.")
    elif commit is None or commit != checked_out_commit(ROOT):
        details.append("Not recorded, because the checkout was not at one commit without changes.")
    elif verdict is not Verdict.NOT_RUN:
        record(ROOT, commit, name, results)
        details.append("Recorded in docs/reliability.md.")
    print(f"\n{name}: {verdict}", *details, sep="\n  ")
    return EXIT_STATUS[verdict]


def main(name: str = "") -> int:
    if not name:
        print(listing())
        return 0
    if name not in trials():
        raise SystemExit(f"There is no trial {name}. `make trial` lists them.")
    return run(name, trials()[name])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
