"""Which conditions a webhook tells a person, and what it does if its receiver fails (docs/guides/monitor.md)."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.system.conditions import ReportConditions
from engine.aggregates.values.condition import Condition, Severity
from engine.config.daemon import TextFormat, Webhook
from engine.daemon.monitoring.posting import Answer
from engine.daemon.monitoring.webhooks.formats import Text
from engine.daemon.monitoring.webhooks.receiver import Receiver
from engine.daemon.monitoring.webhooks.texts import TextDelivery
from tests.support.stories.engine import World, play


class Phone(Receiver):
    """Answers with `status`, and keeps what it has accepted."""

    def __init__(self, world: World) -> None:
        super().__init__(Webhook(name="phone", url="https://example.org/token", format=TextFormat.NTFY))
        self.world = world
        self.status = 200
        self.texts: list[str] = []
        self._open: dict[str, Condition] = {}

    async def ask(self, client: Any, content: Any) -> Answer:
        assert isinstance(content, Text)
        if self.status == 200:
            self.texts.append("\n".join(content.lines))
        return Answer(self.status, b"")

    async def run(self) -> None:
        await TextDelivery(self.world.lives.engine.store, self, None, "pequod").run()

    async def raise_condition(self, kind: str, severity: Severity = Severity.ERROR, *, then_s: float) -> None:
        since = self.world.clock.now_ns()
        self._open[kind] = Condition(kind=kind, severity=severity, cause=f"{kind} is bad", remedy="Act.", since=since)
        await self._report(then_s)

    async def clear(self, kind: str, *, then_s: float) -> None:
        del self._open[kind]
        await self._report(then_s)

    async def _report(self, then_s: float) -> None:
        await self.world.lives.engine.store.report("test", "", ReportConditions(conditions=tuple(self._open.values())))
        await trio.sleep(then_s)


@pytest.fixture
def with_phone(tmp_path: Path) -> Callable[[Callable[[Phone], Awaitable[None]]], None]:
    def run(story: Callable[[Phone], Awaitable[None]]) -> None:
        async def main(world: World) -> None:
            await world.ask("GET", "/_ping")
            phone = Phone(world)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(phone.run)
                await trio.sleep(1)
                await story(phone)
                nursery.cancel_scope.cancel()

        play(tmp_path, main)

    return run


def test_a_condition_is_told_when_it_has_lasted_a_minute_and_when_it_ends(with_phone: Any) -> None:
    async def story(phone: Phone) -> None:
        await phone.raise_condition("resolver", then_s=30)
        await phone.clear("resolver", then_s=1)
        await phone.raise_condition("disk", then_s=58)
        assert phone.texts == []
        await trio.sleep(4)
        await phone.clear("disk", then_s=1)
        assert phone.texts == ["[pequod] Error: disk is bad.\nAct.", "[pequod] This error has ended: disk is bad."]

    with_phone(story)


def test_of_the_condition_of_an_upgrade_only_the_end_of_an_error_is_told(with_phone: Any) -> None:
    async def story(phone: Phone) -> None:
        for severity in Severity:
            await phone.raise_condition("upgrade", severity, then_s=70)
            await phone.clear("upgrade", then_s=1)
        assert phone.texts == ["[pequod] This error has ended: upgrade is bad."]

    with_phone(story)


@pytest.mark.parametrize("status", [401, 429, 503])
def test_a_backlog_becomes_one_summary_with_the_open_errors(with_phone: Any, status: int) -> None:
    async def story(phone: Phone) -> None:
        phone.status = status
        await phone.raise_condition("disk", then_s=70)
        await phone.raise_condition("resolver", then_s=70)
        await phone.clear("resolver", then_s=70)
        (condition,) = phone.conditions()
        assert condition.cause == f"the webhook phone keeps failing: the receiver answered {status}"
        phone.status = 200
        await trio.sleep(31)
        (summary,) = phone.texts
        assert summary.startswith("[pequod] 3 messages could not be sent in time. Errors that are still open: disk.")
        assert summary.index("This error has ended: resolver") < summary.index("Error: resolver is bad")
        assert list(phone.conditions()) == []

    with_phone(story)


@pytest.mark.parametrize("status", [400, 413, 422])
def test_a_refused_text_is_dropped_and_is_a_condition_until_another_is_accepted(with_phone: Any, status: int) -> None:
    async def story(phone: Phone) -> None:
        phone.status = status
        await phone.raise_condition("disk", then_s=70)
        phone.status = 200
        await trio.sleep(70)
        assert ([condition.kind for condition in phone.conditions()], phone.texts) == (["webhook"], [])
        await phone.clear("disk", then_s=1)
        assert (list(phone.conditions()), len(phone.texts)) == ([], 1)

    with_phone(story)
