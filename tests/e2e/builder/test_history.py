"""The history of builds for BuildKit's clients."""

import contextlib
import json
from pathlib import Path

import pytest
import trio

from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import Connection
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine

pytestmark = pytest.mark.root
CONTROL = "/moby.buildkit.v1.Control"


async def ask(engine: Engine, method: str, request: bytes) -> list[bytes]:
    """Return the responses to one call of BuildKit's protocol."""
    stream = await trio.open_unix_socket(str(engine.socket))
    await stream.send_all(b"POST /grpc HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += await stream.receive_some(1)
    answers: list[bytes] = []
    async with stream, trio.open_nursery() as nursery:
        connection = Connection(stream)
        await nursery.start(connection.run)
        call = grpc.Caller(connection).open(f"{CONTROL}/{method}")
        await call.send(grpc.framed(request), end=True)
        async for answer in grpc.Messages(call):
            answers.append(answer)
        await grpc.finish(call)
        nursery.cancel_scope.cancel()
    return answers


@pytest.mark.slow
def test_requests_with_invalid_utf8_are_refused_without_a_traceback(engine: Engine) -> None:
    """In each kind of text field, and inside the tunnel of a session."""
    attribute = b"\x0a\x01a\x12\x01\xff"
    for method, request in (
        ("Solve", b"\x0a\x01\xff"),
        ("Solve", b"\x32\x01\xff"),
        ("Solve", b"\x3a" + bytes((len(attribute),)) + attribute),
        ("UpdateBuildHistory", b"\x0a\x01\xff\x18\x01"),
        ("ListenBuildHistory", b"\xff"),
    ):
        with pytest.RaisesGroup(grpc.Status, flatten_subgroups=True) as refused:
            trio.run(ask, engine, method, request)
        assert refused.value.exceptions[0].code == grpc.INVALID
    with contextlib.suppress(ExceptionGroup):
        trio.run(ask, engine, "Session", b"\xff")
    assert "Traceback" not in engine.log.read_text()


def history(engine: Engine, **fields: object) -> list[pb.HistoryRecord]:
    request = encode(pb.HistoryRequest(early_exit=True, **fields))  # type: ignore[arg-type]
    events = [decode(answer, pb.HistoryEvent) for answer in trio.run(ask, engine, "ListenBuildHistory", request)]
    return [event.record for event in events if event.HasField("record")]


def test_past_builds_are_listed_after_a_restart_and_removed_when_asked(engine: Engine, tmp_path: Path) -> None:
    """With the number of steps from the cache, and the error of a failed build."""
    install_buildx(engine)
    write(tmp_path, {"Dockerfile": "FROM busybox\nARG word\nRUN echo $word > /f\nRUN cat /f\n"})
    meta = tmp_path / "meta"
    for _ in range(2):
        engine.cli("build", "--metadata-file", str(meta), "--build-arg", "word=hidden", str(tmp_path))
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN exit 3\n"})
    engine.cli("build", str(tmp_path), check=False)
    reference = json.loads(meta.read_text())["buildx.build.ref"].rpartition("/")[2]
    engine.restart()
    first, second, failed = history(engine)
    assert (first.total_steps, first.cached_steps, second.total_steps, second.cached_steps) == (2, 0, 2, 2)
    assert second.ref == reference
    assert second.HasField("completed")
    assert not second.HasField("error")
    assert failed.HasField("error")
    assert "exit code: 3" in failed.error.message
    assert "hidden" not in str((first, second))
    assert history(engine, ref=reference) == [second]
    assert history(engine, ref="buildx-test-history-api-feature") == history(engine, active_only=True) == []
    trio.run(ask, engine, "UpdateBuildHistory", encode(pb.HistoryUpdate(ref=reference, delete=True)))
    assert history(engine) == [first, failed]
