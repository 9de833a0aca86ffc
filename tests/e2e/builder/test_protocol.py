"""BuildKit's protocol without buildx: gRPC on the socket itself, graphs of clients, frontends in images, old CLIs."""

import json
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

from engine.builder.content.stores import CONTENT
from engine.builder.server.bridge import SERVICE
from engine.builder.solver.solver import DEFINITION
from engine.formats.dockerfile.steps import Output, StepDraft, assemble
from engine.formats.llb import operations as op
from engine.formats.llb.graph import to_definition
from engine.lib.rpc.grpc import Status
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.lib.rpc.proto import llb_pb2
from tests.support.audit import TRASH, settled_without_leaks
from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.builds.outputs import fetched, forget
from tests.support.builds.protocol import BUSYBOX, CONTROL, calling, file, run, solving, step
from tests.support.clients.buildx import bake, install_buildx
from tests.support.engine import Engine
from tests.support.images import layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.processes import everybody
from tests.support.servers.registry import old_cli, running_registry, tool

pytestmark = pytest.mark.root

BOTH = (op.Reference(input=0), op.Reference(input=1))


@pytest.fixture(autouse=True)
def buildx(engine: Engine) -> None:
    install_buildx(engine)


async def test_the_socket_serves_graphs_and_requests_on_one_connection(engine: Engine) -> None:
    """A merge of trees with one base, a difference of unrelated trees, and a graph in a file."""
    changes = step(op.Diff(*BOTH), run("echo 0 > /gone"), run("echo 1 > /added"))
    merged = step(op.Merge(inputs=BOTH), run("echo 2 > /gone"), run("echo 3 > /kept"))
    inner = to_definition(assemble(step(op.Merge(inputs=BOTH), merged, changes)))
    nested = step(op.Build(builder=op.NONE, inputs={DEFINITION: BOTH[0]}), file(BUSYBOX, DEFINITION, inner))
    async with calling(await trio.open_unix_socket(engine.socket)) as caller:
        await caller.call(f"{CONTROL}/Solve", encode(solving("graph", nested)))
        stream = caller.connection.open(((":method", "GET"), (":scheme", "http"), (":path", "/_ping")))
        await stream.send(b"", end=True)
        assert await stream.receive() == b"OK"
    assert engine.out("run", "--rm", "graph", "sh", "-c", "test ! -e /gone && cat /added /kept") == "1\n3"


@pytest.mark.slow
async def test_a_merge_deletes_only_what_its_input_had(engine: Engine) -> None:
    """`rm -r d; mkdir d` makes an opaque directory, which would also hide the files of the other inputs."""

    def after(below: Output, script: str) -> Output:
        return step(
            op.Exec(process=op.Process(args=("sh", "-c", script), cwd="/"), mounts=(op.Mount(dest="/"),)), below
        )

    other, first = run("mkdir /d; touch /d/other /d/old"), run("mkdir /d; touch /d/old")
    replace = "rm -r /d; mkdir /d; touch /d/new"
    nested = after(step(op.Merge(inputs=BOTH), BUSYBOX, first), replace)
    for name, upper in (("nested", nested), ("changes", step(op.Diff(*BOTH), first, after(first, replace)))):
        async with calling(await trio.open_unix_socket(engine.socket)) as caller:
            await caller.call(f"{CONTROL}/Solve", encode(solving(name, step(op.Merge(inputs=BOTH), other, upper))))
        assert engine.out("run", "--rm", name, "ls", "/d").split() == ["new", "other"]


async def test_an_empty_graph_is_solved(engine: Engine) -> None:
    """`llb.Scratch()` has no bytes. Without a graph, the engine would wait for the client's frontend."""
    async with calling(await trio.open_unix_socket(engine.socket)) as caller:
        await caller.call(f"{CONTROL}/Solve", encode(solving("empty", None)))
    assert not engine.json("/images/empty/json")["RootFS"].get("Layers")


async def test_the_content_of_the_history_is_listed(engine: Engine) -> None:
    async with calling(await trio.open_unix_socket(engine.socket)) as caller:
        await caller.call(f"{CONTROL}/Solve", encode(solving("listed", BUSYBOX)))
        newest = decode(await caller.call(f"{CONTENT}/List", b""), pb.ContentList).info[0]
        answer = await caller.call(f"{CONTENT}/Read", encode(pb.ContentRequest(digest=newest.digest)))
    assert len(decode(answer, pb.ContentChunk).data) == newest.size


