"""An idle engine frees the garbage that a burst of work has left."""

import gc
import weakref

import trio
import trio.testing

from engine.daemon import memory


class Message:
    """Refers to itself, like a message of pyroute2."""

    def __init__(self) -> None:
        self.chain = [self]


async def test_garbage_in_the_oldest_generation_is_freed(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.tidy)
        await trio.testing.wait_all_tasks_blocked()
        message = Message()
        reference = weakref.ref(message)
        gc.collect(1)
        del message
        await trio.sleep(10 * memory.POLL_S)
        nursery.cancel_scope.cancel()
    assert reference() is None
