"""The tasks of the builder that outlast a request."""

from collections.abc import Awaitable, Callable

import trio

from engine.lib.concurrency.keyed_tasks import KeyedTasks, retry_until_done
from engine.lib.errors import DriverError


class BuildTasks:
    """Runs clean-ups until they succeed. Call `begin` first.

    Attributes:
        nursery: Also runs the steps, which several builds may share.
    """

    def begin(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self._tasks = KeyedTasks(nursery)

    async def run_or_retry(self, key: str, clean_up: Callable[[], Awaitable[object]]) -> None:
        """Run a clean-up now, and repeat it later if it fails. Otherwise only the engine's next start would do it."""
        try:
            await clean_up()
        except DriverError:
            self.retry_later(key, clean_up)

    def retry_later(self, key: str, clean_up: Callable[[], Awaitable[object]]) -> None:
        """Run a clean-up after a build, and repeat it until it succeeds."""

        async def until_done() -> None:
            await retry_until_done(clean_up, "cannot clean up after a build")

        # `is_needed`: a sweep that is asked for while one runs must follow it, because that one may have looked too
        # early
        self._tasks.start(key, until_done, is_needed=lambda: True)
