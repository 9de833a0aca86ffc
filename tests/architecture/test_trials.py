"""The budget of a trial, and the table of results."""

import math
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scripts import trial
from scripts.reference.trial_results import BEGIN, END, OUTPUT, PAGE, RESULTS, Verdict, page, summary
from scripts.trial import ROOT, Part, Round, Step, in_turns, no_results, release_steps, run_within, trials

EXAMPLE = """
[quick]
what = "Passes unless FAIL is set."
parts.first.what = "first"
parts.first.minutes = 0.01
parts.first.rounds = 2
parts.first.release = 1
parts.first.run = 'test -z "$FAIL"; echo "3 passed, 1 skipped in 0.01s"'
parts.second = { what = "second", minutes = 10, run = "true" }
[other]
what = "Passes."
parts.only = { what = "only", minutes = 0.01, run = "true" }
[skipping]
what = "Skips all of its tests."
parts.only = { what = "only", minutes = 0.01, run = 'echo "2 skipped in 0.01s"' }
[counting]
what = "Notes each round in the file COUNT, and runs IN_SECOND_ROUND."
[counting.parts.only]
what = "histories"
minutes = 0.01
rounds = 5
release = 3
samples = 10
setup = 'touch $COUNT.ready'
run = 'test -e $COUNT.ready; echo $ISHMAEL_SEED >> $COUNT; [ $(wc -l < $COUNT) != 2 ] || eval "$IN_SECOND_ROUND"'
[needy]
what = "Cannot run."
parts.set-up = { what = "set-up", minutes = 0.01, release = 1, setup = 'test -z "$OFFLINE"', run = 'echo "$SUMMARY"' }
parts.only = { what = "only", minutes = 0.01, release = 1, needs = ["no-such-program"], run = "false" }
[elsewhere]
what = "Fails."
release_part = "hosts"
parts.only = { what = "only", minutes = 0.01, release = 1, run = "false" }
"""


def test_there_are_at_most_twenty_trials() -> None:
    assert len(["release", *trials()]) <= 20


@pytest.mark.parametrize("release_part", trial.RELEASE_PARTS)
def test_each_part_of_a_release_is_expected_to_fit_into_its_budget(release_part: str) -> None:
    assert 0 < sum(step.part.minutes for step in release_steps(release_part)) <= trial.RELEASE_MINUTES


def test_a_release_has_the_whole_suite_and_a_share_of_each_trial_with_short_rounds() -> None:
    assert all(part.release == part.total_rounds for part in trials()["suite"].parts.values())
    shared = {step.trial for release_part in trial.RELEASE_PARTS for step in release_steps(release_part)}
    assert "public" not in shared, "a release must not depend on other people's servers"
    left_out = trials().keys() - shared - {"public"}
    assert all(part.minutes > 60 for name in left_out for part in trials()[name].parts.values())


def test_the_trial_public_says_at_once_that_there_is_no_internet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "machine_has", lambda need: need != trial.INTERNET)
    with pytest.raises(SystemExit, match="needs the internet"):
        trial.main("public")


def test_a_release_runs_all_rounds_on_cgroup_v2_and_through_runc() -> None:
    for part in (trials()["guest"].parts["kernel"], trials()["versions"].parts["runc"]):
        assert part.release == part.total_rounds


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

    def run_round(step: Step) -> Round:
        started.append(step.name)
        return Round(seed=0, has_passed=True, seconds={"a": 100, "b": 600, "c": 10}[step.name])

    run_within(budget_s, in_turns("", parts), {"": (results := no_results(parts))}, run_round)
    assert summary(results)[0] is verdict
    assert started == order.split()


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a repository with small trials, in which `trial.main` runs."""
    root = tmp_path / "checkout"
    for name, text in {
        ".gitignore": OUTPUT,
        "tests/trials.toml": EXAMPLE,
        RESULTS: '{"commit": "", "trials": {}}',
        PAGE: BEGIN + END,
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    subprocess.run(["git", "init", "-q"], cwd=root, check=True)
    commit(root)
    monkeypatch.setattr(trial, "ROOT", root)
    for variable in (*trial.NARROWING_VARIABLES, "PART", "MINUTES", "ISHMAEL_SEED"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("COUNT", str(tmp_path / "count"))
    return root


def commit(root: Path, options: str = "") -> None:
    script = f"git add . && git -c user.name=Test -c user.email=test@example.com commit -qm change {options}"
    subprocess.run(["sh", "-c", script], cwd=root, check=True)


def release_command(root: Path) -> str:
    """Return a shell command that runs a release of the repository in a process of its own."""
    program = f"from scripts import trial; trial.ROOT = trial.Path('{root}'); trial.main('release')"
    return f"env -C {ROOT} {sys.executable} -c {shlex.quote(program)}"


def row(root: Path, name: str) -> str:
    """Return a trial's row in the table of what ran, or ""."""
    return next((line for line in (root / PAGE).read_text().splitlines() if line.startswith(f"| `{name}`")), "")


def left_out(root: Path, name: str) -> str:
    return (root / PAGE).read_text().partition(f"\n- `{name}`: ")[2].partition("\n")[0]


