"""The frontend gives the same results in the sandbox as in the test's own process."""

from collections.abc import Callable
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from engine.drivers.linux.dockerfiles import driver
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.formats.dockerfile.interface import Question, Request
from engine.lib.errors import DriverError, Rejected
from tests.simulation.drivers.dockerfiles import InProcessDockerfiles
from tests.support.builds.costly import ENDLESS
from tests.support.builds.samples import samples
from tests.unit.formats.dockerfile.support import build_text

pytestmark = pytest.mark.root
OTHERS = (
    ("FROM busybox\nRUNN x\n", {}),
    ("FROM missing\n", {}),
    ("from busybox as A\nRUN x\n", {"requestid": "frontend.lint"}),
    ("FROM busybox\nARG a\n", {"requestid": "frontend.outline"}),
    ("FROM busybox\n", {"requestid": "unknown"}),
    ("# syntax=other\n", {}),
    ("FROM busybox\nLABEL a=b\n", {"build-arg:SOURCE_DATE_EPOCH": "5"}),
    ("FROM busybox\nLABEL a=\udcff\n", {}),
    ("FROM busybox AS a\nRUN a\nFROM scratch\nLABEL a=b\n", {}),
    ("FROM busybox AS a\nRUN a\nFROM busybox\nRUN b\n", {}),
)


async def result_of(dockerfiles: Any, text: str, options: dict[str, str], is_classic: bool = False) -> object:
    """Return the outcome and the warnings, or the error."""

    def run(request: Request, answer: Callable[[Question], Any]) -> Any:
        async def answer_async(question: Question) -> Any:
            return answer(question)

        return trio.from_thread.run(dockerfiles.convert, replace(request, is_classic=is_classic), answer_async)

    try:
        built = await trio.to_thread.run_sync(
            lambda: build_text(text.encode(errors="surrogateescape"), options, run=run)
        )
    except Rejected as error:
        return type(error), vars(error)
    return built.outcome, built.warnings


@pytest.mark.slow
@pytest.mark.parametrize("is_classic", [False, True])
async def test_the_sandbox_changes_no_result(is_classic: bool) -> None:
    launcher = Launcher()
    sandboxed = driver.SandboxedDockerfiles(launcher)
    for text, options in (*((text, options) for _, _, options, text in samples()), *OTHERS):
        expected = await result_of(InProcessDockerfiles(), text, options, is_classic)
        assert await result_of(sandboxed, text, options, is_classic) == expected, text
    await launcher.retire(0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "value", "text", "message"),
    [
        ("CPU_S", 1, ENDLESS, "its limit of 1 s of CPU time"),
        (
            "SHARED_MEMORY_BYTES",
            64 << 20,
            "FROM scratch\nARG a=a\n" + "ARG a=$a$a\n" * 60,
            "workers exceeded their shared memory limit of 64 MiB",
        ),
        ("REPORT_BYTES_MAX", 1 << 20, "FROM scratch\nENV a=a\n" + "ENV a=$a$a\n" * 21, "exceeds the limit of 1 MiB"),
    ],
    ids=["CPU time", "shared memory", "result"],
)
async def test_exceeding_a_limit_gives_an_error_that_names_the_limit(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int, text: str, message: str
) -> None:
    monkeypatch.setattr(driver, limit, value)
    launcher = Launcher()
    try:
        failure = await result_of(driver.SandboxedDockerfiles(launcher), text, {})
    except DriverError as error:
        failure = error.message
    assert message in str(failure)
    await launcher.retire(0)
