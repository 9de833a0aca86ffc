"""The removal of one batch of a prune."""

import pytest
import trio

from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.prune import remove_together


async def test_an_object_that_is_refused_stays_and_the_others_keep_their_order(autojump_clock) -> None:
    async def remove(number: int) -> None:
        await trio.sleep(10 - number)
        if number == 2:
            raise Rejected(Reason.CONFLICT, "in use")

    assert await remove_together([1, 2, 3], remove) == [1, 3]
    assert trio.current_time() == 9


async def test_a_failure_is_raised_after_the_other_removals_have_ended(autojump_clock) -> None:
    removed = []

    async def remove(number: int) -> None:
        await trio.sleep(number)
        if number == 1:
            raise DriverError("remove", "the disk has failed")
        removed.append(number)

    with pytest.raises(DriverError, match="the disk has failed"):
        await remove_together([1, 2, 3], remove)
    assert removed == [2, 3]