def test_a_trial_that_is_cut_short_says_what_did_not_fit(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MINUTES", "5")
    assert trial.main("quick") == 3
    assert row(checkout, "quick") == "| `quick` | first | no failure; 2 skipped |"
    assert left_out(checkout, "quick") == "second (did not fit into the budget)"
    assert (row(checkout, "other"), left_out(checkout, "other")) == ("", "only")


def test_a_later_pass_does_not_hide_a_failure(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAIL", "1")
    monkeypatch.setenv("ISHMAEL_SEED", "7")
    assert trial.main("quick") == 1
    monkeypatch.delenv("FAIL")
    assert trial.main("quick") == 0
    assert "**failed:** `first` (seed 7)" in row(checkout, "quick")


def test_a_round_that_skips_all_of_its_tests_has_not_passed(checkout: Path) -> None:
    assert trial.main("skipping") == 3
    assert (checkout / PAGE).read_text() == BEGIN + END


@pytest.mark.parametrize(("has_passed", "verdict"), [(True, Verdict.INCOMPLETE), (False, Verdict.FAILED)])
def test_an_interrupted_trial_reports_its_finished_rounds(has_passed: bool, verdict: Verdict) -> None:
    def run_round(step: Step) -> Round:
        if step.name == "b":
            raise KeyboardInterrupt
        return Round(seed=0, has_passed=has_passed, seconds=1)

    parts = {name: Part(run="", minutes=1) for name in "ab"}
    run_within(math.inf, in_turns("", parts), {"": (results := no_results(parts))}, run_round)
    assert summary(results)[0] is verdict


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
    assert "no failure" in row(checkout, "quick")
    (checkout / "code.py").touch()
    commit(checkout)
    trial.main("other")
    assert left_out(checkout, "quick") == "first; second"
    assert "no failure" in row(checkout, "other")


def test_runs_with_fewer_samples_or_changed_code_are_not_recorded(
    checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ISHMAEL_SAMPLES", "1")
    assert trial.main("other") == 3
    monkeypatch.delenv("ISHMAEL_SAMPLES")
    (checkout / "code.py").touch()
    assert trial.main("other") == 0
    assert (checkout / PAGE).read_text() == BEGIN + END


def test_a_release_runs_the_shares_and_says_why_others_could_not_run(checkout: Path) -> None:
    assert trial.main("release") == 0
    assert "| 30 histories | no failure |" in row(checkout, "counting")
    assert "only (needs no-such-program)" in left_out(checkout, "needy")
    assert left_out(checkout, "other") == "only"


def test_a_release_that_was_killed_continues_with_its_seeds_on_the_same_commit_only(
    checkout: Path, tmp_path: Path
) -> None:
    command = f'export IN_SECOND_ROUND="kill -9 $$"; exec {release_command(checkout)}'
    assert subprocess.run(["sh", "-c", command], capture_output=True).returncode == -signal.SIGKILL
    (tmp_path / "count.ready").unlink()
    assert trial.main("release") == trial.main("release") == 0
    seeds = list(map(int, (tmp_path / "count").read_text().split()))
    assert [seed - seeds[0] for seed in seeds] == [0, 10_000, 10_000, 20_000]
    (checkout / "code.py").touch()
    commit(checkout)
    assert trial.main("release") == 0
    assert len(set((tmp_path / "count").read_text().split())) == 6


def test_a_release_reports_a_failure_of_its_other_part_that_ran_meanwhile(
    checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("IN_SECOND_ROUND", f"unset ISHMAEL_SEED ISHMAEL_SAMPLES; PART=hosts {release_command(checkout)}")
    assert trial.main("release") == 1
    assert "failed" in row(checkout, "elsewhere")
    assert "no failure" in row(checkout, "counting")
    assert "30 histories" in row(checkout, "counting")


def test_a_round_does_not_fail_when_the_reader_of_its_output_ends(checkout: Path) -> None:
    subprocess.run(["sh", "-c", f"{release_command(checkout)} | head -n 2"], capture_output=True, check=True)
    assert trial.main("release") == 0


def test_an_interruption_while_a_result_is_written_loses_no_file(
    checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def truncate_only(path: Path, _text: str) -> None:
        path.write_bytes(b"")
        raise KeyboardInterrupt

    trial.main("quick")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Path, "write_text", truncate_only)
        trial.main("other")
    trial.main("other")
    assert "no failure" in row(checkout, "quick")


def test_the_table_does_not_name_a_commit_that_was_amended(checkout: Path) -> None:
    trial.main("quick")
    commit(checkout, "--amend")
    trial.main("other")
    assert left_out(checkout, "quick") == "first; second"


@pytest.mark.parametrize("variable", ["ISHMAEL_SEED", "FORMER"])
def test_a_release_refuses_a_chosen_seed_or_former_version(
    checkout: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, "0")
    with pytest.raises(SystemExit, match=f"Unset {variable}"):
        trial.main("release")


def test_a_release_keeps_a_failure_and_runs_the_other_trials(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAIL", "1")
    assert trial.main("release") == 1
    monkeypatch.delenv("FAIL")
    assert trial.main("release") == 1
    assert "30 histories" in row(checkout, "counting")


def test_a_release_is_incomplete_if_its_budget_is_too_small(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MINUTES", "0.001")
    assert trial.main("release") == 3
    assert "did not fit" in left_out(checkout, "counting")


def test_a_release_stops_when_the_checkout_changes(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("IN_SECOND_ROUND", "touch code.py")
    with pytest.raises(SystemExit, match="has changed"):
        trial.main("release")
    assert "10 histories" in row(checkout, "counting")
    with pytest.raises(SystemExit, match="without changes"):
        trial.main("release")


def test_a_round_whose_setup_has_failed_is_tried_again(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OFFLINE", "1")
    assert trial.main("release") == 3
    assert "set-up (its setup has failed)" in left_out(checkout, "needy")
    monkeypatch.delenv("OFFLINE")
    assert trial.main("release") == 0


def test_a_release_is_incomplete_until_a_round_no_longer_skips_all_tests(
    checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUMMARY", "2 skipped in 0.01s")
    assert trial.main("release") == 3
    monkeypatch.delenv("SUMMARY")
    assert trial.main("release") == 0
