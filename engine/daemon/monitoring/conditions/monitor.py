"""Keeps the list of conditions (current problems, such as a full disk), and records its changes in the event log.

The list is in memory, because it must be available when the log cannot be written. To add a condition, write a check
that returns it while it holds (checks.py), decide whether it `stops_containers`, and add a row to
docs/guides/monitor.md.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONDITIONS
from engine.aggregates.system.conditions import HOST, ConditionRaised, ReportConditions, decide
from engine.aggregates.values.condition import Condition, Severity
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import Bulkhead, run_forever
from engine.lib.errors import DriverError

logger = logging.getLogger("ishmael.conditions")
NAME = "conditions"
INTERVAL_S = 2.5
PROBE_TIMEOUT_S = 30.0

Check = Callable[[], Iterable[Condition]]
"""Reads only memory. It runs whenever somebody asks for the list."""
Probe = Callable[[], Awaitable[Iterable[Condition]]]
"""Asks the host. It is repeated every INTERVAL_S, and must return within a few seconds."""


class ConditionMonitor:
    """Keeps the list of the engine's current problems, which are called conditions.

    They come from checks and probes. A check reads only memory, and runs whenever the list is requested. A probe
    queries the host, and is repeated in the background.
    """

    def __init__(self, store: StateStore, checks: Sequence[Check], probes: Mapping[str, Probe]) -> None:
        self._store = store
        self._checks = list(checks)
        self._probes = probes
        self._probed: dict[str, tuple[Condition, ...]] = {}
        self._since: dict[str, int] = {}

    def add_check(self, check: Check) -> None:
        self._checks.append(check)

    def current(self) -> tuple[Condition, ...]:
        """Return the conditions that hold now, errors first."""
        results = (*(check() for check in self._checks), *self._probed.values())
        conditions = {condition.key: condition for result in results for condition in result}
        for key in conditions.keys() - self._since.keys():
            self._since[key] = self._store.clock.now_ns()
        if len(self._probed) == len(self._probes):  # Before that, an earlier engine's condition may still be found.
            self._since = {key: self._since[key] for key in conditions}
        dated = (replace(condition, since=self._since[key]) for key, condition in conditions.items())
        return tuple(sorted(dated, key=lambda condition: condition.severity is not Severity.ERROR))

    async def run(self) -> None:
        """Repeat the probes and record changes, until cancelled.

        A condition that an earlier engine has recorded, and that still holds, keeps its original `since`.
        """
        recorded = self._store.log.state(CONDITIONS, HOST).open
        self._since |= {key: condition.since for key, condition in recorded.items()}
        async with trio.open_nursery() as nursery:
            for name, probe in self._probes.items():
                run_forever(nursery, f"probe of {name}", partial(self._repeat, name, probe))
            while True:
                await trio.sleep(INTERVAL_S)
                if len(self._probed) == len(self._probes):
                    await self._record()

    async def _repeat(self, name: str, probe: Probe) -> None:
        bulkhead = Bulkhead(f"probe of {name}")
        cause = f"the probe of {name} has failed or does not return"
        remedy = "See the engine's log."
        failure = Condition(kind="probe", subject=name, severity=Severity.WARNING, cause=cause, remedy=remedy)
        while True:
            result: tuple[Condition, ...] = (failure,)
            with bulkhead.contain(), trio.move_on_after(PROBE_TIMEOUT_S):
                result = tuple(await probe())
            self._probed[name] = result
            await trio.sleep(INTERVAL_S)

    async def _record(self) -> None:
        report = ReportConditions(conditions=self.current())
        if not decide(self._store.log.state(CONDITIONS, HOST), report):
            return
        with contextlib.suppress(DriverError):  # The next round tries again.
            committed = await self._store.report(NAME, NAME, report)
            for recorded in committed.recorded:
                if isinstance(recorded.event, ConditionRaised):
                    logger.warning("%s", recorded.event.condition.sentence)
