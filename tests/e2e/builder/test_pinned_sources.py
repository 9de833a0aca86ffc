"""Sources with a checksum or a commit are fetched only when a step has to run, and a download survives an outage."""

import hashlib
import json
import re
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_current_buildx
from tests.support.engine import Engine, running_engine
from tests.support.network.neighbour_host import standing_in
from tests.support.storage.git import git

pytestmark = pytest.mark.root
CHECKSUM = f"--checksum=sha256:{hashlib.sha256(b'text').hexdigest()}"


class Server(ThreadingHTTPServer):
    """Serves a folder with a file and a repository, and notes each request.

    Attributes:
        faults: What happens to the next requests: "503", "drop" before the answer, or "cut" within it.
    """

    def __init__(self, engine: Engine, folder: Path) -> None:
        with standing_in(engine.name):
            super().__init__(("127.0.0.1", 0), partial(Handler, directory=str(folder)))
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[str] = []
        self.faults: list[str] = []
        self.repository = write(folder, {"file": "text", "other/file": "new", "app/lib/code": "1"}) / "app"
        git(self.repository, "init", "-q", "-b", "main")
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def commit(self, name: str) -> str:
        write(self.repository, {name: name})
        git(self.repository, "add", "-A")
        git(self.repository, "commit", "-q", "-m", name)
        git(self.repository, "update-server-info")
        return git(self.repository, "rev-parse", "HEAD")

    def __exit__(self, *error: object) -> None:
        self.shutdown()
        self.server_close()


