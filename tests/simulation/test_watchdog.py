"""The simulations' watchdog, with tasks that hang as in earlier engines."""

import trio
import trio.testing

from tests.simulation.watchdog import free_the_stuck

LIMIT_S = 1_000.0


def run(*stuck: str, shields: int = 2, ends_after_s: float = 1.0) -> tuple[list[str], float]:
    """Run tasks that wait without end in shielded scopes, and one that ends. Return the reported names, and the time at
    the end."""
    complaints: list[str] = []

    async def wait(shields: int) -> None:
        if shields:
            with trio.CancelScope(shield=True):
                await wait(shields - 1)
        await trio.sleep_forever()

    async def parent(name: str) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait, shields, name=name)

    async def main() -> float:
        async with trio.open_nursery() as everything:
            everything.start_soon(free_the_stuck, everything.cancel_scope, LIMIT_S, complaints.append, name="watchdog")
            async with trio.open_nursery() as work:
                work.start_soon(trio.sleep, ends_after_s, name="ends")
                for name in stuck:
                    work.start_soon(parent, name, name=f"parent of {name}")
            everything.cancel_scope.cancel()
        return trio.current_time()

    return complaints, trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_tasks_that_end_in_time_are_not_reported() -> None:
    assert run(ends_after_s=LIMIT_S - 1) == ([], LIMIT_S - 1)


def test_shielded_tasks_that_hang_are_reported_and_ended() -> None:
    """Only the waiting tasks are reported, not their parents or tasks that have ended."""
    complaints, ended = run("an exit", "a start")
    assert len(complaints) == 1
    assert "'a start'" in complaints[0]
    assert "'an exit'" in complaints[0]
    for nobody in ("parent", "ends", "watchdog"):
        assert nobody not in complaints[0]
    assert ended == LIMIT_S


def test_unshielded_tasks_that_hang_are_reported_too() -> None:
    complaints, ended = run("a client", shields=0)
    assert "'a client'" in complaints[0]
    assert ended == LIMIT_S
