"""What is left of a failed build: its cache, and the files of the failed step."""

import contextlib
import json
import re
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

from engine.builder.server.bridge import SERVICE
from engine.formats.dockerfile.steps import assemble
from engine.formats.llb import operations as op
from engine.formats.llb.graph import to_definition
from engine.lib.rpc.grpc import Status
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.audit import TRASH, settled_without_leaks
from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.builds.outputs import fetched
from tests.support.builds.protocol import CONTROL, calling, run, step
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.actions_cache import TOKEN, running_actions_cache
from tests.support.servers.registry import running_registry

pytestmark = pytest.mark.root
STAGES = """FROM busybox AS make
RUN echo ran-$((1)) | tee /made
ARG MAKE=true
RUN $MAKE && echo ran-$((2))
FROM busybox
COPY --from=make /made /
RUN echo ran-$((3))
ARG TEST=true
RUN $TEST && echo ran-$((4))
"""


@pytest.fixture(autouse=True)
def buildx(engine: Engine) -> None:
    install_buildx(engine)


@pytest.fixture
def registry(engine: Engine, tmp_path: Path) -> Iterator[str]:
    with standing_in(engine.name), running_registry(tmp_path / "registry") as running:
        yield running.address


def steps_on_a_fresh_runner(engine: Engine, tmp_path: Path, cache: str, *failing: str) -> str:
    """Build STAGES with an empty local cache, and return the numbers of the steps that ran to their end."""
    engine.post("/build/prune?all=1")
    arguments = [f"--build-arg={name}=false" for name in failing]
    folder = write(tmp_path / "context", {"Dockerfile": STAGES})
    output = build(engine, folder, f"--cache-to={cache}", f"--cache-from={cache}", *arguments, check=not failing)
    assert ("exit code: 1" in output) == bool(failing)
    return "".join(sorted(set(re.findall(r"ran-(\d)", output))))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["registry", "gha"])
def test_the_next_build_resumes_at_the_failed_step(engine: Engine, tmp_path: Path, registry: str, kind: str) -> None:
    with running_actions_cache() as url:
        cache = f"type={kind},mode=max,ref={registry}/cache,url={url},token={TOKEN}"
        assert steps_on_a_fresh_runner(engine, tmp_path, cache, "MAKE") == "1"
        assert steps_on_a_fresh_runner(engine, tmp_path, cache) == "234"
        assert steps_on_a_fresh_runner(engine, tmp_path, cache, "MAKE") == ""
        assert steps_on_a_fresh_runner(engine, tmp_path, cache) == "", "a failure takes nothing out of the cache"


def test_a_minimal_cache_gets_no_files_of_other_stages(engine: Engine, tmp_path: Path, registry: str) -> None:
    cache = f"type=registry,ref={registry}/cache"
    assert steps_on_a_fresh_runner(engine, tmp_path, cache, "TEST") == "123"
    assert len(fetched(registry, "cache/manifests/latest")["layers"]) == 2
    assert steps_on_a_fresh_runner(engine, tmp_path, cache) == "4"


@pytest.mark.slow
def test_an_evicted_layer_does_not_stop_the_export(engine: Engine, tmp_path: Path) -> None:
    with standing_in(engine.name), running_registry(tmp_path / "registry") as registry:
        cache = f"--cache-to=type=registry,ref={registry.address}/cache"
        build(
            engine,
            write(tmp_path / "first", {"Dockerfile": "FROM busybox\nRUN touch /evicted\n"}),
            cache,
            "-o",
            f"{tmp_path}/out",
        )
        (evicted,) = fetched(registry.address, "cache/manifests/latest")["layers"]
        assert registry.request("DELETE", f"/v2/cache/blobs/{evicted['digest']}").status == 202
        engine.post("/build/prune?all=1")
        settled_without_leaks(engine, besides=TRASH)
        folder = write(tmp_path / "second", {"Dockerfile": "FROM busybox\nRUN touch /new\nRUN false\n"})
        assert "leaving out a layer" in build(engine, folder, cache, check=False)
        (layer,) = fetched(registry.address, "cache/manifests/latest")["layers"]
        assert layer != evicted


