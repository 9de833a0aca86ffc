"""Every capability that the builder announces is served. Clients rely on the list, and do not check their results."""

import threading
from collections.abc import Mapping
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.builder.server.bridge import FRONTEND_CAPABILITIES, GRAPH_CAPABILITIES, SERVICE, status_of
from engine.formats.dockerfile.steps import Output, assemble
from engine.formats.llb import operations as op
from engine.formats.llb.graph import Metadata, Resources, to_definition
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import Connection
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.builds.capabilities import FILES, IMAGE, _references, check, mount, solve
from tests.support.builds.classic import write
from tests.support.builds.protocol import BUSYBOX, CONTROL, calling, run, step
from tests.support.engine import Engine
from tests.support.guides import DOCS
from tests.support.network.neighbour_host import standing_in
from tests.support.storage.git import git

pytestmark = pytest.mark.root
LINKED = run("mkdir -p /s/d; ln -s /s/d /l")


def edited(**change: Any) -> Output:
    """Return FILES after one action, which copies from FILES too."""
    return step(op.File(actions=(op.FileAction(secondary_input=0 if "copy" in change else op.NONE, **change),)), FILES)


def copied(source: str, destination: str, **options: Any) -> Output:
    return edited(copy=op.Copy(src=source, dest=destination, mode=op.NONE, timestamp=op.NONE, **options))


