"""A stand-in for the cache service of GitHub Actions, version 2."""

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, unquote

TOKEN = "token-of-the-runner"


@contextlib.contextmanager
def running_actions_cache() -> Iterator[str]:
    """Yield its URL."""
    uploads: dict[str, bytes] = {}
    reserved: set[str] = set()
    finalized: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.answer(uploads[unquote(self.path[1:])])

        def do_PUT(self) -> None:
            uploads[unquote(self.path[1:])] = self.rfile.read(int(self.headers["Content-Length"]))
            self.answer(b"", 201 if self.headers["x-ms-blob-type"] == "BlockBlob" else 400)

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            key, status = request["key"], 200 if self.headers["Authorization"] == f"Bearer {TOKEN}" else 401
            if self.path.endswith("/CreateCacheEntry"):
                status = 409 if key in reserved else status
                reserved.add(key)
                reply = {"ok": True, "signed_upload_url": url + quote(key)}
            elif self.path.endswith("/FinalizeCacheEntryUpload"):
                finalized.append(key)
                reply = {"ok": len(uploads[key]) == request["size_bytes"]}
            else:
                matches = [
                    candidate
                    for candidate in finalized
                    if candidate == key or candidate.startswith(tuple(request.get("restore_keys", ())))
                ]
                reply = {"ok": True, "signed_download_url": url + quote(matches[-1])} if matches else {}
            self.answer(json.dumps(reply).encode(), status)

        def answer(self, body: bytes, status: int = 200) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield url
        finally:
            server.shutdown()
