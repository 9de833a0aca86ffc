"""Contexts and files of a build from other sources: an archive on stdin, URLs, git repositories."""

import base64
import contextlib
import hashlib
import io
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer, SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.builds.classic import write
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import tool
from tests.support.storage.git import git

pytestmark = pytest.mark.root
DOCKERFILE = "FROM busybox\nCOPY f /f\n"
PORT = 8000


@pytest.fixture(autouse=True)
def buildx(engine: Engine) -> None:
    install_buildx(engine)


@pytest.fixture
def server(engine: Engine, tmp_path: Path) -> Iterator[str]:
    """Return the URL of the test's folder, on the engine's own network."""
    command = ("nsenter", f"--net=/run/netns/{engine.name}", sys.executable, "-m", "http.server", "-d", str(tmp_path))
    with subprocess.Popen([*command, "-b", "127.0.0.1", str(PORT)], stderr=subprocess.DEVNULL) as process:
        engine.wait_for(lambda: str(PORT) in engine.in_namespace("ss", "-Hltn").stdout)
        yield f"http://127.0.0.1:{PORT}"
        process.terminate()


def archive(files: dict[str, str], mode: str = "w") -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode=mode) as tar:  # type: ignore[call-overload]
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
    return out.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("buildkit", ["0", "1"])
def test_an_archive_or_a_dockerfile_comes_on_stdin(engine: Engine, tmp_path: Path, buildkit: str) -> None:
    """With and without BuildKit; the Dockerfile may be outside the context."""
    write(tmp_path, {"Outside": DOCKERFILE, "context/f": "text"})
    packed = archive({"Dockerfile": DOCKERFILE, "f": "text"}, "w:gz")
    ways: tuple[tuple[list[str], bytes], ...] = (
        (["-"], packed),
        (["-f", "-", str(tmp_path / "context")], DOCKERFILE.encode()),
        (["-f", str(tmp_path / "Outside"), str(tmp_path / "context")], b""),
    )
    for arguments, stdin in ways:
        done = subprocess.run(
            [tool("docker"), "build", "-t", "stdin", *arguments], input=stdin, capture_output=True, timeout=60,
            env={**engine.environment, "DOCKER_BUILDKIT": buildkit}, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        assert engine.out("run", "--rm", "stdin", "cat", "/f") == "text"


@pytest.mark.slow
def test_a_context_is_a_repository_an_archive_or_a_dockerfile_behind_a_url(
    engine: Engine, server: str, tmp_path: Path
) -> None:
    """For both builders."""
    work = tmp_path / "work"
    write(work, {"Dockerfile": DOCKERFILE, "f": "top", "sub/Dockerfile": DOCKERFILE, "sub/f": "below"})
    git(work, "init", "-q", "-b", "main")
    git(work, "add", "-A")
    git(work, "commit", "-q", "-m", "x")
    git(tmp_path, "clone", "-q", "--bare", str(work), str(tmp_path / "app.git"))
    git(tmp_path / "app.git", "update-server-info")
    (tmp_path / "context.tar.gz").write_bytes(archive({"Dockerfile": DOCKERFILE, "f": "packed"}, "w:gz"))
    (tmp_path / "context.tar.zst").write_bytes(archive({"Dockerfile": DOCKERFILE, "f": "zstd"}, "w:zst"))
    (tmp_path / "plain").write_text("FROM busybox\nRUN echo -n alone > /f\n")
    ways = {"app.git": "top", "app.git#main:sub": "below", "context.tar.gz": "packed", "plain": "alone"}
    ways["context.tar.zst"] = "zstd"
    for place, text in ways.items():
        engine.cli("build", "-t", "far", f"{server}/{place}")
        assert engine.out("run", "--rm", "far", "cat", "/f") == text
        status, output = engine.request("POST", f"/build?t=near&remote={quote(f'{server}/{place}', safe='')}")
        assert status == 200 and b"errorDetail" not in output, output
        assert engine.out("run", "--rm", "near", "cat", "/f") == text
    write(tmp_path, {"compose.yaml": f"services:\n  web:\n    image: composed\n    build: {server}/app.git\n"})
    done = engine.cli("compose", "--project-directory", str(tmp_path), "build", check=False)
    if "requires buildx" not in done.stderr:  # a buildx that does not know its own version
        assert engine.out("run", "--rm", "composed", "cat", "/f") == "top", done.stderr


def repository(folder: Path) -> Path:
    """Create a repository that can be built, and return its git directory."""
    write(folder, {"Dockerfile": DOCKERFILE, "f": "private"})
    git(folder, "init", "-q", "-b", "main")
    git(folder, "add", "-A")
    git(folder, "commit", "-q", "-m", "x")
    git(folder, "update-server-info")
    return folder / ".git"


@pytest.mark.slow
def test_a_kept_git_directory_has_the_tag_or_branch_that_was_built(engine: Engine, server: str, tmp_path: Path) -> None:
    """Builds take their version from `git describe`."""
    origin = repository(tmp_path / "app")
    git(origin, "tag", "-a", "-m", "release", "v1")
    git(origin, "tag", "light")
    git(origin, "update-server-info")
    pinned = f"?ref=refs/tags/light&checksum={git(origin, 'rev-parse', 'HEAD')}&fetch-by-commit"
    names = {"#v1": "tags/v1", "#refs/tags/light": "tags/light", "": "heads/main", pinned: "tags/light"}
    for number, (suffix, name) in enumerate(names.items()):
        write(tmp_path, {"context/Dockerfile": f"FROM scratch\nADD --keep-git-dir {server}/app/.git{suffix} /\n"})
        output = tmp_path / f"out{number}"
        engine.cli("build", "-o", str(output), str(tmp_path / "context"))
        assert git(output, "describe", "--all", "--always", "--dirty") == name
    assert git(tmp_path / "out0", "describe") == "v1"


@pytest.mark.slow
def test_a_git_server_gets_the_token_of_the_client(engine: Engine, tmp_path: Path) -> None:
    class Private(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.headers["Authorization"] == f"basic {base64.b64encode(b'x-access-token:swordfish').decode()}":
                super().do_GET()
            else:
                self.send_error(403)

    repository(write(tmp_path, {"token": "swordfish"}) / "app")
    with standing_in(engine.name):
        server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Private, directory=str(tmp_path)))
    url = f"http://127.0.0.1:{server.server_port}/app/.git"
    with server, contextlib.ExitStack() as stack:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        assert "403" in engine.cli("build", url, check=False).stderr
        engine.cli("build", "-t", "by-token", "--secret", f"id=GIT_AUTH_TOKEN,src={tmp_path}/token", url)
    assert engine.out("run", "--rm", "by-token", "cat", "/f") == "private"