MEMORY_LIMIT = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes"
SUCCEEDING: Mapping[str, Output] = {
    "exec.meta.base": check('test "$A $(id -u) $(hostname)" = "b 7 h"', env=("A=b",), user="7", hostname="h"),
    "exec.meta.network": check("test $(ls /sys/class/net | grep -c eth) = 0"),
    "exec.meta.proxyenv": check("test $http_proxy$HTTP_PROXY = pp", proxy_env=op.ProxyEnv(http_proxy="p")),
    "exec.meta.setsdefaultpath": check("grep -q PATH=/ /proc/1/environ"),
    "exec.meta.ulimit": check("test $(ulimit -n) = 77", ulimits=(op.Ulimit(name="nofile", soft=77, hard=77),)),
    "exec.meta.linux.resources exec.cgroup": check(
        f"{MEMORY_LIMIT} | grep -x {64 << 20}", metadata=Metadata(resources=Resources(memory=64 << 20))
    ),
    "exec.meta.removemountstubs.recursive": check(
        "test ! -e /deep", below=check("true", mount(dest="/deep/er", type=op.MountType.TMPFS), remove_mount_stubs=True)
    ),
    "exec.mount.bind exec.mount.selector exec.mount.bind.readwrite-nooutput": check(
        "rm /m/a.txt", mount(input=1, selector="/s")
    ),
    "exec.mount.tmpfs exec.mount.tmpfs.size": check(
        "grep '/m tmpfs.*size=64k' /proc/mounts", mount(type=op.MountType.TMPFS, tmpfs=op.TmpfsOptions(size=64 << 10))
    ),
    "exec.validexitcode": check("exit 3", valid_exit_codes=(3,)),
    "passthroughop": check("test -d /s", below=step(op.Passthrough("test", (1,)), BUSYBOX, FILES)),
    "file.base": check("test $(cat /f) = x", below=edited(mkfile=op.MakeFile(path="/f", mode=0o644, data=b"x"))),
    "file.rm.wildcard": check(
        'test "$(echo /s/*)" = "/s/c.md /s/d"', below=edited(rm=op.Remove(path="/s/*.txt", wildcard=True))
    ),
    "file.rm.nofollowsymlink": check(
        "test -d /s/d; test ! -L /l",
        below=step(op.File(actions=(op.FileAction(secondary_input=op.NONE, rm=op.Remove(path="/l")),)), LINKED),
    ),
    "exec.mount.cache.content": check("test -e /m/a.txt", mount(input=1, selector="/s", content_cache=2)),
    "file.symlink.create": check(
        "test $(readlink /l) = t", below=edited(symlink=op.Symlink(old_path="t", new_path="/l"))
    ),
    "file.copy.includeexcludepatterns": check(
        "test $(ls /t) = a.txt", below=copied("/s", "/t", include=("*.txt",), exclude=("b*",), dir_contents=True)
    ),
    "file.copy.modestring": check("test $(stat -c %a /t) = 744", below=copied("/s/a.txt", "/t", mode_text="u+x")),
    "file.copy.alwaysreplaceexistingdestpaths": check(
        "test -d /s/a.txt", below=copied("/s/d", "/s/a.txt", dir_contents=True, always_replace=True)
    ),
}
FAILING: Mapping[str, tuple[Output, str]] = {
    "source.image.resolvemode": (step(op.Source(IMAGE, {"image.resolvemode": "pull"})), "docker.io"),
    "source.image.checksum": (step(op.Source(IMAGE, {"image.checksum": "sha256:0"})), "expected checksum"),
    "source.image.layerlimit": (step(op.Source(IMAGE, {"image.layerlimit": "2"})), "greater than the number of layers"),
    "source.git.knownsshhosts": (
        step(op.Source("git://a", {"git.fullurl": "ssh://127.0.0.1:1/a", "git.knownsshhosts": "127.0.0.1 key"})),
        "failed to fetch remote",
    ),
    "source.http.auth": (step(op.Source("http://a/b", {"http.authheadersecret": "none"})), "auth secret none"),
    "file.copy.requiredpaths": (copied("/s", "/t", required=("/s/missing",)), "/s/missing"),
}
"""Capabilities that show in an error."""
BELOW = """
source.local source.local.sessionid source.local.includepatterns source.local.excludepatterns source.local.followpaths
source.http.perm soruce.http.uidgid source.http.header source.git.keepgitdir source.git.mtime source.git.skipsubmodules
solve.base resolveimage resolveimage.resolvemode source.metaresolver statfile gateway.evaluate frontend.inputs
gateway.warnings exporter.multiple source.git.fetchbycommit
"""
"""Capabilities that the other tests of this module try."""
ELSEWHERE = {
    "source.image meta.description meta.ignorecache constraints": "test_an_image_is_built_and_then_cached",
    "source.local.differ": "test_a_dockerfile_and_its_ignore_file_are_read_again_at_equal_size_and_time",
    "source.local.unique source.local.sharedkeyhint": "test_only_the_changed_files_of_a_context_are_sent",
    "source.http source.http.checksum": "test_add_downloads_files_from_urls",
    "source.git source.git.fullurl source.git.subdir": "test_a_context_is_a_repository",
    "cache.s3": "test_an_empty_engine_gets_all_steps_from_a_bucket",
    "cache.azblob": "test_an_output_that_cannot_be_written_fails_the_build",
    "source.git.httpauth": "test_a_git_server_gets_the_token_of_the_client",
    "source.git.mountsshsock": "test_a_git_server_gets_the_ssh_key_of_the_client",
    "frontend.caps": "test_a_frontend_that_lacks_a_capability_is_not_run",
    "exec.meta.cgroup.parent": "test_a_step_runs_below_its_cgroup_parent",
    "source.git.checksum": "test_missing_objects_are_reported",
    "source.ocilayout exporter.image.annotations": "test_a_layout_in_a_folder_is_the_base_of_another_build",
    "source.policy": "test_a_policy_denies_and_replaces_sources",
    "source.policy.session": "test_the_policy_of_a_new_buildx_is_obeyed",
    "exec.meta.security": "test_insecure_steps_need_permission_from_both_client_and_engine",
    "exec.mount.cache exec.mount.cache.sharing": "test_cache_mounts_outlive_builds_and_are_in_no_image",
    "exec.mount.secret exec.secretenv": "test_secrets_are_available_to_a_step_and_never_stored",
    "exec.meta.cdi": "test_a_step_gets_the_devices_that_its_client_allows",
    "gateway.exec": "test_a_shell_opens_in_the_failed_step_with_its_mounts",
    "gateway.exec.extrahosts gateway.exec.secretenv gateway.exec.signals": "test_a_container_of_a_build_has_pipes",
    "exec.mount.ssh": "test_an_ssh_agent_answers_a_step",
    "mergeop diffop source.buildop.llbfilename": "test_the_socket_serves_graphs_and_requests_on_one_connection",
    "platform returnmap proto.refarray exporter.image.attestations": "test_several_platforms_are_one_index",
    "reference.attestations": "test_a_scanner_writes_the_sbom",
    "exporter.sourcedateepoch": "test_a_build_is_reproducible",
    "importcaches": "test_an_exported_cache_lets_another_engine_skip_all_stages",
    "cache.gha": "test_the_newest_cache_of_github_actions_is_used",
    "gc.freespacefilter": "test_the_least_recently_used_entries_are_removed_first",
    "return readfile readdir gateway.solve.evaluate": "test_an_image_is_the_frontend_and_has_no_privileges",
    "reference.output gateway.solve.metadata": "test_baked_targets_share_a_context_and_build_on_each_other",
}
"""Capabilities, and the start of the name of the test in another module that uses them."""


