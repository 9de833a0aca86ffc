"""`make trial`: lists the trials of tests/trials.toml, or runs one within a budget. Uses only the standard library.

A trial consists of parts, and a part of rounds. The parts take turns, so that a small budget tries a little of each. A
round begins only if it is expected to end within the budget. It is never interrupted, because that could hide a failure
or leave an engine behind, so a round that is slower than expected can exceed the budget.

`make trial NAME=release` runs the rounds that tests/trials.toml gives to a release, of all trials. It records each one,
and leaves out those that are recorded for the same commit. So it continues after an interruption. Its seeds follow from
the commit, so a round that was interrupted is repeated as it was, and an interruption cannot get rid of a bad seed.
"""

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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from scripts.reference.trial_results import (
    OUTPUT,
    Result,
    Verdict,
    checked_out_commit,
    read_trials,
    record,
    recorded_results,
    summary,
)

ROOT = Path(__file__).parents[1]
SEEDS_PER_ROUND = 10_000
"""The distance between the seeds of two rounds. A round may use consecutive seeds from its own."""
MAX_FIRST_SEED = 1_000_000_000
NARROWING_VARIABLES = (
    "TESTS",
    "FORMER",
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
INTERNET = "the internet"
NEEDS = {
    "root": '[ "$(id -u)" = 0 ]',
    "x86-64": '[ "$(uname -m)" = x86_64 ]',
    "apt": "command -v apt-get",
    "loop devices": "losetup --find",
    "CNI plugins": "PATH=$PATH:/opt/cni/bin:/usr/lib/cni command -v host-local",
    "dockerd 28 or later": "dockerd --version | grep -E 'version (2[89]|[3-9][0-9])[.]'",
    "a folder in FILES": '[ -d "$FILES" ]',
    INTERNET: "curl --head --max-time 5 https://ghcr.io/v2/ || curl --head --max-time 5 https://quay.io/v2/",
    "the git history": "git rev-parse --is-shallow-repository | grep false",
}
"""The shell commands that check for a need. Any other need is the name of a program on PATH."""
RELEASE = "release"
RELEASE_PARTS = ("main", "hosts")
RELEASE_MINUTES = 210
OUT_OF_TIME = "did not fit into the budget"
EXIT_STATUS = {Verdict.PASSED: 0, Verdict.FAILED: 1, Verdict.INCOMPLETE: 3, Verdict.NOT_RUN: 3}
PYTEST_SKIPS = re.compile(rb"\b(\d+) skipped\b.* in [\d.]+s")
PYTEST_PASSES = re.compile(rb"\b\d+ passed\b.* in [\d.]+s")


@dataclass(frozen=True, kw_only=True)
class Part:
    """A script of a trial. tests/trials.toml explains the fields."""

    run: str
    minutes: float
    what: str = ""
    rounds: int = 1
    tests: tuple[str, ...] = ()
    samples: int = 0
    setup: str = ""
    needs: tuple[str, ...] = ()
    release: int = 0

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
    release_part: str = "main"


class Step(NamedTuple):
    """One round of a part of a trial. `number` counts from 0."""

    trial: str
    name: str
    part: Part
    number: int


@dataclass(frozen=True)
class Round:
    """How one run of a part's script has ended. A round that has skipped all of its tests counts as not run.

    So does one whose `setup` has failed, for example because of a download.
    """

    seed: int
    has_passed: bool
    seconds: float
    skipped_tests: int = 0
    has_skipped_all: bool = False
    is_set_up: bool = True


Results = dict[str, dict[str, Result]]
"""By trial and part."""


def trials() -> dict[str, Trial]:
    """Return the trials by name. The needs of a part include those of its trial."""
    tables = read_trials(ROOT)
    for table in tables.values():
        table["parts"] = {
            name: Part(**part | {"needs": (*table.get("needs", ()), *part.get("needs", ()))})
            for name, part in table["parts"].items()
        }
    return {name: Trial(**table) for name, table in tables.items()}


def listing() -> str:
    lines = [
        "Run one with `make trial NAME=...`. MINUTES=10 sets a time budget, and PART=... chooses parts, with commas.",
        "The times are estimates for a complete run on two processors.",
        "",
        f"{RELEASE:15}The whole suite, and a share of most trials below. It continues after an interruption.",
        f"{'':15}Takes up to {RELEASE_MINUTES} minutes for each of its parts: {', '.join(RELEASE_PARTS)}.",
    ]
    for name, trial in trials().items():
        minutes = sum(part.minutes * part.total_rounds for part in trial.parts.values())
        needs = f" Needs {', '.join(trial.needs)}." if trial.needs else ""
        options = f" Options: {trial.options}" if trial.options else ""
        lines += [f"{name:15}{trial.what}", f"{'':15}Takes {minutes:.0f} minutes.{needs}{options}"]
        if len(trial.parts) > 1:
            lines.append(f"{'':15}Parts: {', '.join(trial.parts)}")
    return "\n".join(lines)


def in_turns(trial: str, parts: Mapping[str, Part]) -> Iterator[Step]:
    """Yield the first round of each part, then the second, and so on."""
    for number in range(max(part.total_rounds for part in parts.values())):
        yield from (Step(trial, name, part, number) for name, part in parts.items() if number < part.total_rounds)


def release_steps(release_part: str) -> list[Step]:
    """Return the rounds of a release: all of the suite, and then those of the other trials in turns."""
    shares = [
        [step for step in in_turns(name, trial.parts) if step.number < step.part.release]
        for name, trial in trials().items()
        if trial.release_part == release_part
    ]
    steps = filter(None, itertools.chain.from_iterable(itertools.zip_longest(*shares)))
    return sorted(steps, key=lambda step: step.trial != "suite")


def no_results(parts: Mapping[str, Part]) -> dict[str, Result]:
    return {name: Result(rounds=part.total_rounds, samples=part.samples) for name, part in parts.items()}


@cache
def machine_has(need: str) -> bool:
    command = NEEDS.get(need, f"command -v {shlex.quote(need)}")
    return subprocess.run(["sh", "-c", command], cwd=ROOT, capture_output=True, check=False).returncode == 0


def run_within(
    budget_s: float,
    steps: Iterable[Step],
    results: Results,
    run_round: Callable[[Step], Round],
    on_result: Callable[[str], None] = lambda _: None,
) -> None:
    """Run the rounds that fit into a budget. Ctrl-C ends this without an error, so that no failure is lost.

    Args:
        budget_s: The time for all rounds together; infinite for a complete trial.
        steps: The rounds, in the order in which they are to run.
        results: The results so far, which are updated. Rounds that they include do not run again.
        run_round: Runs a round.
        on_result: Called with the name of a trial whose results have changed.
    """
    with contextlib.suppress(KeyboardInterrupt):
        for step in steps:
            result, part = results[step.trial][step.name], step.part
            # A failure ends a part that only repeats itself with other seeds, but not one with a list of tests.
            if step.number != result.attempted or (result.failed_seeds and not part.tests):
                continue
            expected_s = result.seconds / result.attempted if result.attempted else 60 * part.minutes
            if missing := [need for need in part.needs if not machine_has(need)]:
                result = replace(result, obstacle=f"needs {', '.join(missing)}")
            elif expected_s > budget_s:
                result = replace(result, obstacle=OUT_OF_TIME)
            else:
                ended = run_round(step)
                result, budget_s = with_round(result, ended), budget_s - ended.seconds
            results[step.trial][step.name] = result
            on_result(step.trial)


def with_round(result: Result, ended: Round) -> Result:
    if not ended.is_set_up:
        return replace(result, obstacle="its setup has failed")
    return replace(
        result,
        passed=result.passed + (ended.has_passed and not ended.has_skipped_all),
        failed_seeds=result.failed_seeds if ended.has_passed else [*result.failed_seeds, ended.seed],
        skipped_rounds=result.skipped_rounds + (ended.has_passed and ended.has_skipped_all),
        skipped_tests=result.skipped_tests + ended.skipped_tests,
        seconds=round(result.seconds + ended.seconds, 2),
        obstacle="",
    )


def run_script(first_seed: int, set_up: set[str], step: Step) -> Round:
    """Run one round of a part. Its output is shown, and is also kept in a file.

    Args:
        first_seed: The seed of the part's first round.
        set_up: The `setup` scripts that this process has run, which are updated.
        step: The round.
    """
    trial_name, name, part, index = step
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
    environment.pop("MAKEFLAGS", None)  # After `make -i trial`, a round's own `make` would ignore errors.
    began_s = time.monotonic()
    if part.setup not in set_up and subprocess.call(["bash", "-ec", part.setup], cwd=ROOT, env=environment):
        return Round(seed, False, time.monotonic() - began_s, is_set_up=False)
    set_up.add(part.setup)
    command = ["bash", "-ec", part.run]
    if "root" in part.needs:
        # Some trials start engines without pytest, which has tests/support/shared_mounts.py for this.
        command = ["unshare", "--mount", "--propagation=slave", "bash", "-ec", f"mount --make-rshared /\n{part.run}"]
    arguments = " ".join(f"{variable}={shlex.quote(value)}" for variable, value in variables.items())
    print(f"\n== Round {index + 1} of {part.total_rounds}: make trial NAME={trial_name} PART={name} {arguments}")
    sys.stdout.flush()
    (output_folder := ROOT / OUTPUT).mkdir(parents=True, exist_ok=True)
    log, lock = output_folder / f"{trial_name}-{name}-{seed}.log", output_folder / f"{trial_name}.lock"
    with_log = ["bash", "-o", "pipefail", "-c", '"$@" 2>&1 | tee -p "$0"', str(log), *command]
    # If only this process was killed, its round still runs, and the next round of that trial has to wait for it.
    status = subprocess.call(["flock", "-o", str(lock), *with_log], cwd=ROOT, env=environment)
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


def budget_s(default_minutes: float = math.inf) -> float:
    try:
        return 60 * float(os.environ.get("MINUTES") or default_minutes)
    except ValueError:
        raise SystemExit("MINUTES must be a number, such as 10 or 0.5.") from None


def prepare(name: str, steps: Sequence[Step]) -> None:
    """Install the tools that the rounds need."""
    if any(INTERNET in step.part.needs for step in steps) and not machine_has(INTERNET):
        raise SystemExit(f"The trial {name} needs the internet, but neither ghcr.io nor quay.io answers.")
    if any("root" in step.part.needs for step in steps):
        if os.geteuid() != 0:
            raise SystemExit(f"The trial {name} needs root.")
        if status := subprocess.call(["make", "tools"], cwd=ROOT):
            raise SystemExit(status)


def run(name: str, trial: Trial) -> int:
    """Run a trial, print and record its result, and return 0 only if all of it has run and passed."""
    steps, budget = list(in_turns(name, chosen_parts(trial))), budget_s()
    prepare(name, steps)
    commit, results = checked_out_commit(ROOT), no_results(trial.parts)
    seed = int(os.environ.get("ISHMAEL_SEED") or 1 + secrets.randbelow(MAX_FIRST_SEED))
    run_within(budget, steps, {name: results}, partial(run_script, seed, set()))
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


def release() -> int:
    """Run or continue a part of the release's checks. Return 0 if each round that this machine can run has passed."""
    release_part, budget = os.environ.get("PART") or RELEASE_PARTS[0], budget_s(RELEASE_MINUTES)
    if release_part not in RELEASE_PARTS:
        raise SystemExit(f"There is no part {release_part}. A release has: {', '.join(RELEASE_PARTS)}.")
    if narrowing := [variable for variable in (*NARROWING_VARIABLES, "ISHMAEL_SEED") if variable in os.environ]:
        raise SystemExit(f"Unset {narrowing[0]}, which would change what runs.")
    steps = release_steps(release_part)
    prepare(RELEASE, steps)
    if (commit := checked_out_commit(ROOT)) is None:
        raise SystemExit("A release is checked in a clone without changes. Commit them, or see `git status`.")
    recorded = recorded_results(ROOT, commit)
    results = {name: no_results(trial.parts) | final(recorded.get(name, {})) for name, trial in trials().items()}

    def save(name: str) -> None:
        if commit != checked_out_commit(ROOT):
            raise SystemExit("The checkout has changed. The rounds before that are recorded in docs/reliability.md.")
        record(ROOT, commit, name, results[name])

    run_within(budget, steps, results, partial(run_script, 1 + int(commit, 16) % MAX_FIRST_SEED, set()), save)
    for name in results:
        save(name)
    # What is recorded may have more, because the other part of the release can run at the same time.
    return report_release(commit, steps, recorded_results(ROOT, commit))


def final(parts: Mapping[str, Result]) -> dict[str, Result]:
    """Leave out the parts that are to be tried again, because a round has skipped all tests and none has failed."""
    return {name: result for name, result in parts.items() if result.failed_seeds or not result.skipped_rounds}


def report_release(commit: str, steps: Iterable[Step], results: Results) -> int:
    """Print what has become of each trial and of the release, and return the exit status."""
    print()
    for name in trials():
        verdict, details = summary(results[name])
        print(f"{name}: {verdict}", *details, sep="\n  ")
    possible = [step for step in steps if all(map(machine_has, step.part.needs))]
    left = sum(step.number >= results[step.trial][step.name].attempted for step in possible)
    skipped = {step.trial for step in possible if results[step.trial][step.name].skipped_rounds}
    if failed := [name for name, parts in results.items() if summary(parts)[0] is Verdict.FAILED]:
        verdict, text = Verdict.FAILED, f"See the output of {', '.join(failed)} in {OUTPUT}."
    elif left:
        verdict, text = Verdict.INCOMPLETE, f"{left} of {len(possible)} rounds are left. Run it again to continue."
    elif skipped:
        verdict, text = Verdict.INCOMPLETE, f"A round has skipped all of its tests: {', '.join(sorted(skipped))}."
    elif not any(results[step.trial][step.name].passed for step in possible):
        verdict, text = Verdict.NOT_RUN, "This machine can run none of its rounds."
    else:
        verdict, text = Verdict.PASSED, "The lines above name what was left out."
    print(f"\n{RELEASE} of {commit}: {verdict}", text, "Recorded in docs/reliability.md.", sep="\n  ")
    return EXIT_STATUS[verdict]


def main(name: str = "") -> int:
    if not name:
        print(listing())
        return 0
    if name == RELEASE:
        return release()
    if name not in trials():
        raise SystemExit(f"There is no trial {name}. `make trial` lists them.")
    return run(name, trials()[name])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