class Handler(SimpleHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.server.requests.append(self.path)
        match self.server.faults.pop(0) if self.server.faults else "":
            case "503":
                self.send_error(503)
            case "cut":
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nte")
            case "":
                super().do_GET()


@pytest.fixture
def server(engine: Engine, tmp_path: Path) -> Iterator[Server]:
    install_current_buildx(engine)
    engine.post("/build/prune?all=1")
    with Server(engine, tmp_path / "served") as server:
        yield server


def context(tmp_path: Path, *instructions: str) -> Path:
    return write(tmp_path / "context", {"Dockerfile": "\n".join(("FROM scratch", *instructions))})


def test_a_cached_build_makes_no_request(engine: Engine, server: Server, tmp_path: Path) -> None:
    """Neither after a restart, nor on an empty engine that imports the cache."""
    commit = server.commit("first")
    folder = context(
        tmp_path,
        f"ADD {CHECKSUM} {server.url}/file /",
        f"ADD {server.url}/app/.git#{commit} /plain",
        f"ADD --keep-git-dir --checksum={commit} {server.url}/app/.git#main /kept",
    )
    build(engine, folder, f"--cache-to=type=local,dest={tmp_path}/cache")
    server.requests.clear()
    engine.restart()
    build(engine, folder, f"-o{tmp_path}/restarted")
    engine.post("/build/prune?all=1")
    imported = (f"--cache-from=type=local,src={tmp_path}/cache", "--provenance=true", f"-o{tmp_path}/imported")
    build(engine, folder, *imported)
    assert server.requests == []
    for output in (tmp_path / "restarted", tmp_path / "imported"):
        assert [(output / name).read_text() for name in ("file", "plain/first")] == ["text", "first"]
        assert git(output / "kept", "rev-parse", "HEAD") == commit
    assert f'"sha1":"{commit}"' in (tmp_path / "imported/provenance.json").read_text().replace(" ", "")


def test_a_pinned_source_is_fetched_for_a_step_that_runs(engine: Engine, server: Server, tmp_path: Path) -> None:
    source = f"{server.url}/app/.git#{server.commit('first')}"
    build(engine, context(tmp_path, f"ADD {source} /one"))
    build(engine, context(tmp_path, f"ADD {source} /two"), f"-o{tmp_path}/out")
    assert (tmp_path / "out/two/first").read_text() == "first"


def test_another_commit_with_the_same_files_uses_the_cache(engine: Engine, server: Server, tmp_path: Path) -> None:
    build(engine, context(tmp_path, f"ADD {server.url}/app/.git#{server.commit('first')}:lib /"))
    folder = context(tmp_path, f"ADD {server.url}/app/.git#{server.commit('second')}:lib /")
    assert "CACHED" in build(engine, folder)
    server.requests.clear()
    build(engine, folder)
    assert server.requests == []


def test_a_new_url_with_the_old_checksum_fails(engine: Engine, server: Server, tmp_path: Path) -> None:
    build(engine, context(tmp_path, f"ADD {CHECKSUM} {server.url}/file /"))
    assert "digest mismatch" in build(
        engine, context(tmp_path, f"ADD {CHECKSUM} {server.url}/other/file /"), check=False
    )


def test_what_was_fetched_with_credentials_is_never_served_without(
    engine: Engine, server: Server, tmp_path: Path
) -> None:
    folder = context(tmp_path, f"ADD {server.url}/app/.git#{server.commit('first')} /")
    secret = f"--secret=id=GIT_AUTH_TOKEN,src={write(tmp_path, {'token': 'sesame'})}/token"
    for options in ([secret], [secret], [], [secret]):
        server.requests.clear()
        build(engine, folder, *options)
        assert server.requests


def test_a_policy_also_denies_a_cached_source(engine: Engine, server: Server, tmp_path: Path) -> None:
    folder = context(tmp_path, f"ADD {CHECKSUM} {server.url}/file /")
    build(engine, folder)
    policy = 'package docker\ndefault allow := false\nallow if input.local\ndecision := {"allow": allow}\n'
    assert "not allowed by policy" in build(engine, write(folder, {"Dockerfile.rego": policy}), check=False)


@pytest.mark.slow
def test_the_egress_list_also_denies_a_cached_source(server: Server, engine: Engine, tmp_path: Path) -> None:
    folder = context(tmp_path, f"ADD {CHECKSUM} {server.url}/file /")
    build(engine, folder, f"--cache-to=type=local,dest={tmp_path}/cache")
    write(tmp_path, {"daemon.json": json.dumps({"builder": {"egress": ["example.com:443"]}})})
    with running_engine(f"--config-file={tmp_path}/daemon.json") as limited:
        install_current_buildx(limited)
        output = build(limited, folder, f"--cache-from=type=local,src={tmp_path}/cache", check=False)
    assert "builder.egress does not allow 127.0.0.1" in output


def test_a_download_is_repeated_after_a_fault(engine: Engine, server: Server, tmp_path: Path) -> None:
    server.faults += ("503", "drop", "cut")
    output = build(engine, context(tmp_path, f"ADD {server.url}/file /"), f"-o{tmp_path}/out")
    assert (tmp_path / "out/file").read_text() == "text"
    assert output.count("Retrying") == len(server.requests) - 1 == 3
    assert "invalid response status 503)" in output
    assert "DOCTYPE" not in output


def test_a_checkout_is_repeated_after_a_fault(engine: Engine, server: Server, tmp_path: Path) -> None:
    folder = context(tmp_path, f"ADD {server.url}/app/.git#{server.commit('first')} /")
    server.faults += ("503", "drop")
    assert build(engine, folder, f"-o{tmp_path}/out").count("Retrying") == 2
    assert (tmp_path / "out/first").read_text() == "first"
    assert "Retrying" not in build(engine, context(tmp_path, f"ADD {server.url}/missing.git /"), check=False)


@pytest.mark.parametrize(
    ("instruction", "expected"),
    [
        (f"ADD {CHECKSUM} URL/other/file?token=$TOKEN /", "digest mismatch"),
        ("ADD URL/missing?token=$TOKEN /", "invalid response status 404"),
        ("ADD URL/missing.git /", "failed to fetch remote"),
        ("ADD --link URL/file?token=$TOKEN /", "Retrying"),
        ("ADD http://ci:$TOKEN@127.0.0.1:1/file /", "connection refused"),
    ],
)
def test_the_output_has_no_secrets_of_a_url(
    engine: Engine, server: Server, tmp_path: Path, instruction: str, expected: str
) -> None:
    folder = context(tmp_path, "ARG TOKEN", instruction.replace("URL", server.url.replace("//", "//ci:$TOKEN@")))
    server.faults.append("drop")
    output = build(engine, folder, "--build-arg=TOKEN=sesame", check=False)
    assert expected in output
    assert "sesame" not in output


def test_minimal_provenance_hides_a_query_with_an_argument(engine: Engine, server: Server, tmp_path: Path) -> None:
    folder = context(tmp_path, "ARG TOKEN", f"ADD {server.url}/file?token=$TOKEN {server.url}/other/file?v=two /")
    for mode, query in (("min", "xxxxx"), ("max", "token=sesame")):
        build(engine, folder, "--build-arg=TOKEN=sesame", f"--provenance=mode={mode}", f"-o{tmp_path}/{mode}")
        definition = json.loads((tmp_path / mode / "provenance.json").read_text())["predicate"]["buildDefinition"]
        uris = [material["uri"] for material in definition["resolvedDependencies"]]
        assert uris == [f"{server.url}/file?{query}", f"{server.url}/other/file?v=two"]
    assert "sesame" not in (tmp_path / "min/provenance.json").read_text()


def test_only_the_fetched_results_of_an_import_stay(engine: Engine, server: Server, tmp_path: Path) -> None:
    """The steps of another stage have left no files, so a build without the import runs them."""
    stages = (f"ADD {CHECKSUM} {server.url}/file /", "FROM scratch", "COPY --from=0 /file /copy")
    folder = context(tmp_path, *stages)
    build(engine, folder, f"--cache-to=type=local,dest={tmp_path}/cache,mode=max")
    engine.post("/build/prune?all=1")
    server.requests.clear()
    build(engine, folder, f"--cache-from=type=local,src={tmp_path}/cache", f"-o{tmp_path}/out")
    assert server.requests == []
    assert re.search(r"COPY --from=0 .*\n#\d+ CACHED", build(engine, folder))
    assert server.requests == ["/file"]
