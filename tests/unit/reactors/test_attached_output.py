"""Errors while the engine reads the output of a health check or a build step."""

from collections.abc import Callable
from typing import Any, cast

import pytest
import trio

from engine.lib.errors import DriverError
from engine.reactors.container.output.attached import run_attached


class LostStreams:
    """Loses its supervisor before it has sent the request, or after that."""

    def __init__(self, *, sends: bool) -> None:
        self._sends = sends

    async def attach(self, *arguments: object, registered: Callable[[], None], **options: object) -> None:
        if self._sends:
            registered()
        await trio.lowlevel.checkpoint()
        raise DriverError("attach", "the supervisor is not reachable")


async def read_forever(output: trio.socket.SocketType) -> None:
    await trio.sleep_forever()


@pytest.mark.parametrize("sends", [False, True])
async def test_a_failed_attachment_is_a_plain_error(sends: bool) -> None:
    """Callers turn a DriverError into a failed probe or step. They would take a group of errors for a bug."""
    streams = cast(Any, LostStreams(sends=sends))
    with pytest.raises(DriverError, match="not reachable"):
        await run_attached(streams, "web", trio.sleep_forever, read_forever, multiplexed=False)
