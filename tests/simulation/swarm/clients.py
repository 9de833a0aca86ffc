"""Clients of a simulated swarm, and the check of their history. The register is a label of one config."""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import count

from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.config import ConfigUpdated
from engine.aggregates.swarm.secret import SecretCreated
from tests.simulation.lives import Answer
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import must
from tests.unit.raft.linearizable import NEVER, Operation, is_linearizable

REGISTER = {"Name": "register", "Data": "eA==", "Labels": {"value": ""}}
NOT_LINEARIZABLE = "clients saw what no single register would have shown"


class Clients:
    """Methods raise EngineGoneError if the engine dies."""

    def __init__(self) -> None:
        self._clock = count(1)
        self._reads: list[Operation] = []
        self._writes: dict[str, Operation] = {}
        self._secrets: dict[str, Operation] = {}
        self._wrong: list[str] = []

    async def begin(self, host: Host) -> None:
        await must(host, "POST", "/configs/create", REGISTER)

    async def read(self, host: Host) -> Answer:
        """A response with a warning promises nothing."""
        called = next(self._clock)
        answer = await host.ask("GET", "/configs/register")
        if answer.status != 503 and b"warning" not in answer.headers:
            value = answer.json["Spec"]["Labels"]["value"] if answer.status == 200 else answer.body
            self._reads.append(Operation(called, next(self._clock), False, value))
        return answer

    async def write(self, host: Host) -> None:
        before = await self.read(host)
        if before.status == 200:
            value = f"w{next(self._clock)}"
            path = f"/configs/register/update?version={before.json['Version']['Index']}"
            await self._change(self._writes, value, host, path, {**REGISTER, "Labels": {"value": value}})

    async def create(self, host: Host) -> None:
        name, manager = f"s{next(self._clock)}", host.manager
        answer = await self._change(self._secrets, name, host, "/secrets/create", {"Name": name, "Data": "eA=="})
        if answer.status == 201 and manager is not None and manager is host.manager:
            assert manager.views.secrets.get(answer.json["ID"]), f"{host.name} does not show its own write"

    async def _change(
        self, operations: dict[str, Operation], value: str, host: Host, path: str, body: object
    ) -> Answer:
        """Note a write as unknown until its response says more."""
        operations[value] = Operation(next(self._clock), NEVER, True, value)
        answer = await host.ask("POST", path, body)
        if answer.status < 400:
            operations[value] = operations[value]._replace(answered=next(self._clock))
        elif b"may or may not have been applied" not in answer.body:
            del operations[value]
            if answer.status != 503 and b"out of sequence" not in answer.body and b"warning" not in answer.headers:
                self._wrong.append(f"{path}: {answer.status} {answer.body!r}")
        return answer

    def judge(self, log: Sequence[Recorded]) -> Iterator[str]:
        """The log shows which of the writes without a response have happened."""
        yield from self._wrong
        logged = Counter(
            recorded.event.labels["value"] for recorded in log if isinstance(recorded.event, ConfigUpdated)
        )
        logged.update(recorded.event.name for recorded in log if isinstance(recorded.event, SecretCreated))
        operations = self._writes | self._secrets
        yield from (f"{value} happened {times} times" for value, times in logged.items() if times > 1)
        yield from (f"{value} was refused, and happened" for value in logged if value not in operations)
        yield from (
            f"{value} is lost"
            for value, operation in operations.items()
            if operation.answered < NEVER and value not in logged
        )
        if not is_linearizable(
            [*self._reads, *(operation for operation in self._writes.values() if operation.value in logged)], ""
        ):
            yield NOT_LINEARIZABLE