def test_a_cache_that_cannot_be_written_does_not_hide_the_error(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN true\nRUN exit 7\n"})
    output = build(engine, tmp_path, "--cache-to=127.0.0.1:1/cache", check=False)
    assert re.search(r"(?s)connection refused.*\nERROR: .*exit code: 7", output)


async def test_the_cache_is_written_before_a_client_that_evaluates_gets_the_error(
    engine: Engine, registry: str
) -> None:
    failing = step(op.Exec(process=op.Process(args=("false",), cwd="/"), mounts=(op.Mount(dest="/"),)), run("touch /f"))
    exports = (pb.Exporter(type="registry", attributes={"ref": f"{registry}/cache"}),)
    async with calling(await trio.open_unix_socket(engine.socket)) as caller, trio.open_nursery() as nursery:
        request = encode(pb.SolveRequest(ref="evaluated", cache=pb.CacheOptions(exports=exports)))
        nursery.start_soon(caller.call, f"{CONTROL}/Solve", request)
        request = encode(pb.BridgeSolveRequest(definition=to_definition(assemble(failing)), evaluate=True))
        with pytest.raises(Status, match="exit code: 1"):
            await caller.call(f"{SERVICE}/Solve", request, (("buildkit-controlapi-buildid", "evaluated"),))
        nursery.cancel_scope.cancel()
    assert len(fetched(registry, "cache/manifests/latest")["layers"]) == 1


def image_of_failure(engine: Engine, folder: Path, dockerfile: str, *options: str) -> str:
    output = build(engine, write(folder, {"Dockerfile": dockerfile}), *options, check=False)
    command = re.search(r"exit code: 1\n.*\n  docker run --rm -it (\w+) /bin/sh$", output, re.MULTILINE)
    assert command is not None, output
    return command[1]


def test_a_failed_step_can_be_entered_until_the_cache_is_pruned(engine: Engine, tmp_path: Path) -> None:
    images = engine.out("images", "-q")
    image = image_of_failure(engine, tmp_path, """FROM busybox
ENTRYPOINT ["false"]
ARG A=argument
ENV B=variable
WORKDIR /tmp
USER nobody
RUN --mount=type=tmpfs,target=/mounted echo left > file && false
""")  # fmt: skip
    script = "test ! -e /mounted && echo $A $B $(id -un) $PWD $(cat file)"
    assert engine.out("run", "--rm", image, "/bin/sh", "-c", script) == "argument variable nobody /tmp left"
    assert engine.out("images", "-q") == images

    def is_pruned() -> bool:
        engine.post("/build/prune")  # A client that has got the error may leave while its build still holds the image.
        return engine.request("GET", f"/images/{image}/json")[0] == 404

    engine.wait_for(is_pruned)
    settled_without_leaks(engine, besides=TRASH)


@pytest.mark.parametrize("mount", ["target=/secret", "env=SECRET"])
def test_no_secret_reaches_the_image_of_a_failed_step(engine: Engine, tmp_path: Path, mount: str) -> None:
    (tmp_path / "secret").write_text("swordfish")
    script = "(echo $SECRET; cat /secret) | tee /copy | base64 > /encoded; false"
    dockerfile = f"FROM busybox\nRUN touch /before\nRUN --mount=type=secret,id=s,{mount} {script}\n"
    options = (f"--secret=id=s,src={tmp_path}/secret", "--build-arg=HTTP_PROXY=http://user:swordfish@proxy")
    image = image_of_failure(engine, tmp_path / "context", dockerfile, *options)
    assert b"swordfish" not in engine.request("GET", f"/images/{image}/get")[1]
    engine.cli("run", "--rm", image, "sh", "-c", "test -e /before -a ! -e /encoded -a ! -e /secret")


def test_no_build_argument_reaches_the_image_of_a_failed_step(engine: Engine, tmp_path: Path) -> None:
    dockerfile = """FROM busybox
ARG TOKEN PIN MODE=default
ENV URL=https://$TOKEN@example.com
RUN touch /before && test -n "$TOKEN"
RUN echo $TOKEN | tee /copy | base64 > /encoded; false
"""
    image = image_of_failure(engine, tmp_path, dockerfile, "--build-arg=TOKEN=swordfish", "--build-arg=PIN=4711")
    assert b"swordfish" not in engine.request("GET", f"/images/{image}/get")[1]
    variables = engine.json(f"/images/{image}/json")["Config"]["Env"]
    assert [variable for variable in variables if not variable.startswith("PATH=")] == ["MODE=default"]
    engine.cli("run", "--rm", image, "sh", "-c", "test -e /before -a ! -e /encoded")


def test_a_mode_such_as_production_is_no_secret(engine: Engine, tmp_path: Path) -> None:
    dockerfile = "FROM busybox\nARG NODE_ENV\nRUN echo $NODE_ENV > /mode; false\n"
    image = image_of_failure(engine, tmp_path, dockerfile, "--build-arg=NODE_ENV=production")
    assert engine.out("run", "--rm", image, "cat", "/mode") == "production"


def test_a_stage_that_has_written_a_build_argument_leaves_no_image(engine: Engine, tmp_path: Path) -> None:
    images = engine.out("images", "-aq")
    dockerfile = "FROM busybox\nARG TOKEN\nRUN echo $TOKEN > /.npmrc\nRUN rm /.npmrc\nRUN false\n"
    output = build(engine, write(tmp_path, {"Dockerfile": dockerfile}), "--build-arg=TOKEN=swordfish", check=False)
    assert "were not kept: they contain the value of the build argument TOKEN" in output
    assert engine.out("images", "-aq") == images


@pytest.mark.slow
def test_no_target_pushes_while_the_error_of_another_waits_for_its_cache(engine: Engine, tmp_path: Path) -> None:
    with standing_in(engine.name), running_registry(tmp_path / "registry") as registry:
        slow_cache = socket.create_server(("127.0.0.1", 0))
        targets = {
            "test": {
                "target": "test",
                "cache-to": [f"type=registry,ref=127.0.0.1:{slow_cache.getsockname()[1]}/cache"],
            },
            "release": {"target": "release", "tags": [f"{registry.address}/app"], "output": ["type=registry"]},
        }
        dockerfile = "FROM busybox AS test\nRUN touch /f\nRUN exit 7\nFROM busybox AS release\nRUN sleep 4\n"
        folder = write(tmp_path / "context", {"Dockerfile": dockerfile, "bake.json": json.dumps({"target": targets})})
        with contextlib.chdir(folder), ThreadPoolExecutor() as threads:
            baking = threads.submit(engine.cli, "buildx", "bake", "-f", "bake.json", *targets, check=False)
            with slow_cache:  # It accepts nothing, so the export waits until it is closed.
                engine.wait_for(lambda: engine.out("images", "-q", f"{registry.address}/app"))
                time.sleep(4)  # time for a push
        assert "exit code: 7" in baking.result().stderr
        assert registry.request("GET", "/v2/app/tags/list").status == 404
