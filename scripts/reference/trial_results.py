"""Keeps the results of the trials for one commit, and writes their table into docs/reliability.md.

`make trial` records its result here, and `make docs` writes the table again. Uses only the standard library.
"""

import fcntl
import json
import subprocess
import tomllib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

RESULTS = "tests/trial_results.json"
PAGE = "docs/reliability.md"
OUTPUT = "tests/output/trials"
"""Has the output of the rounds, locks and unfinished files. Git ignores it."""
BEGIN, END = "<!-- Written by `make trial`. Do not edit. -->\n", "<!-- End of the results. -->"
WITHOUT_RESULTS = ("--", ".", f":!{RESULTS}", f":!{PAGE}")
"""Selects for git all files but those that a trial writes."""


class Verdict(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    INCOMPLETE = "incomplete"
    NOT_RUN = "not run"


@dataclass(frozen=True, kw_only=True)
class Result:
    """What has happened to one part of a trial.

    Attributes:
        rounds: The number of rounds in a complete run.
        samples: The number of seeds, kills or attempts in a round; 0 if the part does not count them.
        passed: The number of rounds that have passed.
        failed_seeds: The seed of each round that has failed.
        skipped_rounds: The number of rounds that have skipped all of their tests. They count as not run.
        skipped_tests: The number of tests that pytest has skipped, in all rounds together.
        seconds: The duration of all rounds together.
        obstacle: Why a round that was asked for has not run, such as "needs root"; "" if there is none.
    """

    rounds: int
    samples: int = 0
    passed: int = 0
    failed_seeds: list[int] = field(default_factory=list)
    skipped_rounds: int = 0
    skipped_tests: int = 0
    seconds: float = 0
    obstacle: str = ""

    @property
    def attempted(self) -> int:
        return self.passed + len(self.failed_seeds) + self.skipped_rounds

    @property
    def not_run(self) -> int:
        return self.rounds - self.passed - len(self.failed_seeds)


def summary(results: Mapping[str, Result]) -> tuple[Verdict, list[str]]:
    """Return the verdict on a trial, and sentences about its parts, such as "Not finished: `raft`."."""
    parts = results.items()
    lists = {
        "Failed": [f"`{name}` (seed {seed})" for name, part in parts for seed in part.failed_seeds],
        "Passed": [f"`{name}`" for name, part in parts if part.passed],
        "Could not run": [f"`{name}` ({part.obstacle})" for name, part in parts if part.obstacle],
        "Not finished": [f"`{name}`" for name, part in parts if part.not_run and not part.obstacle],
        "Skipped tests": [f"{part.skipped_tests} in `{name}`" for name, part in parts if part.skipped_tests],
    }
    if lists["Failed"]:
        verdict = Verdict.FAILED
    elif lists["Passed"]:
        verdict = Verdict.INCOMPLETE if any(part.not_run for _, part in parts) else Verdict.PASSED
    else:
        verdict = Verdict.NOT_RUN
    return verdict, [f"{title}: {', '.join(items)}." for title, items in lists.items() if items]


def checked_out_commit(root: Path) -> str | None:
    """Return the commit whose code the checkout has. Return None if it has changes, or is no clone."""
    if not (root / ".git").exists():
        return None
    status = _git(root, "status", "--porcelain", *WITHOUT_RESULTS)
    if status.returncode or status.stdout:
        return None
    recorded, _ = _read(root)
    # A commit that only adds results does not begin a new table.
    is_ancestor = recorded and _git(root, "merge-base", "--is-ancestor", recorded, "HEAD").returncode == 0
    if is_ancestor and _git(root, "diff", "--quiet", recorded, "HEAD", *WITHOUT_RESULTS).returncode == 0:
        return recorded
    return _git(root, "rev-parse", "--short=8", "HEAD").stdout.strip()


def recorded_results(root: Path, commit: str) -> dict[str, dict[str, Result]]:
    """Return the results for a commit, by trial and part."""
    recorded, trials = _read(root)
    return trials if recorded == commit else {}


def record(root: Path, commit: str, trial: str, results: Mapping[str, Result]) -> None:
    """Add a trial's results, and drop those of any other commit.

    If a part has run before on this commit, a failure is kept, and otherwise the run with more rounds.
    """
    (root / OUTPUT).mkdir(parents=True, exist_ok=True)
    with (root / OUTPUT / "results.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        trials = recorded_results(root, commit)
        parts = trials.setdefault(trial, {})
        for name, result in results.items():
            parts[name] = max(result, parts.get(name, result), key=_weight)
        _write(root, RESULTS, json.dumps({"commit": commit, "trials": trials}, default=asdict, indent=1) + "\n")
        _write(root, PAGE, page(root))


def _write(root: Path, name: str, text: str) -> None:
    """Replace a file in one step, so that an interruption cannot leave it empty."""
    unfinished = root / OUTPUT / "unfinished"
    unfinished.write_text(text)
    unfinished.replace(root / name)


def _weight(result: Result) -> tuple[int, ...]:
    return len(result.failed_seeds), result.passed, result.attempted, bool(result.obstacle)


def read_trials(root: Path) -> dict[str, Any]:
    """Return the tables of tests/trials.toml."""
    return tomllib.loads((root / "tests/trials.toml").read_text())


def page(root: Path) -> str:
    """Return the text of docs/reliability.md with the current table."""
    commit, trials = _read(root)
    lines = [f"These are the results for the commit {commit}." if commit else "No result has been recorded yet."]
    lines += ["", "| Trial | What ran | Result |", "|---|---|---|"]
    left_out = []
    for name, trial in read_trials(root).items():
        results = trials.get(name, {})
        ran = {part: result for part, result in results.items() if result.passed or result.failed_seeds}
        if ran:
            lines.append(_row(name, trial["parts"], ran))
        if missing := [_what(table, results.get(part)) for part, table in trial["parts"].items() if part not in ran]:
            left_out.append(f"- `{name}`: {'; '.join(missing)}")
    if left_out:
        lines += [
            "",
            "These long runs did not take place on that commit. The suite has smaller forms of many:",
            "",
            *left_out,
        ]
    before, _, rest = (root / PAGE).read_text().partition(BEGIN)
    return "".join((before, BEGIN, "\n".join(lines), "\n\n", END, rest.partition(END)[2]))


def _row(trial: str, parts: Mapping[str, Mapping[str, Any]], results: Mapping[str, Result]) -> str:
    what = "; ".join(_what(parts[name], result) for name, result in results.items())
    failures = [f"`{name}` (seed {seed})" for name, result in results.items() for seed in result.failed_seeds]
    outcome = f"**failed:** {', '.join(failures)}" if failures else "no failure"
    if skipped := sum(result.skipped_tests for result in results.values()):
        outcome += f"; {skipped} skipped"
    return f"| `{trial}` | {what} | {outcome} |"


def _what(part: Mapping[str, Any], result: Result | None) -> str:
    """Describe a part of tests/trials.toml, with how much of it has run or why none has: "1,000 Raft histories"."""
    what: str = part["what"]
    if result is None:
        return what
    rounds = result.passed + len(result.failed_seeds)
    if not rounds:
        return f"{what} ({result.obstacle})" if result.obstacle else what
    if result.samples:
        return f"{rounds * result.samples:,} {what}"
    return f"some of the {what}" if rounds < len(part.get("tests", ())) else what


def _read(root: Path) -> tuple[str, dict[str, dict[str, Result]]]:
    """Return the commit, which is empty before the first result, and the results by trial and part."""
    stored = json.loads((root / RESULTS).read_text())
    return stored["commit"], {
        trial: {name: Result(**result) for name, result in parts.items()} for trial, parts in stored["trials"].items()
    }


def _git(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)


if __name__ == "__main__":
    checkout = Path(__file__).parents[2]
    (checkout / PAGE).write_text(page(checkout))
