"""The supervisor's connection to a copier that is started on demand."""

import os
import resource

import pytest
import trio

from engine.drivers.linux.supervisor.protocol.messages import HELLO
from tests.deadlines import DEADLINE_S
from tests.support.containers import RuntimeFixture, logged
from tests.support.parts.processes import sleeper, until, waiting

pytestmark = pytest.mark.root


@pytest.mark.parametrize("has_copier", [False, True])
async def test_output_is_copied_if_descriptors_were_short_until_after_the_exit(
    port: RuntimeFixture, has_copier: bool
) -> None:
    if has_copier:
        await sleeper(port)
    launch, supervisor = port.launch("echo", "ahoy"), (await port.runtime._connection.request(HELLO, {}))["pid"]
    limits = resource.prlimit(supervisor, resource.RLIMIT_NOFILE)

    async def take_descriptors() -> None:
        await waiting(launch)
        resource.prlimit(supervisor, resource.RLIMIT_NOFILE, (3, limits[1]))

    try:
        await port.runtime.start(launch, take_descriptors)
        await port.exit_of(launch)
    finally:
        resource.prlimit(supervisor, resource.RLIMIT_NOFILE, limits)
    with trio.fail_after(DEADLINE_S):
        await port.runtime.drained(launch.container_id, launch.run)
    assert logged(launch) == "ahoy\n"
    if not has_copier:
        copier = (await port.runtime._connection.request(HELLO, {}))["copier"]
        await until(lambda: not os.path.exists(f"/proc/{copier}"))