@pytest.mark.slow
def test_a_git_server_gets_the_ssh_key_of_the_client(engine: Engine, tmp_path: Path) -> None:
    url = f"ssh://root@127.0.0.1:2222{repository(tmp_path / 'app')}"
    key, other_key = tmp_path / "key", tmp_path / "other-key"
    for path in (key, other_key):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
    subprocess.run(["dropbearkey", "-t", "ed25519", "-f", tmp_path / "host-key"], check=True, capture_output=True)
    accounts = f"root:*:0:0::{tmp_path}:/bin/sh\n"
    write(tmp_path, {"passwd": accounts, ".ssh/authorized_keys": key.with_suffix(".pub").read_text()})
    script = "mount --bind passwd /etc/passwd && exec dropbear -F -E -s -r host-key -P pid -p 127.0.0.1:2222"
    command = ("nsenter", f"--net=/run/netns/{engine.name}", "unshare", "--mount", "sh", "-c", script)
    with subprocess.Popen(command, cwd=tmp_path) as server, contextlib.ExitStack() as stack:
        stack.callback(server.terminate)
        engine.wait_for(lambda: ":2222" in engine.in_namespace("ss", "-Hltn").stdout)
        refusal = engine.cli("build", "--ssh", f"default={other_key}", url, check=False).stderr
        assert "Permission denied" in refusal
        assert "UNPROTECTED PRIVATE KEY" not in refusal
        engine.cli("build", "-t", "by-key", "--ssh", f"default={key}", url)
    assert engine.out("run", "--rm", "by-key", "cat", "/f") == "private"


