"""The limit on the refusals that are recorded for each client."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import trio
import trio.testing

from engine.aggregates.decider import Cause
from engine.aggregates.system.refusal import Refusal
from engine.operations.refusals import BURST, CLIENTS_MAX, Refusals


def test_a_flood_does_not_hide_another_clients_denial_after_many_clients_have_left() -> None:
    execute = AsyncMock()
    refusals = Refusals(SimpleNamespace(log=SimpleNamespace(execute=execute), entropy=SimpleNamespace(hex_id=str)))

    async def deny(uid: int) -> None:
        refusal = Refusal(action="container.create", subject="", message="denied", denied=True)
        await refusals.record(refusal, Cause(actor=f"uid={uid}", correlation="", causation=""))

    async def scenario() -> None:
        for uid in range(CLIENTS_MAX):
            await deny(uid)
        await trio.sleep(3600)
        for _ in range(2 * BURST):
            await deny(5000)
        await deny(5001)

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert execute.call_args.kwargs["cause"].actor == "uid=5001"
    assert execute.call_count == CLIENTS_MAX + BURST + 1