async def test_a_policy_denies_and_replaces_sources(engine: Engine) -> None:
    deny = pb.PolicyRule(action=1, selector=pb.Selector(identifier="docker-image://*/busybox:*"))
    selector = pb.Selector(identifier="docker-image://*/other:*")
    convert = pb.PolicyRule(
        action=2, selector=selector, update=llb_pb2.Source(identifier="docker-image://${1}/busybox:$2")
    )
    other = step(op.Source(identifier="docker-image://docker.io/library/other:latest"))
    async with calling(await trio.open_unix_socket(engine.socket)) as caller:
        await caller.call(f"{CONTROL}/Solve", encode(solving("ruled", other, policy=pb.Policy(rules=(convert,)))))
        with pytest.raises(Status, match="denied by policy"):
            await caller.call(
                f"{CONTROL}/Solve", encode(solving("ruled", other, policy=pb.Policy(rules=(convert, deny))))
            )


async def be_the_frontend(connection: socket.socket) -> None:
    async def solve(result: Output) -> pb.Result:
        request = pb.BridgeSolveRequest(definition=to_definition(assemble(result)), evaluate=True)
        return decode(await caller.call(f"{SERVICE}/Solve", encode(request)), pb.BridgeSolveResponse).result

    stolen = step(op.Source(identifier="local://context", attributes={"local.session": "other"}))
    layout = f"oci-layout://docker.io/library/a@sha256:{'0' * 64}"
    async with calling(trio.SocketStream(trio.socket.from_stdlib_socket(connection))) as caller:
        for method in (f"{CONTROL}/Solve", f"{CONTROL}/Prune"):
            with pytest.raises(Status, match="unknown method"):
                await caller.call(method, b"")
        with pytest.raises(Status, match="only the client may start a container"):
            await caller.call(f"{SERVICE}/NewContainer", b"")
        for hostile, message in (
            (run("true", security=op.Security.INSECURE), "security.insecure is not allowed"),
            (run("true", network=op.Network.HOST), "network.host is not allowed"),
            (file(run("mknod /device c 1 3"), "/device", b"to the host"), "not a regular file"),
            (step(op.Source(identifier="git://a/b", attributes={"git.fullurl": "/"})), "transport 'file' not allowed"),
            (Output(BUSYBOX.step, 7), "invalid output index 7"),
            (stolen, "another session"),
            (step(op.Source(identifier=layout, attributes={"oci.session": "other"})), "another session"),
        ):
            with pytest.raises(Status, match=message):
                await solve(hostile)
        detour = pb.BridgeSolveRequest(frontend="dockerfile.v0", options={"local-sessionid:dockerfile": "other"})
        unevaluated = pb.BridgeSolveRequest(definition=to_definition(assemble(stolen)))
        for request in (detour, unevaluated):
            with pytest.raises(Status, match="another session"):
                await caller.call(f"{SERVICE}/Solve", encode(request))
        ref = (await solve(step(op.Source(identifier="local://context")))).ref.id
        listed = await caller.call(f"{SERVICE}/ReadDir", encode(pb.ReadDirectoryRequest(ref=ref, path="../..")))
        assert [entry.path for entry in decode(listed, pb.ReadDirectoryResponse).entries] == ["Dockerfile"]
        text = await caller.call(f"{SERVICE}/ReadFile", encode(pb.ReadFileRequest(ref=ref, path="Dockerfile")))
        result = await solve(run(decode(text, pb.Data).data.decode()))
        await caller.call(f"{SERVICE}/Return", encode(pb.ReturnRequest(result=result)))


def frontend(engine: Engine, folder: Path, script: str) -> Path:
    """Build the image `frontend`, and return a context that needs it."""
    build(engine, write(folder, {"Dockerfile": f"FROM busybox\nENTRYPOINT {script}\n"}), "-t", "frontend")
    return write(folder, {"Dockerfile": "# syntax=frontend\necho from a script > /f\n"})


