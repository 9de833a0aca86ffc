"""Requests of BuildKit's clients that are large, or no requests at all."""

import pytest
import trio

from engine.builder.decoding import REQUEST_BYTES_MAX, read_request
from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Call, Status
from engine.lib.rpc.messages import ELEMENTS_MAX
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.parts.grpc import joined


async def solve(call: Call) -> bytes:
    return (await read_request(call, pb.SolveRequest)).ref.encode()


async def status(call: Call) -> bytes:
    return (await read_request(call, pb.StatusRequest)).ref.encode()


async def test_other_clients_are_served_while_a_large_request_is_decoded() -> None:
    async with joined(solve=solve, status=status) as caller:
        done: list[bytes] = []

        async def large() -> None:
            done.append(await caller.call("/solve", b"\x0a\x03ref" + b"\x4a\x08elements" * 300_000))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(large)
            served = 0
            while not done:
                assert await caller.call("/status", b"\x0a\x01a") == b"a"
                served += 1
        assert done == [b"ref"]
        assert served > 5


async def test_a_request_of_excessive_size_is_refused() -> None:
    """Before it is received."""
    async with joined(solve=solve, status=status) as caller:
        with pytest.raises(Status, match="too many elements") as refused:
            await caller.call("/solve", b"\x4a\0" * (ELEMENTS_MAX + 1))
        assert refused.value.code == grpc.INVALID
        with pytest.raises(Status, match="larger than max") as refused:
            await caller.call("/status", bytes(REQUEST_BYTES_MAX + 1))
        assert refused.value.code == grpc.EXHAUSTED
