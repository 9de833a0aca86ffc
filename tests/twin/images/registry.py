"""A registry in memory. Unlike a real one, it can serve damaged content, and be emptied for each push."""

import contextlib
import json
import re
import secrets
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from tests.support.engine import Daemon
from tests.support.images import digest
from tests.support.network.neighbour_host import standing_in
from tests.twin.images.catalog import children
from tests.twin.twins import REGISTRY_PORT

ADDRESS = f"127.0.0.1:{REGISTRY_PORT}"
_PATH = re.compile(r"/v2/(?P<repository>.+)/(?P<kind>manifests|blobs/uploads|blobs)/(?P<reference>[^/]*)")


@dataclass
class Content:
    """What a registry has. All repositories have all blobs.

    Attributes:
        blobs: Also manifests and indexes, by digest.
        tags: The digest for `repository:tag`.
    """

    blobs: dict[str, bytes] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)


class Registry(ThreadingHTTPServer):
    """Refuses a manifest or an index unless it has all of its children, with the stated sizes."""

    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", REGISTRY_PORT), _Request)
        self.content = Content()
        self.uploads: dict[str, bytes] = {}

    @contextlib.contextmanager
    def emptied(self) -> Iterator[Content]:
        """Have only what arrives during the block. Afterwards that can be pulled by its digest."""
        before, self.content = self.content, Content()
        try:
            yield self.content
        finally:
            before.blobs = self.content.blobs | before.blobs
            self.content = before


class _Request(BaseHTTPRequestHandler):
    server: Registry
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            if self.rfile.peek(1)[:1].isalpha():
                super().handle()
            else:  # Daemons try TLS first, and know this answer.
                self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")

    def do_GET(self) -> None:
        url, body = urlsplit(self.path), self._read_body()
        path = _PATH.fullmatch(url.path)
        if path is None:
            self._answer(200 if url.path == "/v2/" else 404)
        elif self.command == "DELETE":  # An upload is cancelled.
            self._answer(204)
        elif path["kind"] == "blobs/uploads":
            self._upload(path["repository"], path["reference"], body, parse_qs(url.query).get("digest", [""])[0])
        elif self.command == "PUT":
            self._put_document(f"{path['repository']}:{path['reference']}", body)
        else:
            tagged = self.server.content.tags.get(f"{path['repository']}:{path['reference']}")
            self._get(tagged or path["reference"], is_document=path["kind"] == "manifests")

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_GET

    def _read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            body += chunk
        return body

    def _get(self, blob_digest: str, *, is_document: bool) -> None:
        blob = self.server.content.blobs.get(blob_digest)
        if blob is None:
            self._refuse(404, "MANIFEST_UNKNOWN" if is_document else "BLOB_UNKNOWN")
            return
        media_type = json.loads(blob)["mediaType"] if is_document else "application/octet-stream"
        self._answer(200, {"Content-Type": media_type, "Docker-Content-Digest": blob_digest}, blob)

    def _upload(self, repository: str, upload: str, body: bytes, final_digest: str) -> None:
        upload = upload or secrets.token_hex(8)
        blob = self.server.uploads.pop(upload, b"") + body
        if not final_digest:
            self.server.uploads[upload] = blob
            location = f"/v2/{repository}/blobs/uploads/{upload}"
            self._answer(202, {"Location": location, "Range": f"0-{max(len(blob) - 1, 0)}"})
        elif final_digest != digest(blob):
            self._refuse(400, "DIGEST_INVALID")
        else:
            self.server.content.blobs[final_digest] = blob
            self._answer(201, {"Docker-Content-Digest": final_digest})

    def _put_document(self, name: str, body: bytes) -> None:
        content = self.server.content
        for child in children(json.loads(body)):
            if child["digest"] not in content.blobs or len(content.blobs[child["digest"]]) != child["size"]:
                self._refuse(400, "MANIFEST_BLOB_UNKNOWN")
                return
        content.blobs[digest(body)] = body
        content.tags[name] = digest(body)
        self._answer(201, {"Docker-Content-Digest": digest(body)})

    def _refuse(self, status: int, code: str) -> None:
        errors = {"errors": [{"code": code, "message": code.lower().replace("_", " ")}]}
        self._answer(status, {"Content-Type": "application/json"}, json.dumps(errors).encode())

    def _answer(self, status: int, headers: dict[str, str] | None = None, body: bytes = b"") -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@contextlib.contextmanager
def registry_for(daemon: Daemon) -> Iterator[Registry]:
    """Serve a registry at ADDRESS in the daemon's network namespace during the block."""
    with standing_in(daemon.name):
        registry = Registry()
    with registry:
        thread = threading.Thread(target=registry.serve_forever)
        thread.start()
        try:
            yield registry
        finally:
            registry.shutdown()
            thread.join()
