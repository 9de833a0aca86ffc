"""The targets of make, the trials, and the report of skips."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.trial import RELEASE_PARTS, trials
from tests.support.project.pages import ROOT, SOURCE_PATH, pages


def make(*arguments: str) -> str:
    """Run make without the variables of an outer one, whose NAME would start a trial inside that trial."""
    command = ["make", "--no-print-directory", *arguments]
    environment = {name: value for name, value in os.environ.items() if name not in ("NAME", "MAKEFLAGS")}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True).stdout


def test_make_alone_lists_the_targets() -> None:
    assert {"demo", "install", "test", "test-all", "trial"} <= set(re.findall(r"^make (\S+) +\w", make(), re.MULTILINE))


def test_make_trial_lists_each_trial_with_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NAME", "outer")
    monkeypatch.setenv("MAKEFLAGS", "-- NAME=outer")
    assert re.findall(r"^(\S+) +.+\n +Takes ", make("trial"), re.MULTILINE) == ["release", *trials()]


def test_the_targets_and_trials_that_pages_and_workflows_name_exist() -> None:
    targets = {*re.findall(r"^make (\S+)", make(), re.MULTILINE), "tools"}
    texts = [text for page, text in pages() if page != "CHANGELOG.md"]
    texts += [path.read_text() for path in ROOT.glob(".github/workflows/*.yml")]
    text = "\n".join(texts)
    assert set(re.findall(r"(?:`|sudo |run: )make ([a-z-]+)", text)) - targets == set()
    assert set(re.findall(r"make trial NAME=([a-z0-9-]+)", text)) - trials().keys() == {"release"}
    for name, part in re.findall(r"make trial NAME=([a-z0-9-]+) PART=([a-z0-9-]+)", text):
        assert part in (RELEASE_PARTS if name == "release" else trials()[name].parts)


def test_the_scripts_of_trials_are_valid_and_name_existing_files() -> None:
    parts = [part for trial in trials().values() for part in trial.parts.values()]
    script = "\n".join("\n".join((part.setup, part.run, *(f": {tests}" for tests in part.tests))) for part in parts)
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    assert [path for path in SOURCE_PATH.findall(script) if not (ROOT / path).exists()] == []


@pytest.mark.parametrize(("reason", "status"), [("this kernel has no SCTP", 0), ("no docker", 1)])
def test_only_a_listed_skip_passes_in_ci(reason: str, status: int, tmp_path: Path) -> None:
    (tmp_path / "test_skipped.py").write_text(f"import pytest\ndef test(): pytest.skip({reason!r})")
    options = ["--disable-plugin-autoload", "-p", "tests.plugins.skips", "--strict-skips"]
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    assert f"1  {reason} (" in done.stdout


@pytest.mark.parametrize("verb", ["install", "uninstall"])
def test_an_installation_without_root_fails_at_once_with_a_message(verb: str, tmp_path: Path) -> None:
    as_user = ["unshare", "--map-user=1000"] if os.geteuid() == 0 else []
    command = [*as_user, sys.executable, "-m", "scripts.package", verb, "--prefix", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.endswith(f"sudo make {verb}\n")
