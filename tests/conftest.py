"""Settings and fixtures for the whole test session."""

import gc
import os
import resource
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.deadlines import DEADLINE_S
from tests.sampling import IS_LONG_RUN, SEED
from tests.support import shared_mounts
from tests.support.clients import locales
from tests.support.containers import RuntimeFixture, make_busybox, runtime_fixture
from tests.support.engine import ROOT, Engine
from tests.support.servers.registry import cli_version

pytest_plugins = ["tests.plugins.durations", "tests.plugins.runc", "tests.plugins.selection", "tests.plugins.skips"]
# A failed assertion in these helpers shows its values, as one in a test does.
pytest.register_assert_rewrite(
    *(f"tests.support.{name}" for name in ("builds", "commands", "parts", "security", "storage", "stories"))
)

# Machines are shared and busy: a slow example is not a failure. Only trials draw new examples.
settings.register_profile(
    "ishmael", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=not SEED, print_blob=True
)
settings.load_profile("ishmael")

# Tests create many objects and few cycles. With the default, a quarter of the time of some is spent on collections.
gc.set_threshold(10_000)


@pytest.fixture(scope="session", autouse=True)
def engines_leave_nothing_behind() -> Iterator[None]:
    """Check that no namespace, mount, cgroup or process of an engine outlives the session."""
    yield
    deadline = time.monotonic() + DEADLINE_S
    while left := [leak for engine in Engine.made for leak in engine.leaks()]:
        assert time.monotonic() < deadline, "engines under test left behind:\n" + "\n".join(left)
        time.sleep(0.05)


@pytest.fixture(scope="session", autouse=True)
def programs_run_in_the_chosen_locale(tmp_path_factory: pytest.TempPathFactory) -> None:
    """With ISHMAEL_LOCALE, give that locale to every program that tests start. pytest itself keeps its encoding."""
    if locales.CHOSEN:
        os.environ.update(locales.compile_locale(locales.CHOSEN, tmp_path_factory.mktemp("locales")))


def pytest_configure() -> None:
    """Separate the tests from the machine's mounts, and from the user's settings such as DOCKER_CONTEXT."""
    shared_mounts.enter_namespace()
    # Data roots need an ordinary disk. On Debian 13, /tmp is a tmpfs with nosuid and nodev.
    tempfile.tempdir = os.environ.get("TMPDIR") or "/var/tmp"
    # Engines get the limit of ishmael.service. A login has a soft limit of 1,024, which lowers those on connections.
    open_files_max = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 524_288)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
    for name in list(os.environ):
        if name.startswith(("DOCKER_", "BUILDX_", "BUILDKIT_", "COMPOSE_")):
            del os.environ[name]
    # A call of docker, Compose or buildx otherwise spends a quarter of its time on garbage collections.
    os.environ.setdefault("GOGC", "800")


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.is_relative_to(ROOT / "tests/e2e"):
        item.add_marker(pytest.mark.root)
    if item.get_closest_marker("long") and not IS_LONG_RUN:
        item.add_marker(pytest.mark.skip(reason="only `make trial NAME=long` runs it, or ISHMAEL_LONG=1"))
    if item.get_closest_marker("current_cli") and cli_version() < 28:
        item.add_marker(pytest.mark.skip(reason="needs a docker CLI of version 28 or later"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    Engine.uses_forks = item.get_closest_marker("real_processes") is None


def pytest_collection_finish() -> None:
    """Exclude modules and tests from garbage collection, because they live as long as the session."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module")
def layer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the files of busybox, for containers without an engine."""
    return make_busybox(tmp_path_factory.mktemp("layer"))


@pytest.fixture
async def port(tmp_path: Path, layer: Path) -> AsyncIterator[RuntimeFixture]:
    """The test's own Linux runtime, and what it starts."""
    async with runtime_fixture(tmp_path, layer) as opened:
        yield opened