def test_every_advertised_capability_has_a_test() -> None:
    tested = " ".join((*SUCCEEDING, *FAILING, BELOW, *ELSEWHERE)).split()
    assert sorted(tested) == sorted((*FRONTEND_CAPABILITIES, *GRAPH_CAPABILITIES))
    files = Path(__file__).parents[2].rglob("test_*.py")
    sources = "".join(path.read_text() for path in files)
    assert [name for name in ELSEWHERE.values() if f"def {name}" not in sources] == []


def test_each_capability_of_buildkit_is_served_or_documented_as_missing() -> None:
    page = (DOCS / "internals/design/build.md").read_text().partition("## Not supported")[2]
    cells = [row.split("|")[2] for row in page.splitlines() if row.startswith("| ")]
    missing = {name for cell in cells for name in cell.split("`")[1::2]}
    announced = {*FRONTEND_CAPABILITIES, *GRAPH_CAPABILITIES}
    assert announced & missing == {"cache.azblob"}, "buildx shows its refusal only if it is announced"
    assert announced | missing == set(Path(__file__).with_name("buildkit_capabilities.txt").read_text().split())


@pytest.mark.slow
async def test_each_advertised_step_capability_works(engine: Engine) -> None:
    errors = {name: error for name, result in SUCCEEDING.items() if (error := await solve(engine, result))}
    assert errors == {}
    assert [name for name, (result, error) in FAILING.items() if error not in await solve(engine, result)] == []


async def test_the_options_of_a_local_source_reach_its_session(engine: Engine) -> None:
    method = "/moby.filesync.v1.FileSync/DiffCopy"

    async def refuse(call: grpc.Call) -> None:
        names = ("dir-name", "include-patterns", "exclude-patterns", "followpaths")
        raise grpc.Status(grpc.UNKNOWN, " ".join(call.metadata[name] for name in names))

    stream = await trio.open_unix_socket(engine.socket)
    headers = f"Upgrade: h2c\r\nX-Docker-Expose-Session-Uuid: other\r\nX-Docker-Expose-Session-Grpc-Method: {method}"
    await stream.send_all(f"POST /session HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\n{headers}\r\n\r\n".encode())
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += await stream.receive_some(1)
    options = {"local.includepattern": '["i"]', "local.excludepatterns": '["e"]', "local.followpaths": '["f"]'}
    async with stream, trio.open_nursery() as nursery:
        await nursery.start(Connection(stream, grpc.server({method: refuse}, status_of)).run)
        error = await solve(engine, step(op.Source("local://name", {**options, "local.session": "other"})))
        nursery.cancel_scope.cancel()
    assert "name i e f" in error


