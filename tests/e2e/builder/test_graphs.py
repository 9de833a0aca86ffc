"""What clients of LLB rely on: downloads, policies, positions of errors, warnings. Source: moby/buildkit client."""

import itertools
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from google.protobuf.message import Message
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.builder.documents.frontend_results import platform_warning
from engine.builder.progress import VertexTransfer
from engine.builder.server.bridge import SERVICE, status_of
from engine.builder.server.statuses import SOURCE_DETAIL, STEP_DETAIL, status_response
from engine.formats.dockerfile.steps import Output, assemble
from engine.formats.llb import operations as op
from engine.formats.llb.graph import Location, Position, Range, SourceFile, to_definition
from engine.formats.llb.source_policy import ALLOW, CONVERT, DENY, PolicyDeniedError, read_policies
from engine.lib.errors import Rejected
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import Connection
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.builds.capabilities import IMAGE, check, mount, solve
from tests.support.builds.graphs import _statuses, commit, server
from tests.support.builds.protocol import BUSYBOX, CONTROL, calling, file, run, solving, step
from tests.support.engine import Engine
from tests.support.storage.git import git

__all__ = ["server"]  # fixtures

pytestmark = pytest.mark.root
_references = (f"graph-{number}" for number in itertools.count())


class Frontend:
    """The client's side of one build."""

    def __init__(self, caller: grpc.Caller) -> None:
        self.caller = caller
        self.reference = next(_references)

    async def call(self, method: str, request: Message, answer: type[Any] = pb.Data) -> Any:
        metadata = (("buildkit-controlapi-buildid", self.reference),)
        return decode(await self.caller.call(f"{SERVICE}/{method}", encode(request), metadata), answer)

    async def solve(self, result: Output, **fields: Any) -> pb.Result:
        request = pb.BridgeSolveRequest(definition=to_definition(assemble(result)), evaluate=True, **fields)
        response: pb.BridgeSolveResponse = await self.call("Solve", request, pb.BridgeSolveResponse)
        return response.result

    async def finish(self, result: pb.Result) -> list[pb.VertexWarning]:
        """End the build, and return its warnings."""
        await self.call("Return", pb.ReturnRequest(result=result))
        status = self.caller.open(f"{CONTROL}/Status")
        await status.send(grpc.framed(encode(pb.StatusRequest(ref=self.reference))), end=True)
        batches = [decode(message, pb.StatusResponse) async for message in grpc.Messages(status)]
        return [warning for batch in batches for warning in batch.warnings]


@asynccontextmanager
async def building(engine: Engine, **fields: Any) -> AsyncIterator[Frontend]:
    async with calling(await trio.open_unix_socket(engine.socket)) as caller, trio.open_nursery() as nursery:
        frontend = Frontend(caller)
        request = pb.SolveRequest(ref=frontend.reference, **fields)
        nursery.start_soon(caller.call, f"{CONTROL}/Solve", encode(request))
        yield frontend
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def session(engine: Engine, name: str, method: str, handler: grpc.Method) -> AsyncIterator[grpc.Caller]:
    """Serve one method in a client's session, and yield a connection for its calls."""
    stream = await trio.open_unix_socket(engine.socket)
    headers = f"Upgrade: h2c\r\nX-Docker-Expose-Session-Uuid: {name}\r\nX-Docker-Expose-Session-Grpc-Method: {method}"
    await stream.send_all(f"POST /session HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\n{headers}\r\n\r\n".encode())
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += await stream.receive_some(1)
    async with stream, calling(await trio.open_unix_socket(engine.socket)) as caller, trio.open_nursery() as nursery:
        await nursery.start(Connection(stream, grpc.server({method: handler}, status_of)).run)
        yield caller
        nursery.cancel_scope.cancel()


async def test_a_download_is_decompressed_named_by_its_server_and_revalidated(engine: Engine, server: str) -> None:
    script = f"test $(wc -c < '/m/my file') = {(3 << 20) + 1}"
    for _ in range(2):
        assert await solve(engine, check(script, mount(input=1), files=step(op.Source(f"{server}/file")))) == ""
    assert _statuses == [200, 404, 304]
    async with building(engine) as frontend:
        request = pb.SourceMetaRequest(source={"identifier": f"{server}/file"})
        assert (await frontend.call("ResolveSourceMeta", request, pb.SourceMetaResponse)).http.filename == "my file"


