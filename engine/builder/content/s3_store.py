"""A bucket of S3, or of another server with its protocol, as a store (`type=s3`).

Requests use the connections, proxies and retries of registries. An error shows only the server's code, because its
text may repeat the credentials. Source: moby/buildkit cache/remotecache/s3, and Amazon's S3 API reference.
"""

import hashlib
import html
import importlib.util
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from urllib.parse import quote

import msgspec
import trio

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.builder.content.stores import Chunks, closed_after, read_small, resumed
from engine.builder.documents.s3_options import S3Options
from engine.drivers.interfaces.registry import Registry, WebConnectError, WebContent, WebRequest, WebStatusError
from engine.lib.clock import Clock
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.retries import BACKOFF_S, retried
lazy from engine.builder.content.s3_signing import Signer

PART_BYTES = 16 << 20
"""A larger blob is uploaded in parts of this size, so that an error costs only one of them."""
_PARTS_MAX = 10_000
_ABORT_TIMEOUT_S = 5.0
_CODE = regexp.compile(r"<Code>([A-Za-z0-9.]{1,64})</Code>")
_UPLOAD_ID = regexp.compile(r"<UploadId>([^<]+)</UploadId>")


class _Request(msgspec.Struct, frozen=True):
    """A request for one key. A body that is not in memory is the `size` bytes of `chunks` from `offset` on."""

    method: str
    key: str
    query: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}
    body: bytes = b""
    chunks: Chunks | None = None
    offset: int = 0
    size: int = 0


def require_botocore() -> None:
    """Raise Rejected(NOT_IMPLEMENTED) if that optional library is not installed."""
    if importlib.util.find_spec("botocore") is None:
        message = "an s3 cache needs the library botocore: install Ishmael with the extra aws"
        raise Rejected(Reason.NOT_IMPLEMENTED, message)


async def open_s3_store(web: Registry, options: S3Options, clock: Clock) -> S3Store:
    """Return the store for a bucket. Raises like `require_botocore`."""

    def load_signer() -> Signer:  # The import is slow.
        return Signer(options)

    require_botocore()
    return S3Store(web, options, await trio.to_thread.run_sync(load_signer), clock)


