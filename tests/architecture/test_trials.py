"""The budget of a trial, and the table of results."""

from __future__ import annotations

import math
import subprocess
from pathlib import Path

import pytest

from scripts import trial
from scripts.reference.trial_results import BEGIN, END, PAGE, RESULTS, Verdict, page, summary
from scripts.trial import ROOT, Part, Round, run_within, trials

EXAMPLE = """
[quick]
what = "Passes unless FAIL is set."
parts.first = { minutes = 0.01, rounds = 2, run = 'test -z "$FAIL"; echo "3 passed, 1 skipped in 0.01s"' }
parts.second = { minutes = 10, run = "true" }
[other]
what = "Passes."
parts.only = { minutes = 0.01, run = "true" }
[skipping]
what = "Skips all of its tests."
parts.only = { minutes = 0.01, run = 'echo "2 skipped in 0.01s"' }
"""


def test_there_are_at_most_twenty_trials() -> None:
    assert len(trials()) <= 20


def test_the_trial_fuzz_runs_every_fuzzer() -> None:
    targets = sorted(folder.name for folder in (ROOT / "tests/fuzz/corpus").iterdir())
    assert list(trials()["fuzz"].parts["readers"].tests) == targets


def test_the_table_of_results_is_the_generated_one() -> None:
    assert (ROOT / PAGE).read_text() == page(ROOT), "run `make docs`"


@pytest.mark.parametrize(
    ("budget_s", "order", "verdict"),
    [
        (math.inf, "a b c a c a", Verdict.PASSED),
        (300, "a c a c", Verdict.INCOMPLETE),  # `b` never fits, and `a` is slower than its estimate
        (30, "", Verdict.NOT_RUN),
    ],
)
def test_parts_take_turns_while_their_rounds_fit(budget_s: float, order: str, verdict: Verdict) -> None:
    parts = {
        "a": Part(run="", minutes=1, rounds=3),
        "b": Part(run="", minutes=10),
        "c": Part(run="", minutes=1, tests=("x", "y")),
    }
    started = []

    def run_round(name: str, part: Part, index: int) -> Round:
        started.append(name)
        return Round(seed=index, has_passed=True, seconds={"a": 100, "b": 600, "c": 10}[name])

    assert summary(run_within(budget_s, parts, run_round))[0] is verdict
    assert started == order.split()


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a repository with three small trials, in which `trial.main` runs."""
    root = tmp_path / "checkout"
    for name, text in {
        "tests/trials.toml": EXAMPLE,
        RESULTS: '{"commit": "", "trials": {}}',
        PAGE: BEGIN + END,
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    subprocess.run(["git", "init", "-q"], cwd=root, check=True)
    commit(root)
    monkeypatch.setattr(trial, "ROOT", root)
    monkeypatch.setattr(trial, "OUTPUT", tmp_path / "output")
    for variable in (*trial.NARROWING_VARIABLES, "PART", "MINUTES"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("ISHMAEL_SEED", "7")
    return root


def commit(root: Path) -> None:
    script = "git add . && git -c user.name=Test -c user.email=test@example.com commit -qm change"
    subprocess.run(["sh", "-c", script], cwd=root, check=True)


def row(root: Path, name: str) -> str:
    return next(line for line in (root / PAGE).read_text().splitlines() if line.startswith(f"| `{name}`"))


def test_a_trial_that_is_cut_short_says_what_did_not_fit(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MINUTES", "5")
    assert trial.main("quick") == 3
    details = "Passed: `first`. Not run: `second`. Skipped tests: 2 in `first`."
    assert row(checkout, "quick") == f"| `quick` | incomplete | {details} |"
    assert "| not run |" in row(checkout, "other")


def test_a_later_pass_does_not_hide_a_failure(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAIL", "1")
    assert trial.main("quick") == 1
    monkeypatch.delenv("FAIL")
    assert trial.main("quick") == 0
    assert "| failed | Failed: `first` (seed 7)." in row(checkout, "quick")


def test_a_round_that_skips_all_of_its_tests_has_not_passed(checkout: Path) -> None:
    assert trial.main("skipping") == 3
    assert (checkout / PAGE).read_text() == BEGIN + END


@pytest.mark.parametrize(("has_passed", "verdict"), [(True, Verdict.INCOMPLETE), (False, Verdict.FAILED)])
def test_an_interrupted_trial_reports_its_finished_rounds(has_passed: bool, verdict: Verdict) -> None:
    def run_round(name: str, part: Part, index: int) -> Round:
        if name == "b":
            raise KeyboardInterrupt
        return Round(seed=index, has_passed=has_passed, seconds=1)

    parts = {name: Part(run="", minutes=1) for name in "ab"}
    assert summary(run_within(math.inf, parts, run_round))[0] is verdict


@pytest.mark.parametrize(("variable", "value"), [("PYTEST_ADDOPTS", "--collect-only"), ("ISHMAEL_SAMPLES", "")])
def test_a_run_that_a_variable_has_narrowed_is_incomplete(
    checkout: Path, monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    monkeypatch.setenv(variable, value)
    assert trial.main("other") == 3


def test_results_are_kept_until_the_code_changes(checkout: Path) -> None:
    trial.main("quick")
    commit(checkout)
    trial.main("other")
    assert "| passed |" in row(checkout, "quick")
    (checkout / "code.py").touch()
    commit(checkout)
    trial.main("other")
    assert "| not run |" in row(checkout, "quick")
    assert "| passed |" in row(checkout, "other")


def test_runs_with_fewer_samples_or_changed_code_are_not_recorded(
    checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ISHMAEL_SAMPLES", "1")
    assert trial.main("other") == 3
    monkeypatch.delenv("ISHMAEL_SAMPLES")
    (checkout / "code.py").touch()
    assert trial.main("other") == 0
    assert (checkout / PAGE).read_text() == BEGIN + END