async def test_a_failed_download_says_why(engine: Engine, server: str) -> None:
    assert "invalid response status 404" in await solve(engine, step(op.Source(f"{server}/missing")))
    assert "gzip: unexpected EOF" in await solve(engine, step(op.Source(f"{server}/cut")))


async def test_a_build_uses_the_commit_that_it_has_resolved(engine: Engine, server: str, tmp_path: Path) -> None:
    git(tmp_path, "init", "-q", "-b", "main")
    commit(tmp_path, "first")
    source = {"identifier": "git://repository#main", "attributes": {"git.fullurl": f"{server}/.git"}}
    async with building(engine) as frontend:
        meta = await frontend.call("ResolveSourceMeta", pb.SourceMetaRequest(source=source), pb.SourceMetaResponse)
        assert (meta.git.ref, meta.git.commit) == ("refs/heads/main", b"")
        commit(tmp_path, "second")
        files = step(op.Source(meta.source.identifier, {**meta.source.attributes, "git.authtokensecret": "TOKEN"}))
        await frontend.solve(check("test $(ls /m) = first", mount(input=1), files=files))


async def test_an_error_has_all_positions_of_its_step(engine: Engine) -> None:
    graph = assemble(run("false"))
    files = (SourceFile("first", b"1"), SourceFile("second", b"2", to_definition(assemble(BUSYBOX))))
    locations = tuple(Location(source, (Range(Position(line)),)) for source, line in ((0, 7), (1, 8), (2, 9)))
    graph = replace(graph, files=files, locations={list(graph.vertices)[-1]: locations})
    async with building(engine) as frontend:
        with pytest.raises(grpc.Status) as raised:
            await frontend.call("Solve", pb.BridgeSolveRequest(definition=to_definition(graph), evaluate=True))
    details = decode(raised.value.details, pb.Failure).details
    assert [detail.type_url for detail in details] == [SOURCE_DETAIL, SOURCE_DETAIL, STEP_DETAIL]
    second, first = (json.loads(detail.value) for detail in details[:2])
    assert (first["info"]["filename"], first["ranges"][0]["start"]) == ("first", {"line": 7})
    assert (second["info"]["filename"], len(second["info"]["definition"]["def"])) == ("second", 2)


async def test_a_warning_of_a_frontend_reaches_the_client_whole(engine: Engine) -> None:
    async with building(engine) as frontend:
        await frontend.call("Warn", pb.WarnRequest(short=b"careful", detail=(b"a", b"b"), info={"filename": "file"}))
        (warning,) = await frontend.finish(pb.Result())
    assert (list(warning.detail), warning.info.filename) == ([b"a", b"b"], "file")


def policy(action: int, identifier: str, **fields: Any) -> pb.Policy:
    return pb.Policy(rules=[pb.PolicyRule(action=action, selector={"identifier": identifier}, **fields)])


async def test_a_policy_of_one_request_applies_to_that_request(engine: Engine) -> None:
    other = step(op.Source("docker-image://other"))
    convert = policy(CONVERT, "docker-image://other", update={"identifier": IMAGE})
    async with building(engine) as frontend:
        await frontend.solve(check("test -e /bin/sh", below=file(other, "/f", b"")), policies=[convert])
        with pytest.raises(grpc.Status, match="denied by policy"):
            await frontend.solve(other, policies=[convert, policy(DENY, IMAGE), policy(ALLOW, "*")])
        await frontend.solve(BUSYBOX)
        request = pb.ResolveConfigRequest(ref="other", policies=[convert])
        assert "busybox" in (await frontend.call("ResolveImageConfig", request, pb.ResolveConfigResponse)).ref
        with pytest.raises(grpc.Status, match="denied by policy"):
            source = {"identifier": "git://host/repository#main:../a/./b"}
            deny = policy(DENY, "git://host/repository#main:a/b")
            await frontend.call("ResolveSourceMeta", pb.SourceMetaRequest(source=source, policies=[deny]))