def test_an_image_is_the_frontend_and_has_no_privileges(engine: Engine, tmp_path: Path) -> None:
    """Its process passes its pipes on to the test. CVE-2024-23653."""
    gateway = engine.json("/networks/bridge")["IPAM"]["Config"][0]["Gateway"]
    with standing_in(engine.name):
        listener = socket.create_server((gateway, 0))
    with listener, ThreadPoolExecutor() as threads:
        listener.settimeout(60)
        folder = frontend(engine, tmp_path, f"env >&2; nc {gateway} {listener.getsockname()[1]}")
        output = threads.submit(build, engine, folder, "-t", "scripted", "--build-arg", "who=you")
        trio.run(be_the_frontend, listener.accept()[0])
    assert "=build-arg:who=you" in output.result()
    assert engine.out("run", "--rm", "scripted", "cat", "/f") == "from a script"


async def ignore_the_ignore_file(sock: socket.socket) -> None:
    """Fetch `.dockerignore` as the image docker/dockerfile does, and go on whatever it says."""
    async with calling(trio.SocketStream(trio.socket.from_stdlib_socket(sock))) as caller:

        async def fetch(attributes: dict[str, str]) -> None:
            source = step(op.Source(identifier="local://context", attributes=attributes))
            request = pb.BridgeSolveRequest(definition=to_definition(assemble(source)), evaluate=True)
            await caller.call(f"{SERVICE}/Solve", encode(request))

        await fetch({"local.followpaths": '[".dockerignore"]', "local.differ": "none"})
        with pytest.raises(Status, match="dockerignore: line 1 has a NUL byte"):
            await fetch({})
        await caller.call(f"{SERVICE}/Return", encode(pb.ReturnRequest()))


def test_an_image_as_frontend_gets_no_context_whose_ignore_file_cannot_work(engine: Engine, tmp_path: Path) -> None:
    gateway = engine.json("/networks/bridge")["IPAM"]["Config"][0]["Gateway"]
    with standing_in(engine.name):
        listener = socket.create_server((gateway, 0))
    with listener, ThreadPoolExecutor() as threads:
        listener.settimeout(60)
        folder = frontend(engine, tmp_path, f"nc {gateway} {listener.getsockname()[1]}")
        (folder / ".dockerignore").write_bytes(".env\r\n".encode("utf-16"))
        threads.submit(build, engine, folder, check=False)
        trio.run(ignore_the_ignore_file, listener.accept()[0])


@pytest.mark.slow
@pytest.mark.parametrize(("script", "code"), [("exit 3", 3), ("yes nonsense", 137)])
def test_a_broken_frontend_fails_its_build(engine: Engine, tmp_path: Path, script: str, code: int) -> None:
    output = build(engine, frontend(engine, tmp_path, script), check=False)
    assert f"ended without a result: exit code: {code}" in output
    settled_without_leaks(engine, besides=TRASH)


@pytest.mark.slow
def test_a_frontend_that_lacks_a_capability_is_not_run(engine: Engine, tmp_path: Path) -> None:
    output = build(engine, frontend(engine, tmp_path, "exit 3"), "--build-context", f"more={tmp_path}", check=False)
    assert "current frontend does not support --build-context" in output


def test_an_old_cli_sends_an_archive_and_gets_files(engine: Engine, tmp_path: Path) -> None:
    """`version=2`, with the CLI of Debian 12."""
    cli = old_cli()
    context = layer_of({"Dockerfile": b"FROM scratch\nCOPY f /g\n", "f": b"text"})
    environment = engine.environment | {"DOCKER_BUILDKIT": "1"}
    subprocess.run((cli, "build", "-o", tmp_path, "-"), input=context, env=environment, check=True, timeout=60)
    assert (tmp_path / "g").read_text() == "text"