@pytest.mark.slow
def test_add_downloads_files_from_urls(engine: Engine, server: str, tmp_path: Path) -> None:
    """Unchanged content uses the cache; content with a wrong checksum is refused."""
    write(tmp_path, {"app/file": "text", "context/Dockerfile": f"FROM busybox\nADD {server}/app/file /into/\n"})
    context = str(tmp_path / "context")
    engine.cli("build", "-t", "adding", context)
    assert engine.out("run", "--rm", "adding", "stat", "-c", "%a %u %n", "/into/file") == "600 0 /into/file"
    output = engine.cli("build", "--progress=plain", context)
    assert "CACHED" in output.stdout + output.stderr
    write(tmp_path, {"context/Dockerfile": f"FROM busybox\nADD --checksum=sha256:{'0' * 64} {server}/app/file /\n"})
    assert "digest mismatch" in engine.cli("build", context, check=False).stderr
    write(tmp_path, {"context/Dockerfile": f"FROM busybox\nADD {server}/no /\n"})
    assert "404" in engine.cli("build", context, check=False).stderr


@pytest.mark.slow
def test_a_download_is_named_without_the_escapes_of_its_url(engine: Engine, server: str, tmp_path: Path) -> None:
    names = ["100%25", "a b[1].txt", "tool_1+deb12.deb"]
    urls = " ".join(f"{server}/{quote(name)}" for name in names)
    write(tmp_path, {**dict.fromkeys(names, "text"), "Dockerfile": f"FROM scratch\nADD {urls} /\n"})
    engine.cli("build", "-o", str(tmp_path / "out"), str(tmp_path))
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == names


def test_a_download_with_a_checksum_is_kept(engine: Engine, server: str, tmp_path: Path) -> None:
    """Until the cache is pruned."""
    checksum = hashlib.sha256(b"text").hexdigest()
    write(tmp_path, {"file": "text", "Dockerfile": f"FROM scratch\nADD --checksum=sha256:{checksum} {server}/file /\n"})
    engine.cli("build", str(tmp_path))
    (tmp_path / "file").unlink()
    engine.cli("build", str(tmp_path))
    engine.post("/build/prune?all=1")
    assert "404" in engine.cli("build", str(tmp_path), check=False).stderr


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "header"), [("TOKEN", "Bearer sesame"), ("HEADER", "sesame")])
def test_add_sends_the_secret_for_its_host(engine: Engine, tmp_path: Path, kind: str, header: str) -> None:
    class Echo(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{self.headers['Authorization']}".encode())

    with standing_in(engine.name):
        echo = HTTPServer(("127.0.0.1", 0), Echo)
    with echo:
        threading.Thread(target=echo.handle_request, daemon=True).start()
        write(
            tmp_path, {"Dockerfile": f"FROM scratch\nADD http://127.0.0.1:{echo.server_port}/f /", "secret": "sesame"}
        )
        secret = f"id=HTTP_AUTH_{kind}_127.0.0.1,src={tmp_path}/secret"
        engine.cli("build", "--secret", secret, "-o", str(tmp_path / "out"), str(tmp_path))
    assert (tmp_path / "out/f").read_text() == header


POLICY = """package docker
default allow := false
allow if input.local
allow if input.image.env[_] == "PATH=/bin"
allow if input.git.tagName == "v1"
allow if input.http.checksum == "sha256:%s"
decision := {"allow": allow}
"""


@pytest.mark.slow
def test_the_policy_of_a_new_buildx_is_obeyed(engine: Engine, server: str, tmp_path: Path) -> None:
    if "--policy" not in engine.out("buildx", "build", "--help"):
        pytest.skip("needs buildx 0.31 or later: make trial NAME=versions PART=newest-clients")
    work = write(tmp_path / "work", {"good": "good", "bad": "bad"})
    git(work, "init", "-q", "-b", "main")
    git(work, "add", "-A")
    git(work, "commit", "-q", "-m", "x")
    git(work, "tag", "-a", "-m", "first", "v1")
    git(work, "update-server-info")
    write(tmp_path, {"context/Dockerfile.rego": POLICY % hashlib.sha256(b"good").hexdigest()})
    for source, is_allowed in (("good", True), ("bad", False), (".git#v1", True), (".git#main", False)):
        write(tmp_path, {"context/Dockerfile": f"FROM busybox\nADD {server}/work/{source} /added\n"})
        done = engine.cli("build", str(tmp_path / "context"), check=False)
        assert (done.returncode == 0, "not allowed by policy" in done.stderr) == (is_allowed, not is_allowed), (
            done.stderr
        )
