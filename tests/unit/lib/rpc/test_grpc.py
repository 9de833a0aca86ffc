"""gRPC over HTTP/2: the engine's client and server with each other, and the behaviour of real peers."""

import pytest
import trio
import trio.testing

from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Call, Caller, Status
from engine.lib.rpc.http2 import (
    CONNECTION_WINDOW_BYTES,
    HELD_BYTES_MAX,
    STREAM_WINDOW_BYTES,
    UNREAD_BYTES_MAX,
    Connection,
    StreamClosedError,
)
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.parts.grpc import joined


async def echo(call: Call) -> bytes:
    return await call.messages.one()


async def test_a_call_of_any_size_is_answered() -> None:
    async with joined(echo=echo) as caller:
        for size in (0, 1, 16_385, 3 * STREAM_WINDOW_BYTES):
            assert await caller.call("/echo", b"x" * size) == b"x" * size


async def test_a_status_says_what_went_wrong() -> None:
    async def refuse(call: Call) -> bytes:
        raise Status(grpc.NOT_FOUND, "no such thing: ä\n%", b"details")

    async def fail(call: Call) -> bytes:
        raise ValueError("a bug")

    async with joined(refuse=refuse, fail=fail) as caller:
        with pytest.raises(Status) as refused:
            await caller.call("/refuse", b"")
        status = refused.value
        assert (status.code, status.message, status.details) == (grpc.NOT_FOUND, "no such thing: ä\n%", b"details")
        with pytest.raises(Status, match="a bug"):
            await caller.call("/fail", b"")
        with pytest.raises(Status, match="unknown method"):
            await caller.call("/none", b"")


async def test_a_reader_that_does_not_read_holds_back_its_own_stream_only() -> None:
    go_on = trio.Event()

    async def slow(call: Call) -> bytes:
        await go_on.wait()
        return str(len(await call.messages.one())).encode()

    async with joined(slow=slow, echo=echo) as caller:
        async with trio.open_nursery() as nursery:
            answers: list[bytes] = []

            async def large() -> None:
                answers.append(await caller.call("/slow", b"x" * 4 * STREAM_WINDOW_BYTES))

            nursery.start_soon(large)
            with trio.fail_after(DEADLINE_S):
                for _ in range(5):
                    assert await caller.call("/echo", b"y") == b"y"
                assert answers == []
                go_on.set()
        assert answers == [str(4 * STREAM_WINDOW_BYTES).encode()]


async def test_many_messages_go_both_ways() -> None:
    async def double(call: Call) -> None:
        async for message in call.messages:
            await call.send(message * 2)

    async with joined(double=double) as caller:
        stream = caller.open("/double")
        sent = [str(number).encode() for number in range(500)]
        await stream.send(b"".join(map(grpc.framed, sent)), end=True)
        assert [message async for message in grpc.Messages(stream)] == [message * 2 for message in sent]
        await grpc.finish(stream)


async def test_closing_a_connection_ends_its_calls() -> None:
    ended = trio.Event()

    async def wait(call: Call) -> None:
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    async with joined(wait=wait) as caller:
        stream = caller.open("/wait")
        await trio.testing.wait_all_tasks_blocked()
        stream.reset()
        with trio.fail_after(5 * PATIENCE):
            await ended.wait()
    with pytest.raises(StreamClosedError):
        caller.open("/wait")


