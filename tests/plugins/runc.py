"""With ISHMAEL_RUNTIME=runc, skips the tests of features that need the native runtime. The summary counts them.

Such a test usually fails with the engine's own refusal, which names the feature. If the test does not show that
message, it needs the mark `native_runtime`.
"""

import re
from collections.abc import Generator

import pytest

from tests.support.servers.dockerd import version_of
from tests.support.servers.recording_runc import IS_DEFAULT_RUNTIME
from tests.support.servers.registry import tool

REFUSALS = {
    "user namespaces": r"a user namespace with the runtime \S+ is not|conflicting options: userns=auto and the runtime",
    "subpaths and image mounts": r"or of an image with the runtime|runtime runc: image mounts and subpaths",
    "idmap": r"idmap with the runtime \S+ is not implemented|conflicting options: idmap and the runtime",
    "shared propagation": r"shared propagation \(rslave works\) with the runtime",
}


def _reason(feature: str) -> str:
    return f"only the native runtime has {feature}"


def pytest_itemcollected(item: pytest.Item) -> None:
    if not IS_DEFAULT_RUNTIME:
        return
    if mark := item.get_closest_marker("native_runtime"):
        item.add_marker(pytest.mark.skip(reason=_reason(mark.args[0])))
    if (mark := item.get_closest_marker("runc_since")) and _numbers(version_of(tool("runc"))) < _numbers(mark.args[0]):
        item.add_marker(pytest.mark.skip(reason=f"needs runc {mark.args[0]} or later"))


def _numbers(version: str) -> list[int]:
    return [int(number) for number in version.split(".")]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if IS_DEFAULT_RUNTIME and report.failed:
        for feature, refusal in REFUSALS.items():
            if re.search(refusal, report.longreprtext):
                report.outcome = "skipped"
                report.longrepr = (str(item.path), item.location[1] or 0, _reason(feature))
                break
    return report
