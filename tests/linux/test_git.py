"""git repositories as sources of builds: hostile ones, and simple servers."""

import http.server
import os
import socket
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from engine.drivers.interfaces.repositories import Checkout, Commit, Repository
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.drivers.linux.storage.git import LinuxRepositories, _host_trees
from engine.lib.errors import DriverError
from tests.support.builds.guards import guard_of
from tests.support.parts.registry_client import answer, serving
from tests.support.storage.git import git

pytestmark = pytest.mark.root


async def check_out(repository: Repository, checkout: Checkout, directory: str) -> Commit:
    return await LinuxRepositories(Launcher()).check_out(repository, checkout, directory)


class Server(http.server.SimpleHTTPRequestHandler):
    """Serves plain files, like the simplest server of a repository."""

    asked_as: str = ""

    def do_GET(self) -> None:
        Server.asked_as = self.headers.get("Authorization", "")
        super().do_GET()

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing."""


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[Path, str]]:
    """Yield (a work tree with two commits, the URL of its repository)."""
    work = tmp_path / "work"
    work.mkdir()
    git(work, "init", "-q", "-b", "main")
    for text in ("first", "second"):
        (work / "f").write_text(text)
        git(work, "add", "-A")
        git(work, "commit", "-q", "-m", text)
    git(work, "tag", "v1", "HEAD~1")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(Server, directory=str(work)))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    git(work, "update-server-info")
    yield work, f"http://127.0.0.1:{server.server_port}/.git"
    server.shutdown()
    server.server_close()


@pytest.mark.slow
async def test_a_branch_a_tag_and_a_commit_are_found(served: tuple[Path, str], tmp_path: Path) -> None:
    work, url = served
    first = git(work, "rev-parse", "v1")
    for reference, text in (
        ("", "second"),
        ("main", "second"),
        ("v1", "first"),
        ("refs/tags/v1", "first"),
        (first, "first"),
    ):
        into = tmp_path / f"into-{len(os.listdir(tmp_path))}"
        into.mkdir()
        await check_out(Repository(url=url), Checkout(reference=reference, checksum=""), str(into))
        assert (into / "f").read_text() == text
        assert os.listdir(into) == ["f"]


@pytest.mark.slow
async def test_missing_objects_are_reported(served: tuple[Path, str], tmp_path: Path) -> None:
    url = served[1]
    for number, (checkout, message) in enumerate((
        (Checkout(reference="no"), "repository does not contain ref no"),
        (Checkout(reference="--upload-pack=touch x"), "invalid git ref"),
        (Checkout(checksum="xyz"), "invalid checksum"),
        (Checkout(checksum="0" * 40), "expected checksum to match"),
    )):  # fmt: skip
        into = tmp_path / str(number)
        into.mkdir()
        with pytest.raises(DriverError, match=message):
            await check_out(Repository(url=url), checkout, str(into))


async def test_a_password_goes_to_the_server_and_into_no_message(served: tuple[Path, str], tmp_path: Path) -> None:
    url = served[1].replace("http://", "http://me:hidden@")
    with pytest.raises(DriverError) as refused:
        await check_out(Repository(url=url), Checkout(reference="no"), str(tmp_path / "work"))
    assert "hidden" not in str(refused.value)
    assert "hidden" not in repr(Repository(url=url))
    assert Server.asked_as == "basic bWU6aGlkZGVu"


@pytest.mark.slow
async def test_a_submodule_never_brings_files_of_the_host(served: tuple[Path, str], tmp_path: Path) -> None:
    """A repository with a path of the host, or a program, as its submodule."""
    work, url = served
    secret = tmp_path / "secret"
    secret.mkdir()
    git(secret, "init", "-q")
    git(secret, "commit", "-q", "--allow-empty", "-m", "x")
    git(work, "submodule", "add", "-q", str(secret), "stolen")
    for address in (str(secret), f"file://{secret}", f"ext::sh -c touch% {tmp_path}/made"):
        git(work, "config", "-f", ".gitmodules", "submodule.stolen.url", address)
        git(work, "commit", "-q", "-am", address)
        git(work, "update-server-info")
        into = tmp_path / f"into-{len(os.listdir(tmp_path))}"
        into.mkdir()
        with pytest.raises(DriverError):
            await check_out(Repository(url=url), Checkout(), str(into))
        assert not (tmp_path / "made").exists()


async def test_a_repository_above_the_data_root_is_ignored(tmp_path: Path) -> None:
    (proxy := tmp_path / "proxy").write_text(f"#!/bin/sh\ntouch {tmp_path}/ran\n")
    proxy.chmod(0o755)
    git(tmp_path, "init", "-q")
    git(tmp_path, "config", "core.gitProxy", str(proxy))
    (into := tmp_path / "data/builds/diff").mkdir(parents=True)
    with pytest.raises(DriverError):
        await check_out(Repository(url="git://127.0.0.1:1/repository"), Checkout(), str(into))
    assert not (tmp_path / "ran").exists()


@pytest.mark.slow
@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
async def test_a_plain_server_has_submodules_in_either_hash(
    served: tuple[Path, str], tmp_path: Path, object_format: str
) -> None:
    root, url = served[0], served[1].removesuffix("/.git")
    for name in ("inner", "outer"):
        work = root / name
        work.mkdir()
        git(work, "init", "-q", "-b", "main", f"--object-format={object_format}")
        (work / "f").write_text(name)
        if name == "outer":
            git(work, "submodule", "add", "-q", f"{url}/inner/.git", "inner")
        git(work, "add", "-A")
        git(work, "commit", "-q", "-m", name)
        git(work, "tag", "-a", "-m", name, "v1")
        git(work, "update-server-info")
    head = git(work, "rev-parse", "HEAD")
    for reference, tag_id in (("", ""), (head, ""), ("v1", git(work, "rev-parse", "v1"))):
        target = tmp_path / f"checkout-{reference}"
        target.mkdir()
        commit = await check_out(Repository(url=f"{url}/outer/.git"), Checkout(reference=reference), str(target))
        assert (commit.id, commit.tag_id, (target / "inner/f").read_text()) == (head, tag_id, "inner")


def test_a_program_in_a_home_directory_does_not_bring_its_owners_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/ssh").touch(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    sources = [tree.source for tree in _host_trees()]
    assert str(tmp_path / "bin") in sources
    assert not any((tmp_path / "share/ishmael").is_relative_to(source) for source in sources)


async def test_ssh_checks_the_keys_that_the_client_knows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for folder in ("bin", "into"):
        (tmp_path / folder).mkdir()
    show_options = "for a; do case $a in Strict*) echo $a;; UserKnownHostsFile=*) cat ${a#*=};; esac; done >&2; exit 1"
    (tmp_path / "bin/ssh").write_text(f"#!/bin/sh\n{show_options}\n")
    (tmp_path / "bin/ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    repository = Repository(url="git@host:app.git", known_hosts="host ssh-ed25519 AAAA\n")
    with pytest.raises(DriverError, match="StrictHostKeyChecking=yes\nhost ssh-ed25519 AAAA"):
        await check_out(repository, Checkout(), str(tmp_path / "into"))


async def test_an_egress_list_applies_to_redirects(served: tuple[Path, str], tmp_path: Path) -> None:
    origin = served[1].removesuffix("/.git")
    address = origin.removeprefix("http://")
    (into := tmp_path / "into").mkdir()
    with serving(lambda request: answer(request, 302, Location=f"{origin}{request.path}")) as front:
        url = f"http://{front.address}/.git".replace("127.0.0.1", "loopback.example.net")
        entries = f"*.example.net:*,{front.address}"
        with pytest.raises(DriverError, match=f"does not allow {address}"):
            await check_out(Repository(url=url, guard=guard_of(entries)), Checkout(), str(into))
        await check_out(Repository(url=url, guard=guard_of(f"{entries},{address}")), Checkout(), str(into))
    assert (into / "f").read_text() == "second"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheme", "message"),
    [("http", "does not allow"), ("https", "does not allow"), ("ssh", "only over HTTP"), ("git", "only over HTTP")],
)
async def test_an_egress_list_applies_to_submodules(
    served: tuple[Path, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str, message: str
) -> None:
    work, url = served
    monkeypatch.setenv("no_proxy", "*")
    (into := tmp_path / "into").mkdir()
    with socket.create_server(("127.0.0.1", 0)) as private:
        git(work, "submodule", "add", "-q", url, "inner")
        inner = f"{scheme}://127.0.0.1:{private.getsockname()[1]}/inner"
        git(work, "config", "-f", ".gitmodules", "submodule.inner.url", inner)
        git(work, "commit", "-q", "-am", "submodule")
        git(work, "update-server-info")
        with pytest.raises(DriverError, match=message):
            await check_out(Repository(url=url, guard=guard_of(url.split("/")[2])), Checkout(), str(into))
        private.setblocking(False)
        with pytest.raises(BlockingIOError):
            private.accept()


async def test_git_uses_the_engines_proxy_under_an_egress_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []

    class Proxy(Server):
        def do_CONNECT(self) -> None:
            requests.append((self.path, self.headers["Proxy-Authorization"]))
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            self.close_connection = False

    git(tmp_path, "init", "-q", "-b", "main")
    git(tmp_path, "commit", "-q", "--allow-empty", "-m", "x")
    git(tmp_path, "update-server-info")
    (into := tmp_path / "into").mkdir()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(Proxy, directory=str(tmp_path))) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        monkeypatch.setenv("http_proxy", f"http://me:hidden@127.0.0.1:{proxy.server_port}")
        repository = Repository(url="http://example.org/.git", guard=guard_of("example.org:80"))
        try:
            commit = await check_out(repository, Checkout(), str(into))
        finally:
            proxy.shutdown()
    assert commit.id == git(tmp_path, "rev-parse", "HEAD")
    assert set(requests) == {("example.org:80", "Basic bWU6aGlkZGVu")}
