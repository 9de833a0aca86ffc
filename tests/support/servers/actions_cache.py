"""A stand-in for the cache service of GitHub Actions, version 2."""

from __future__ import annotations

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
    finalized: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.answer(uploads[unquote(self.path[1:])])

        def do_PUT(self) -> None:
            uploads[unquote(self.path[1:])] = self.rfile.read(int(self.headers["Content-Length"]))
            self.answer(b"", 201 if self.headers["x-ms-blob-type"] == "BlockBlob" else 400)

        def do_POST(self) -> None:
            asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            key, status = asked["key"], 200 if self.headers["Authorization"] == f"Bearer {TOKEN}" else 401
            if self.path.endswith("/CreateCacheEntry"):
                said = {"ok": key not in finalized, "signed_upload_url": url + quote(key)}
            elif self.path.endswith("/FinalizeCacheEntryUpload"):
                finalized.append(key)
                said = {"ok": len(uploads[key]) == asked["size_bytes"]}
            else:
                found = [one for one in finalized if one == key or one.startswith(tuple(asked.get("restore_keys", ())))]
                said = {"ok": True, "signed_download_url": url + quote(found[-1])} if found else {}
            self.answer(json.dumps(said).encode(), status)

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