class S3Store:
    """A `Store` in a bucket."""

    def __init__(self, web: Registry, options: S3Options, signer: Signer, clock: Clock) -> None:
        self._web = web
        self._options = options
        self._signer = signer
        self._clock = clock
        self._uploads = trio.CapacityLimiter(options.uploads_max)
        self._backoff_s = BACKOFF_S[: None if options.attempts_max is None else options.attempts_max - 1]
        self._has_answered = False

    async def manifest(self, digest: str = "") -> bytes:
        """Return the manifest with the first name. A bucket cannot find one by its digest."""
        return await read_small(self._download(self._options.manifests[0]), "the manifest")

    def read(self, digest: Digest) -> AsyncIterator[bytes]:
        return self._download(self._options.blobs + digest)

    async def has(self, blob: Descriptor) -> bool:
        """Whether the bucket has a blob. An old one is copied onto itself, and counts as missing if that fails."""
        key = self._options.blobs + blob.digest
        try:
            stored, _ = await self._call(_Request("HEAD", key))
        except DriverError as error:
            # Without the permission to list the bucket, a missing key is forbidden.
            if error.kind in (ErrorKind.NOT_FOUND, ErrorKind.FORBIDDEN):
                return False
            raise
        if stored.size != blob.size:
            return False
        now = self._clock.now_ns()
        if now - stored.modified_at_ns < self._options.touch_after_ns:
            return True
        headers = {
            "x-amz-copy-source": quote(f"{self._options.bucket}/{key}"),
            "x-amz-metadata-directive": "REPLACE",
            "x-amz-meta-updated-at": str(now),
        }
        with suppress(DriverError):
            await self._call(_Request("PUT", key, headers=headers))
            return True
        return False

    async def write(self, blob: Descriptor, chunks: Chunks) -> None:
        key = self._options.blobs + blob.digest
        async with self._uploads:
            if blob.size <= PART_BYTES:
                await self._call(_Request("PUT", key, chunks=chunks, size=blob.size))
            else:
                await self._write_parts(key, blob.size, chunks)

    async def publish(self, manifest: Descriptor, body: bytes) -> None:
        for key in self._options.manifests:
            await self._call(_Request("PUT", key, body=body))

    async def _write_parts(self, key: str, size: int, chunks: Chunks) -> None:
        _, answer = await self._call(_Request("POST", key, {"uploads": ""}))
        if not (match := _UPLOAD_ID.search(answer)):
            raise DriverError("cache", f"{self._name(key)}: the server has begun no upload", kind=ErrorKind.INVALID)
        upload = {"uploadId": html.unescape(match[1])}
        part_bytes = max(PART_BYTES, size // _PARTS_MAX + 1)
        parts = []
        try:
            for number, offset in enumerate(range(0, size, part_bytes), 1):
                query = {**upload, "partNumber": str(number)}
                part = _Request("PUT", key, query, chunks=chunks, offset=offset, size=min(part_bytes, size - offset))
                stored, _ = await self._call(part)
                parts.append(f"<Part><PartNumber>{number}</PartNumber><ETag>{html.escape(stored.etag)}</ETag></Part>")
            listing = f"<CompleteMultipartUpload>{''.join(parts)}</CompleteMultipartUpload>"
            await self._call(_Request("POST", key, upload, body=listing.encode()))
        except BaseException:
            # The owner of the bucket would pay for the parts for ever.
            with trio.move_on_after(_ABORT_TIMEOUT_S, shield=True), suppress(DriverError):
                await self._attempt(_Request("DELETE", key, upload))
            raise

    def _download(self, key: str) -> AsyncIterator[bytes]:
        async def attempt() -> AsyncIterator[bytes]:
            async with self._response(_Request("GET", key)) as content:
                async for chunk in content.chunks:
                    yield chunk

        return resumed(attempt, self._backoff_s)

    async def _call(self, request: _Request) -> tuple[WebContent, str]:
        """Return the answer to a request, and its text. Errors that may pass are retried."""
        return await retried(partial(self._attempt, request), self._backoff_s)

    async def _attempt(self, request: _Request) -> tuple[WebContent, str]:
        async with self._response(request) as content:
            text = (await read_small(content.chunks, "the answer")).decode(errors="replace")
        if "<Error>" in text:  # A copy or the end of an upload can fail after its status was sent.
            raise self._refusal(request, content.status, text, retriable=True)
        return content, text

    @asynccontextmanager
    async def _response(self, request: _Request) -> AsyncIterator[WebContent]:
        url = self._signer.url(request.key, request.query)
        # Each importer verifies a blob, so its digest need not be in the signature.
        payload_hash = "UNSIGNED-PAYLOAD" if request.chunks else hashlib.sha256(request.body).hexdigest()
        headers = self._signer.signed(request.method, url, request.headers, payload_hash)
        headers["Accept-Encoding"] = "identity"
        body: bytes | AsyncIterator[bytes] | None = request.body or None
        if request.chunks is not None:
            headers["Content-Length"] = str(request.size)
            body = _first_bytes(request.chunks(request.offset), request.size)
        try:
            async with self._web.download(url, headers, WebRequest(request.method, body)) as content:
                self._has_answered = True
                if content.status >= HTTPStatus.MULTIPLE_CHOICES:
                    raise self._refusal(request, content.status, "")
                yield content
        except WebStatusError as error:
            self._has_answered = True
            refusal = self._refusal(request, error.status, error.message)
            raise DriverError(
                "cache", refusal.message, kind=error.kind, retriable=error.retriable, retry_after_s=error.retry_after_s
            ) from None
        except WebConnectError as error:  # As for a registry, a server that has never answered is not waited for.
            is_outage = error.retriable and self._has_answered
            raise DriverError("cache", error.message, kind=error.kind, retriable=is_outage) from error

    def _refusal(self, request: _Request, status: int, text: str, *, retriable: bool = False) -> DriverError:
        code = _CODE.search(text)
        message = f"{request.method} {self._name(request.key)}: status {status}{f' ({code[1]})' if code else ''}"
        if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
            message += ": check the region of the bucket"
        elif status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) and self._options.key is None:
            message += ": the client has sent no credentials, and the engine never uses its own"
        return DriverError("cache", message, retriable=retriable)

    def _name(self, key: str) -> str:
        return f"s3://{self._options.bucket}/{key}"


async def _first_bytes(source: AsyncIterator[bytes], size: int) -> AsyncIterator[bytes]:
    async with closed_after(source) as chunks:
        async for chunk in chunks:
            yield chunk[:size]
            size -= len(chunk)
            if size <= 0:
                return