async def test_unfinished_messages_of_a_connection_have_a_common_limit() -> None:
    """The next ones are accepted when the others have ended."""
    size = grpc.MESSAGE_BYTES_MAX
    async with joined(echo=echo) as caller:
        streams = [caller.open("/echo") for _ in range(HELD_BYTES_MAX // size + 1)]
        with trio.fail_after(DEADLINE_S), pytest.raises(Status, match="too many large messages") as refused:
            for stream in streams:
                await stream.send(grpc.framed(bytes(size))[:-1])
            await grpc.finish(streams[-1])
        assert refused.value.code == grpc.EXHAUSTED
        for stream in streams:
            stream.reset()
        assert await caller.call("/echo", bytes(size)) == bytes(size)


async def test_streams_that_no_one_reads_have_a_common_limit() -> None:
    """The client can send more when they are read."""
    go_on = trio.Event()

    async def slow(call: Call) -> bytes:
        await go_on.wait()
        return str(len([message async for message in call.messages])).encode()

    async with joined(slow=slow) as caller, trio.open_nursery() as nursery:
        answers: list[bytes] = []
        sent = 0

        async def send() -> None:
            nonlocal sent
            stream = caller.open("/slow")
            await stream.send(grpc.framed(bytes((1 << 16) - grpc.HEAD_BYTES)) * 64, end=True)
            sent += 1
            answers.append(await grpc.Messages(stream).one())
            await grpc.finish(stream)

        count = 40
        for _ in range(count):
            nursery.start_soon(send)
        await trio.testing.wait_all_tasks_blocked()
        assert sent * STREAM_WINDOW_BYTES <= UNREAD_BYTES_MAX + CONNECTION_WINDOW_BYTES + STREAM_WINDOW_BYTES
        go_on.set()
    assert answers == [b"64"] * count


def test_repeated_metadata_that_is_not_ascii_is_quoted() -> None:
    assert grpc.strings(["a", "b"], "names") == (("names", "a"), ("names", "b"))
    assert grpc.strings(["ä"], "names") == (("names", "%C3%A4"), ("names-encoded", "1"))


async def test_no_empty_chunk_is_sent() -> None:
    """Inside another connection it would be an empty message, which ends BuildKit's sessions."""
    local_end, remote_end = trio.testing.memory_stream_pair()
    sizes: list[int] = []

    class Counting:
        receive_some = local_end.receive_some

        async def send_all(self, data: bytes) -> None:
            sizes.append(len(data))
            await local_end.send_all(data)

    server = Connection(remote_end, grpc.server({"/echo": echo}, lambda error: Status(grpc.INTERNAL, repr(error))))
    client = Connection(Counting())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        await nursery.start(client.run)
        for _ in range(5):
            await Caller(client).call("/echo", b"x")
        nursery.cancel_scope.cancel()
    assert sizes
    assert 0 not in sizes


async def test_invalid_utf8_ends_only_its_call() -> None:
    """In a path, in a header, and in an error message that quotes them."""

    async def refuse(call: Call) -> bytes:
        raise Status(grpc.NOT_FOUND, "no such ref: \udcff")

    async with joined(refuse=refuse, echo=echo) as caller:
        odd = caller.connection.open([(b":method", b"POST"), (b":path", b"/\xff"), (b"x", b"\xff")])  # type: ignore[list-item]
        with pytest.raises(Status, match="unknown method"):
            await grpc.finish(odd)
        with pytest.raises(Status, match="no such ref: "):
            await caller.call("/refuse", b"")
        assert await caller.call("/echo", b"x") == b"x"


@pytest.mark.parametrize("trailer", [("grpc-status", "abc"), ("grpc-status-details-bin", "a")])
async def test_a_malformed_status_is_an_error_of_its_call(trailer: tuple[str, str]) -> None:
    async def answer(call: Call) -> None:
        call._stream.send_headers(((":status", "200"), trailer), end=True)

    async with joined(answer=answer) as caller:
        with pytest.raises(Status, match="malformed grpc-status"):
            await caller.call("/answer", b"")


async def test_a_stream_that_the_other_side_has_closed_raises() -> None:
    """Also when later calls have made the library forget it: a build's transfer ended with a bug."""

    async def answer_at_once(call: Call) -> bytes:
        return b"enough"

    async with joined(brief=answer_at_once, echo=echo) as caller:
        stream = caller.open("/brief")
        await grpc.finish(stream)
        for _ in range(3):
            await caller.call("/echo", b"x")
        with pytest.raises(StreamClosedError):
            await stream.send(b"", end=True)