@pytest.mark.parametrize(
    ("malformed", "error"),
    [
        (pb.Policy(rules=[pb.PolicyRule(action=DENY)]), "invalid nil selector"),
        (policy(9000, "*"), "unknown type"),
        (policy(CONVERT, "*"), "missing destination"),
    ],
)
def test_a_malformed_policy_is_refused(malformed: pb.Policy, error: str) -> None:
    with pytest.raises(Rejected, match=error):
        read_policies([malformed])


def test_the_reasons_of_a_policy_are_a_detail_of_the_error() -> None:
    (detail,) = decode(status_of(PolicyDeniedError("denied", ("why",))).details, pb.Failure).details
    assert json.loads(detail.value)["denyMessages"] == [{"message": "why"}]


async def test_a_source_may_be_the_lowest_layers_of_an_image(engine: Engine) -> None:
    def lowest(limit: int) -> Output:
        return step(op.Source("docker-image://docker.io/library/limited:latest", {"image.layerlimit": str(limit)}))

    async with calling(await trio.open_unix_socket(engine.socket)) as caller:
        await caller.call(f"{CONTROL}/Solve", encode(solving("limited", file(BUSYBOX, "/top", b""))))
    layer_count = len(engine.json("/images/limited/json")["RootFS"]["Layers"])
    assert await solve(engine, check("test ! -e /top", below=lowest(layer_count - 1))) == ""
    assert "invalid layer limit" in await solve(engine, lowest(0))
    assert "greater than the number of layers" in await solve(engine, lowest(layer_count + 1))


async def test_a_result_only_for_foreign_platforms_gets_a_warning(engine: Engine) -> None:
    async with building(engine, frontend_attributes={"platform": "linux/amd64,linux/arm64"}) as frontend:
        (warning,) = await frontend.finish(await frontend.solve(BUSYBOX))
    assert warning.short == b"Multiple platforms requested but result is not multi-platform"


@pytest.mark.parametrize(
    ("requested", "built", "warning"),
    [
        ("", "amd64", ""),
        ("linux/aarch64,linux/amd64", "amd64 arm64", ""),
        ("linux/arm64", "amd64", 'Requested platform "linux/arm64" does not match result platform "linux/amd64"'),
        ("", "amd64 arm64", "Requested platforms linux/amd64 do not match result platforms linux/amd64,linux/arm64"),
    ],
)
def test_platforms_are_normalized_before_they_are_compared(requested: str, built: str, warning: str) -> None:
    platforms = [op.Platform(architecture, "linux") for architecture in built.split()]
    assert platform_warning(requested, platforms, op.Platform("amd64", "linux"), is_by_platform=True) == warning


async def test_an_input_that_is_not_passed_through_is_built_too(engine: Engine) -> None:
    assert "exit code: 42" in await solve(engine, step(op.Passthrough("requires", (0,)), BUSYBOX, run("exit 42")))


async def test_a_policy_may_replace_the_image_of_a_named_context_by_files(engine: Engine, server: str) -> None:
    context = file(BUSYBOX, "/Dockerfile", b'FROM busybox\nRUN --mount=from=files,target=/m test -s "/m/my file"')
    inputs = dict.fromkeys(("context", "dockerfile"), to_definition(assemble(context)))
    convert = policy(CONVERT, "docker-image://*/other:latest", update={"identifier": f"{server}/file"})
    async with building(engine, policy=convert) as frontend:
        options = {"context:files": "docker-image://other"}
        request = pb.BridgeSolveRequest(
            frontend="dockerfile.v0", options=options, frontend_inputs=inputs, evaluate=True
        )
        await frontend.call("Solve", request)
        question = pb.SourceMetaRequest(source={"identifier": "docker-image://docker.io/library/other:latest"})
        meta = await frontend.call("ResolveSourceMeta", question, pb.SourceMetaResponse)
    assert (meta.source.identifier, meta.HasField("image")) == (f"{server}/file", False)


