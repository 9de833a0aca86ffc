"""Skips the tests that this machine cannot run, and ends the output with what was skipped and why.

With `--strict-skips`, a skip fails the run unless tests/expected_skips.txt lists its reason.
"""

import re
from collections import defaultdict
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest

from engine.config.daemon import ConfigError
from engine.drivers.linux.diagnostics import requirements
from engine.drivers.linux.network.firewall.ruleset import Policy

EXPECTED = Path(__file__).parents[1] / "expected_skips.txt"
FILES_SHOWN = 2


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", action="store_true", help=f"fail on a skip that {EXPECTED.name} does not list")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Skips(is_strict=config.getoption("--strict-skips")))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("root") and (reason := _missing_for_engines()):
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Restore the reason of a skip inside a nursery, which pytest-trio replaces with a skip that has none."""
    try:
        yield
    except pytest.skip.Exception as skip:
        cause = skip.__context__
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        if not skip.msg and isinstance(cause, pytest.skip.Exception):
            raise cause from None
        raise


@cache
def _missing_for_engines() -> str:
    """Return why no engine can start here, such as missing privileges or an old kernel; "" if one can."""
    try:
        requirements.check(firewall=Policy(ipv6=False))
    except ConfigError as error:
        return str(error).partition(": ")[0]  # The rest is advice for users of the engine.
    return ""


def _is_expected(reason: str) -> bool:
    patterns = [line for line in EXPECTED.read_text().splitlines() if line and not line.startswith("#")]
    return any(re.fullmatch(pattern, reason) for pattern in patterns)


class Skips:
    """Collects the skips of all workers."""

    def __init__(self, *, is_strict: bool) -> None:
        self._is_strict = is_strict
        self._tests_by_reason: dict[str, set[str]] = defaultdict(set)

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.skipped and isinstance(report.longrepr, tuple):  # An expected failure has a traceback instead.
            self._tests_by_reason[report.longrepr[2].removeprefix("Skipped: ")].add(report.nodeid)

    pytest_collectreport = pytest_runtest_logreport

    def _unexpected(self) -> list[str]:
        return [reason for reason in self._tests_by_reason if self._is_strict and not _is_expected(reason)]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._unexpected() and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    @pytest.hookimpl(wrapper=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> Generator[None]:
        yield  # The other summaries come first.
        if self._tests_by_reason:
            terminalreporter.section("skipped")
        for reason, tests in sorted(self._tests_by_reason.items()):
            files = sorted({test.partition("::")[0].removeprefix("tests/") for test in tests})
            more = f" and {len(files) - FILES_SHOWN} more" if files[FILES_SHOWN:] else ""
            terminalreporter.line(f"{len(tests):5}  {reason} ({', '.join(files[:FILES_SHOWN])}{more})")
        for reason in self._unexpected():
            terminalreporter.line(f"FAILED: tests/{EXPECTED.name} does not list this skip: {reason}", red=True)
