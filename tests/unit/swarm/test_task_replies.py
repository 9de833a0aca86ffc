"""A manager bounds and validates what a task's node replies, because a worker is not trusted."""

import itertools
from collections.abc import Iterable
from unittest.mock import MagicMock

import pytest
import trio
import trio.testing

from engine.aggregates.swarm.task import TaskState, container_of
from engine.aggregates.values.swarm.service import TaskID
from engine.api.actions import CREATE_EXEC, INSPECT
from engine.api.tasks.client import MESSAGE_LENGTH_MAX, Reply, exchange
from engine.api.tasks.forwarding import TaskForwarder
from engine.drivers.interfaces.peers import PeerGone

TASK = TaskState(id=TaskID("a" * 25))


class Node:
    """Sends the given chunks, and then nothing."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)

    async def send(self, data: bytes) -> None:
        pass

    async def send_eof(self) -> None:
        pass

    async def receive(self) -> bytes:
        if (chunk := next(self._chunks, None)) is None:
            await trio.sleep_forever()
        return chunk


def reply_to(chunks: Iterable[bytes]) -> Reply:
    clock = trio.testing.MockClock(autojump_threshold=0)
    return trio.run(exchange, Node(chunks), "GET", "/", {}, b"", clock=clock)


def response(status: int, body: bytes) -> list[bytes]:
    return [b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n" % (status, len(body)), body]


def test_an_error_keeps_only_a_short_message() -> None:
    reply = reply_to(response(409, b'{"Id": "x", "message": "%s"}' % (b"m" * 5000)))
    assert reply == Reply(409, {"message": "m" * MESSAGE_LENGTH_MAX})


@pytest.mark.parametrize(
    ("chunks", "problem"),
    [
        ([], "does not reply"),
        ([b""], "invalid"),
        ([b"nonsense\r\n\r\n"], "invalid"),
        ([b"HTTP/1.1 101 UPGRADED\r\n\r\n"], "invalid"),
        (response(200, b"[]"), "invalid"),
        (response(200, b'{"a":' * 100_000), "invalid"),
        (response(301, b'{"message": "moved"}'), "invalid"),
        (response(999, b'{"message": "odd"}'), "invalid"),
        (response(500, b'{"message": 1}'), "invalid"),
        (itertools.chain([b"HTTP/1.1 200 OK\r\n\r\n"], itertools.repeat(b" " * 65536, 100)), "too long"),
    ],
)
def test_a_bad_reply_fails_its_request(chunks: Iterable[bytes], problem: str) -> None:
    with pytest.raises(PeerGone, match=problem):
        reply_to(chunks)


@pytest.mark.parametrize(
    ("action", "document"),
    [
        (INSPECT, {"Id": "b" * 64}),
        (INSPECT, {"Id": container_of(TASK.id), "ID": "b" * 64}),
        (CREATE_EXEC, {"Id": "../containers/x"}),
        (CREATE_EXEC, {"Id": "b" * 64}),
    ],
)
def test_a_node_cannot_name_a_container_or_an_exec_of_the_manager(action: str, document: dict[str, object]) -> None:
    local_execs = MagicMock(**{"find.return_value.container_id": "c" * 64})
    with pytest.raises(PeerGone, match="invalid id"):
        TaskForwarder(MagicMock(), local_execs, MagicMock())._check(action, TASK, Reply(200, document))