async def test_the_options_of_remote_sources(engine: Engine, tmp_path: Path) -> None:
    class Files(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path == "/accept":
                self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{self.headers['Accept']}".encode())
            else:
                super().do_GET()

    write(tmp_path, {".gitmodules": '[submodule "s"]\npath = s\nurl = http://127.0.0.1:1/s'})
    git(tmp_path, "init", "-q", "-b", "main")
    git(tmp_path, "add", "-A")
    git(tmp_path, "update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},s")
    git(tmp_path, "commit", "-q", "-m", "x")
    git(tmp_path, "update-server-info")
    with standing_in(engine.name):
        server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Files, directory=str(tmp_path)))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url, committed_at = f"http://127.0.0.1:{server.server_port}", git(tmp_path, "log", "--format=%ct")
    file_options = {"http.perm": "0640", "http.uid": "7", "http.gid": "8", "http.header.Accept": "x"}
    git_options = {"git.keepgitdir": "true", "git.skipsubmodules": "true", "git.mtime": "commit"}
    by_commit = {"git.fetchbycommit": "true", "git.checksum": git(tmp_path, "rev-parse", "HEAD")}
    scripts = {
        "test -e .gitmodules": op.Source(
            "git://repository#gone", {"git.fullurl": f"{url}/.git", **git_options, **by_commit}
        ),
        "test $(stat -c %a:%u:%g accept):$(cat accept) = 640:7:8:x": op.Source(f"{url}/accept", file_options),
        f"test -d .git; stat -c %Y.%y .gitmodules | grep '^{committed_at}.*[.]000000000'": (
            op.Source("git://repository", {"git.fullurl": f"{url}/.git", **git_options})
        ),
    }
    with server:
        errors = [
            await solve(engine, check(f"cd /m; {script}", mount(input=1), files=step(source)))
            for script, source in scripts.items()
        ]
        server.shutdown()
    assert errors == ["", "", ""]


async def test_the_gateway_calls_of_a_frontend_work(engine: Engine) -> None:
    reference, definition = next(_references), to_definition(assemble(FILES))
    exporters = [pb.Exporter(type="moby", attributes={"name": name}) for name in ("one", "two")]

    async def ask(method: str, request: Any, answer: type[Any] = pb.Data) -> Any:
        metadata = (("buildkit-controlapi-buildid", reference),)
        return decode(await caller.call(f"{SERVICE}/{method}", encode(request), metadata), answer)

    async with calling(await trio.open_unix_socket(engine.socket)) as caller, trio.open_nursery() as nursery:
        request = pb.SolveRequest(ref=reference, frontend_inputs={"files": definition}, exporters=exporters)
        nursery.start_soon(caller.call, f"{CONTROL}/Solve", encode(request))
        assert (await ask("Inputs", pb.Data(), pb.Inputs)).definitions["files"] == definition
        result = (await ask("Solve", pb.BridgeSolveRequest(definition=definition), pb.BridgeSolveResponse)).result
        await ask("Evaluate", pb.EvaluateRequest(ref=result.ref.id))
        stat = (await ask("StatFile", pb.StatRequest(ref=result.ref.id, path="/s/c.md"), pb.StatResponse)).stat
        assert (stat.path, stat.mode) == ("c.md", 0o644)
        config = (
            await ask("ResolveImageConfig", pb.ResolveConfigRequest(ref="busybox"), pb.ResolveConfigResponse)
        ).config
        meta = await ask("ResolveSourceMeta", pb.SourceMetaRequest(source={"identifier": IMAGE}), pb.SourceMetaResponse)
        assert b"rootfs" in config
        assert meta.image.config == config
        with pytest.raises(grpc.Status, match=r"docker.io"):
            await ask("ResolveImageConfig", pb.ResolveConfigRequest(ref="busybox", mode="pull"))
        await ask("Warn", pb.WarnRequest(short=b"careful"))
        await ask("Return", pb.ReturnRequest(result=result))
        status = caller.open(f"{CONTROL}/Status")
        await status.send(grpc.framed(encode(pb.StatusRequest(ref=reference))), end=True)
        batches = [decode(message, pb.StatusResponse) async for message in grpc.Messages(status)]
    assert [warning.short for batch in batches for warning in batch.warnings] == [b"careful"]
    assert engine.json("/images/one/json")["RootFS"] == engine.json("/images/two/json")["RootFS"]