def test_a_transfer_says_what_kind_of_action_it_is() -> None:
    transfer = VertexTransfer(id="transferring context:", vertex=Digest("sha256:0"), action="transferring")
    assert status_response([transfer]).statuses[0].name == "transferring"


async def test_a_step_may_change_the_directory_that_contains_a_mount_point(engine: Engine) -> None:
    mounts = [mount(dest=path, type=op.MountType.TMPFS) for path in ("/app/cache/deep", "/link/cache")]
    before = run("mkdir /app /real; ln -s real /link")
    changed = check("chown 7 /app; touch -d @1234 /app", *mounts, below=before, remove_mount_stubs=True)
    script = 'test "$(stat -c %u:%Y /app)" = 7:1234; test -z "$(find /app /real -mindepth 1)"'
    assert await solve(engine, check(script, below=changed)) == ""


@pytest.mark.slow
async def test_a_checkout_with_its_git_directory_is_cached_by_its_commit(
    engine: Engine, server: str, tmp_path: Path
) -> None:
    async def layers(**attributes: str) -> list[str]:
        attributes |= {"git.fullurl": f"{server}/.git", "git.keepgitdir": "true"}
        files = step(op.Source("git://repository#main", attributes))
        result = check("cat /proc/sys/kernel/random/uuid > /unique", mount(input=1), files=files)
        async with calling(await trio.open_unix_socket(engine.socket)) as caller:
            await caller.call(f"{CONTROL}/Solve", encode(solving("checkout", result)))
        return list(engine.json("/images/checkout/json")["RootFS"]["Layers"])

    git(tmp_path, "init", "-q", "-b", "main")
    commit(tmp_path, "first")
    first = await layers()
    assert await layers(**{"git.checksum": git(tmp_path, "rev-parse", "HEAD")}) == first
    commit(tmp_path, "second")
    assert await layers() != first


async def test_a_missing_frontend_is_an_error_in_the_syntax_line(engine: Engine) -> None:
    context = file(BUSYBOX, "/Dockerfile", b"# syntax=127.0.0.1:1/missing\nFROM busybox")
    inputs = dict.fromkeys(("context", "dockerfile"), to_definition(assemble(context)))
    async with building(engine) as frontend:
        with pytest.raises(grpc.Status) as raised:
            await frontend.call("Solve", pb.BridgeSolveRequest(frontend="dockerfile.v0", frontend_inputs=inputs))
    (detail,) = decode(raised.value.details, pb.Failure).details
    assert json.loads(detail.value)["ranges"][0]["start"] == {"line": 1}


async def test_a_client_is_notified_that_a_local_output_is_complete(engine: Engine) -> None:
    """Otherwise it refuses `-o type=local,mode=delete`."""
    method = "/moby.filesync.v1.FileSend/DiffCopy"

    async def refuse(call: grpc.Call) -> None:
        raise grpc.Status(grpc.UNKNOWN, f"complete: {call.metadata.get('buildkit-exporter-multi-platform')}")

    definition, exporter = to_definition(assemble(BUSYBOX)), pb.Exporter(type="local")
    request = pb.SolveRequest(ref="output", session="output", definition=definition, exporters=[exporter])
    async with session(engine, "output", method, refuse) as caller:
        with pytest.raises(grpc.Status, match="complete: 1"):
            await caller.call(f"{CONTROL}/Solve", encode(request))


async def test_contexts_of_clients_without_a_shared_key_do_not_pile_up(engine: Engine) -> None:
    end_of_files, finished = b"", b"\x08\x03"

    async def send_empty_folder(call: grpc.Call) -> None:
        await call.send(end_of_files)
        await call.messages.batch()
        await call.send(finished)

    definition, record_counts = to_definition(assemble(step(op.Source("local://context")))), []
    for name in ("first", "second"):
        async with session(engine, name, "/moby.filesync.v1.FileSync/DiffCopy", send_empty_folder) as caller:
            await caller.call(
                f"{CONTROL}/Solve", encode(pb.SolveRequest(ref=name, session=name, definition=definition))
            )
            record_counts.append(len(decode(await caller.call(f"{CONTROL}/DiskUsage", b""), pb.UsageResponse).record))
    assert record_counts[0] == record_counts[1]
