"""The holder of a scope, in real cgroups. tests/e2e/container/test_systemd_scopes.py has the tests with systemd."""

import signal
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from engine.drivers.linux.host.cgroups import discover
from engine.drivers.linux.runtime import driver
from engine.drivers.linux.runtime.cgroup_plan import group_plan
from engine.drivers.linux.runtime.meter import members
from engine.drivers.linux.runtime.scope_plan import Scope
from engine.drivers.linux.supervisor import cgroups
from engine.lib.errors import DriverError
from tests.support.containers import RuntimeFixture
from tests.support.parts.processes import until

FACTS = discover()
SLICE = "holdertests.slice"
pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not FACTS.unified, reason="needs a mount of cgroup v2"),
]


@pytest.fixture(autouse=True)
def scopes_without_systemd(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    async def start_scope(scope: Scope, *arguments: object, **options: object) -> None:
        cgroups.create(group_plan(FACTS, scope.path, {}))

    async def ignore(scope: Scope, *arguments: object) -> None:
        pass

    monkeypatch.setattr(driver.systemd, "start_scope", start_scope)
    monkeypatch.setattr(driver.systemd, "stop_scope", ignore)
    monkeypatch.setattr(driver.systemd, "set_properties", ignore)
    yield
    cgroups.remove(group_plan(FACTS, f"/{SLICE}", {}))


async def test_a_scope_has_a_holder_until_the_exit_is_reported(port: RuntimeFixture) -> None:
    launch = port.launch("sleep", "1000")
    launch.spec["linux"]["cgroupsPath"] = f"{SLICE}:docker:{launch.container_id}"
    pid = await port.runtime.start(launch)
    scope = Path(FACTS.unified + port.runtime.cgroup_of(launch.container_id))
    (holder,) = (scope / cgroups.HOLDER / "cgroup.procs").read_text().split()
    await until(lambda: Path(f"/proc/{holder}/comm").read_text().strip() in (cgroups.HOLDER, "sleep"))
    await until(lambda: not any(Path(f"/proc/{holder}/fd").iterdir()))
    assert members(str(scope)) == (pid,)

    await port.runtime.signal(launch.container_id, signal.SIGKILL)
    await port.exit_of(launch)
    await until(lambda: "populated 0" in (scope / "cgroup.events").read_text())
    await port.runtime.forget(launch.container_id, launch.run)
    await until(lambda: not scope.exists())


async def test_a_new_limit_on_processes_ends_the_holder_and_nothing_else(port: RuntimeFixture) -> None:
    launch = port.launch("sleep", "1000")
    launch.spec["linux"]["cgroupsPath"] = f"{SLICE}:docker:{launch.container_id}"
    pid = await port.runtime.start(launch)
    scope = Path(FACTS.unified + port.runtime.cgroup_of(launch.container_id))
    holders = scope / cgroups.HOLDER / "cgroup.procs"
    assert holders.read_text()

    await port.runtime.update(launch.container_id, {"pids": {"limit": 5}})
    await until(lambda: not holders.read_text())
    assert members(str(scope)) == (pid,)


async def test_the_late_stop_of_a_scope_cannot_hit_the_next_run(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stop_slowly(scope: Scope) -> None:
        is_stopping.set()
        with trio.move_on_after(0.3):
            await has_started.wait()
        assert not has_started.is_set()

    is_stopping = trio.Event()
    has_started = trio.Event()
    launch = port.launch("true")
    launch.spec["linux"]["cgroupsPath"] = f"{SLICE}:docker:{launch.container_id}"
    await port.runtime.start(launch)
    await port.exit_of(launch)
    with monkeypatch.context() as patches:
        patches.setattr(driver.systemd, "is_known", lambda scope: True)
        patches.setattr(driver.systemd, "stop_scope", stop_slowly)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(port.runtime.forget, launch.container_id, launch.run)
            await is_stopping.wait()
            await port.runtime.start(replace(launch, run=launch.run + 1))
            has_started.set()


@pytest.mark.parametrize("is_empty", [True, False])
async def test_a_scope_that_blocks_a_start_is_stopped_only_if_it_is_empty(
    port: RuntimeFixture, monkeypatch: pytest.MonkeyPatch, is_empty: bool
) -> None:
    launch = port.launch("sleep", "1000")
    launch.spec["linux"]["cgroupsPath"] = f"{SLICE}:docker:{launch.container_id}"
    if not is_empty:
        await port.runtime.start(launch)
    stop_scope = AsyncMock()
    monkeypatch.setattr(driver.systemd, "is_known", lambda scope: True)
    monkeypatch.setattr(driver.systemd, "start_scope", AsyncMock(side_effect=DriverError("systemd", "Timeout")))
    monkeypatch.setattr(driver.systemd, "stop_scope", stop_scope)
    with pytest.raises(DriverError, match="Timeout"):
        await port.runtime.start(launch)
    assert stop_scope.called == is_empty
