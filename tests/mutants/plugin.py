"""A plugin of pytest that records the CPU time and the result of each test, and makes properties repeatable."""

import os
from collections.abc import Generator

import pytest
from hypothesis import Phase, settings

from tests.mutants.probes import without_parameters

# Any failing example will do, so none is shrunk.
settings.register_profile(
    "mutants", deadline=None, derandomize=True, max_examples=25, phases=(Phase.explicit, Phase.generate)
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", help="a file that gets a line for each test: its name, CPU seconds, and its result")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    started_s, failures = _cpu_s(), item.session.testsfailed
    result = yield
    if file := item.config.getoption("costs"):
        verdict = "passed" if item.session.testsfailed == failures else "failed"
        with open(file, "a") as lines:
            lines.write(f"{without_parameters(item.nodeid)} {_cpu_s() - started_s:.3f} {verdict}\n")
    return result


def _cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
