"""Solves build graphs, and serves their Git sources."""

import gzip
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.storage.git import git


class Downloads(SimpleHTTPRequestHandler):
    """Serves a repository, and generated files. For those it knows no HEAD, and compresses what it sends."""

    def do_GET(self) -> None:
        if self.path not in ("/file", "/cut"):
            super().do_GET()
            return
        is_unchanged = self.headers["If-None-Match"] == '"1"'
        self.send_response(304 if is_unchanged else 200)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Encoding", self.headers["Accept-Encoding"])
        self.send_header("Content-Disposition", 'attachment; filename="../my file"')
        self.end_headers()
        body = gzip.compress(b"x" * (3 << 20)) + gzip.compress(b"y")
        with suppress(OSError):
            self.wfile.write(b"" if is_unchanged else body[:-4] if self.path == "/cut" else body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        _statuses.append(int(code))


_statuses: list[int] = []


@pytest.fixture
def server(engine: Engine, tmp_path: Path) -> Iterator[str]:
    _statuses.clear()
    with standing_in(engine.name):
        listener = ThreadingHTTPServer(("127.0.0.1", 0), partial(Downloads, directory=str(tmp_path)))
    threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
    with listener:
        yield f"http://127.0.0.1:{listener.server_port}"
        listener.shutdown()


def commit(repository: Path, name: str) -> None:
    (repository / name).touch()
    git(repository, "add", "-A")
    git(repository, "commit", "-q", "-m", name)
    git(repository, "update-server-info")
