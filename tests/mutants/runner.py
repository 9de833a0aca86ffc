"""Runs tests against mutants, in a copy of the checkout."""

import contextlib
import gc
import multiprocessing.connection
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.mutants.mutant import Mutant
from tests.mutants.probes import with_probes
from tests.support.checkout import copy_of_checkout, environment_for

UNIT_BUDGET_S, SIMULATION_BUDGET_S = 20.0, 60.0
"""The CPU time of the tests that are chosen for one mutant. Only a survivor uses all of it."""
_HANG_S = 120
_IN_MEMORY = "/dev/shm"
"""For the tests' files, because the log's tests would spend most of their time in fsync."""
_MEMORY_BYTES = 2 << 30
_OPTIONS = (
    *("-p", "tests.mutants.plugin", "-p", "no:cacheprovider", "-p", "no:xdist", "--hypothesis-profile=mutants"),
    *("-m", "not root and not long"),
    "--confcutdir=tests/unit",  # tests/conftest.py imports all drivers, for tests that need root.
)
# Importing the libraries takes longer than the tests of most mutants.
_FORK_SERVER = multiprocessing.get_context("forkserver")
_FORK_SERVER.set_forkserver_preload(
    """cryptography.x509 docker eventsourcing.sqlite httpx hypothesis.stateful hypothesis.extra.pytestplugin
    anyio.pytest_plugin pytest_trio.plugin quart_trio sqlite_utils xdist.plugin""".split()
)
_PROCESSES_LOCK = threading.Lock()
"""`Process.start` collects the exit codes of all processes. If two threads read the same one, it is lost."""

Costs = dict[str, float]
"""CPU seconds by the name of a test."""


def find_tests(mutants: Sequence[Mutant], arguments: Sequence[str]) -> dict[str, Costs]:
    """Run pytest once on the unchanged code. Return the passing tests that reach each mutant, by its name."""
    with copy_of_checkout() as copy:
        reached_file, costs_file = copy / "reached", copy / "costs"
        reached_file.touch()
        for path in {mutant.path for mutant in mutants}:
            in_file = [mutant for mutant in mutants if mutant.path == path]
            (copy / path).write_text(with_probes((copy / path).read_text(), in_file, str(reached_file)))
        command = [sys.executable, "-m", "pytest", *_OPTIONS, "--tb=short", f"--costs={costs_file}", *arguments]
        status = subprocess.run(command, cwd=copy, env=environment_for(copy), check=False).returncode
        if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            sys.exit("the tests cannot be run")
        results = [line.split() for line in costs_file.read_text().splitlines()]
        reached = [line.partition(" ") for line in reached_file.read_text().splitlines()]
    failed = {test for test, _, verdict in results if verdict == "failed"}
    costs: Costs = defaultdict(float)
    for test, cpu_s, _ in results:
        if test not in failed:
            costs[test] += float(cpu_s)
    tests: dict[str, Costs] = {mutant.name: {} for mutant in mutants}
    for name, _, test in reached:
        if not test:  # Any test may depend on what an import has computed.
            tests[name] |= costs
        elif test in costs:
            tests[name][test] = costs[test]
    return tests


def choose_tests(mutant: Mutant, costs: Costs) -> Costs:
    """Return the tests that are tried on a mutant, in order: unit tests, and then simulations.

    Simulations have their own budget, because hundreds of cheaper unit tests would otherwise leave no time for them.

    Args:
        mutant: The tests of its package are preferred, and then the cheapest.
        costs: The tests that reach the mutant.
    """
    own_folder = f"tests/unit/{Path(mutant.path).parts[1]}/"
    ordered = sorted(costs.items(), key=lambda item: (not item[0].startswith(own_folder), item[1], item[0]))
    simulations = {test: cost for test, cost in ordered if test.startswith("tests/simulation/")}
    unit_tests = {test: cost for test, cost in ordered if test not in simulations}
    return _within(UNIT_BUDGET_S, unit_tests) | _within(SIMULATION_BUDGET_S, simulations)


def _within(budget_s: float, costs: Costs) -> Costs:
    """Return the first test, and each further one that fits into the budget."""
    chosen: Costs = {}
    for test, cost in costs.items():
        if not chosen or cost <= budget_s:
            chosen[test] = cost
            budget_s -= cost
    return chosen


def catch(mutant: Mutant, tests: Costs, copy: Path) -> str | None:
    """Return the first test that fails with the mutant, or the limit that ended the tests. None if all pass."""
    file = copy / mutant.path
    source = file.read_text()
    _write(file, mutant.apply(source))
    try:
        # Each folder gets its own run, because importing the tests of all folders takes longer than most tests.
        folders: dict[tuple[str, ...], Costs] = defaultdict(dict)
        for test, cost in tests.items():
            folders[Path(test.partition("::")[0]).parent.parts[:3]][test] = cost
        return next(filter(None, (_first_failure(in_folder, copy) for in_folder in folders.values())), None)
    finally:
        _write(file, source)


def _first_failure(tests: Costs, copy: Path) -> str | None:
    with tempfile.TemporaryDirectory(dir=_IN_MEMORY) as folder:
        output = Path(folder, "output")
        options = ["-x", "--tb=no", "--assert=plain", f"--timeout={_HANG_S}", "--timeout-method=thread"]
        arguments = [*_OPTIONS, *options, f"--basetemp={folder}/tests", *tests]
        cpu_s = int(15 + 2 * sum(tests.values()))
        process = _FORK_SERVER.Process(target=_run_pytest, args=(arguments, copy, output, cpu_s))
        with _PROCESSES_LOCK:
            process.start()
        try:
            multiprocessing.connection.wait([process.sentinel])
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        with _PROCESSES_LOCK:
            process.join()
        status, text = process.exitcode, output.read_text(errors="replace")
    if status == pytest.ExitCode.OK:
        return None
    if failure := re.search(r"^(?:FAILED|ERROR) (tests/\S+)", text, re.MULTILINE):
        return failure[1]
    if status == -signal.SIGKILL:
        return "the limit of CPU time"
    if "+ Timeout +" in text:
        return "the timeout"
    if "while loading conftest" in text:
        return "an import"
    raise RuntimeError(f"pytest has ended with status {status}:\n{text[-4000:]}")


def _run_pytest(arguments: list[str], copy: Path, output: Path, cpu_s: int) -> None:
    """Run in a child of the fork server, which has imported nothing of the engine."""
    gc.freeze()  # A collection would copy every page.
    os.setpgid(0, 0)
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_s, cpu_s))
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))
    with output.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    os.chdir(copy)
    os.environ.update(environment_for(copy))
    sys.dont_write_bytecode = False
    sys.path.insert(0, str(copy))
    for name in [name for name in sys.modules if name.partition(".")[0] in ("engine", "tests")]:
        del sys.modules[name]
    status = pytest.main(arguments)
    sys.stdout.flush()
    os._exit(status)  # A mutant may have left threads that never end.


def _write(file: Path, source: str) -> None:
    """Python would use the old bytecode for a file of the same size that is written in the same second."""
    file.write_text(source)
    for bytecode in file.parent.glob(f"__pycache__/{file.stem}.*"):
        bytecode.unlink()
