"""`pytest --durations-file FILE` records the wall time and the CPU time of each test, and prints the largest sums.

The file has a line for each test: wall seconds, CPU seconds and the test's id, separated by tabs. A test's times
include the fixtures that it sets up or tears down. CPU time includes all processes below pytest, such as engines.
"""

import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Generator
from pathlib import Path

import pytest

from tests.support.processes import content, descendants

SLOWEST_FILES = 20


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--durations-file", type=Path, help="write the wall time and CPU time of each test to this file")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("--durations-file"):
        config.pluginmanager.register(CpuMeter())
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(Durations(path))


class CpuMeter:
    """Adds `cpu_s` to the last report of each test, in the process that runs it."""

    def __init__(self) -> None:
        self._used_s = 0.0
        self._descendants_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._used_s = _own_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            # Reading all of /proc takes longer than most unit tests, and they leave no process running.
            if item.get_closest_marker("root"):
                self._descendants_s = _descendants_cpu_s()
            used_s = _own_cpu_s() + self._descendants_s
            report.cpu_s = max(0.0, used_s - self._used_s)
            self._used_s = used_s
        return report


def _own_cpu_s() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def _descendants_cpu_s() -> float:
    """Return the CPU time of the running descendants, and of the children that they have reaped."""
    ticks = 0
    for pid in descendants(os.getpid()):
        with contextlib.suppress(OSError):
            ticks += sum(map(int, content(pid, "stat").rpartition(b")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


class Durations:
    """Collects the reports of all workers."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._wall_s: Counter[str] = Counter()
        self._cpu_s: Counter[str] = Counter()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        self._wall_s[test] += report.duration
        if report.when == "teardown":
            self._cpu_s[test] += getattr(report, "cpu_s", 0.0)
            with self._path.open("a") as file:
                file.write(f"{self._wall_s[test]:.3f}\t{self._cpu_s[test]:.3f}\t{test}\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"durations (each test: {self._path})")
        for line in (
            *self._table("folder", _folder_of),
            *self._table("slowest files", _file_of)[: SLOWEST_FILES + 1],
            self._table("", lambda _: "all tests")[-1],
        ):
            terminalreporter.line(line)

    def _table(self, title: str, group_of: Callable[[str], str]) -> list[str]:
        wall_s: Counter[str] = Counter()
        cpu_s: Counter[str] = Counter()
        for test, seconds in self._wall_s.items():
            wall_s[group_of(test)] += seconds
            cpu_s[group_of(test)] += self._cpu_s[test]
        rows = [f"{seconds:7.0f}{cpu_s[group]:7.0f}  {group}" for group, seconds in wall_s.most_common()]
        return [f" wall s  CPU s  {title}", *rows]


def _file_of(test: str) -> str:
    return test.partition("::")[0]


def _folder_of(test: str) -> str:
    """Return the kind of a test, such as `tests/unit`; for end-to-end tests also the area."""
    folders = Path(_file_of(test)).parent.parts
    return "/".join(folders[: 3 if "e2e" in folders else 2])