def test_steps_reach_the_host_gateway_and_build_arguments_stay_out_of_the_log(engine: Engine, tmp_path: Path) -> None:
    """The name of a step shows the values of arguments only to the client."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nARG TOKEN\nRUN grep outside /etc/hosts && test $TOKEN\n"})
    output = build(engine, tmp_path, "--add-host", "outside:host-gateway", "--build-arg", "TOKEN=swordfish")
    assert engine.json("/networks/bridge")["IPAM"]["Config"][0]["Gateway"] in output
    assert "test swordfish" in output
    assert json.loads(engine.replay("why-rebuilt", "--json").stdout)["done"][0]["step"].endswith("test $TOKEN")


@pytest.mark.slow
def test_baked_targets_share_a_context_and_build_on_each_other(engine: Engine, tmp_path: Path) -> None:
    """The second build reads from the session of the first, which may end sooner."""
    targets = {
        "first": {"context": str(tmp_path), "target": "first", "tags": ["first"]},
        "second": {"context": str(tmp_path), "contexts": {"base": "target:first"}, "tags": ["second"]},
    }
    dockerfile = "FROM busybox AS first\nCOPY f /one\nFROM base\nCOPY f /two\n"
    write(tmp_path, {"Dockerfile": dockerfile, "f": "x", "bake.json": json.dumps({"target": targets})})
    bake(engine, tmp_path, *targets)
    assert engine.out("run", "--rm", "second", "cat", "/one", "/two") == "xx"


@pytest.mark.slow
async def test_a_minimal_cache_skips_a_step_if_it_has_the_one_output_that_is_needed(
    engine: Engine, tmp_path: Path
) -> None:
    process = op.Process(args=("sh", "-c", "touch /private; cat /proc/sys/kernel/random/uuid > /out/made"), cwd="/")
    mounts = (op.Mount(dest="/"), op.Mount(dest="/out", input=op.NONE, output=1))
    second_output = Output(StepDraft(operation=op.Exec(process=process, mounts=mounts), sources=(BUSYBOX,)), 1)
    layers = []
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        cache = (pb.Exporter(type="registry", attributes={"ref": f"{registry.address}/cache"}),)
        for name in ("exported", "imported", "imported-again"):
            request = solving(name, second_output, cache=pb.CacheOptions(exports=cache, imports=cache))
            async with calling(await trio.open_unix_socket(engine.socket)) as caller:
                await caller.call(f"{CONTROL}/Solve", encode(request))
            layers.append(engine.json(f"/images/{name}/json")["RootFS"]["Layers"])
            forget(engine, name)
        assert len(fetched(registry.address, "cache/manifests/latest")["layers"]) == 1
    assert layers == [layers[0]] * 3


@pytest.mark.slow
def test_a_step_runs_below_its_cgroup_parent(engine: Engine, tmp_path: Path) -> None:
    def cgroups_of_the_step() -> list[str]:
        title = f"sleep\0{engine.process.pid}000\0".encode()
        return [Path(f"/proc/{pid}/cgroup").read_text() for pid, other in everybody("cmdline") if other == title]

    write(tmp_path, {"Dockerfile": f"FROM busybox\nRUN sleep {engine.process.pid}000\n"})
    command = (tool("docker"), "build", "--cgroup-parent", "/mine", str(tmp_path))
    with subprocess.Popen(command, env=engine.environment) as client:
        try:
            engine.wait_for(cgroups_of_the_step)
            assert ":/mine/" in cgroups_of_the_step()[0]
        finally:
            client.terminate()
    settled_without_leaks(engine, besides=TRASH)


@pytest.mark.slow
def test_a_baked_target_uses_the_cache_of_the_target_that_it_builds_on(engine: Engine, tmp_path: Path) -> None:
    """The base's last step is never cached, and waits until the other target has begun."""
    meeting = "RUN --mount=type=cache,target=/meeting"
    dockerfile = f"""FROM busybox AS compile
RUN cat /proc/sys/kernel/random/uuid > /id
FROM busybox AS compiled
COPY --from=compile /id /
FROM compiled AS first
{meeting} until [ -e /meeting/begun ]; do sleep 0.05; done
FROM busybox AS begin
{meeting} touch /meeting/begun /begun
FROM base
COPY --from=begin /begun /
"""
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        cache = f"type=registry,ref={registry.address}/cache"
        targets = {
            "compiled": {"target": "compiled", "tags": ["compiled"], "cache-to": [cache]},
            "first": {"target": "first", "cache-from": [cache]},
            "second": {"contexts": {"base": "target:first"}, "tags": ["second"]},
        }
        project = write(tmp_path / "project", {"Dockerfile": dockerfile, "bake.json": json.dumps({"target": targets})})
        bake(engine, project, "compiled")
        engine.cli("builder", "prune", "--all", "--force")
        bake(engine, project, "first", "second")
    assert engine.out("run", "--rm", "second", "cat", "/id") == engine.out("run", "--rm", "compiled", "cat", "/id")
