"""Reads a URL from a user (`docker import http://...`) with the connections that are used for registries.

Source of the error messages: moby daemon/builder/remotecontext/remote.go GetWithStatusError.
"""

import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager
from email.message import Message
from email.utils import parsedate_to_datetime

import httpx
import trio

from engine.drivers.interfaces.registry import GET, WebConnectError, WebContent, WebRequest, WebStatusError
from engine.drivers.registry.errors import RETRIABLE_STATUS, retry_after_s, unreachable
from engine.drivers.registry.http import ERROR_BYTES_MAX, Transport, bounded, url_of
from engine.lib.errors import DriverError, ErrorKind

_ERROR_KINDS = {400: ErrorKind.INVALID, 401: ErrorKind.UNAUTHORIZED, 403: ErrorKind.FORBIDDEN, 404: ErrorKind.NOT_FOUND}
_CHUNK_BYTES = 1 << 20
_GZIP_WBITS = 16 + zlib.MAX_WBITS


@asynccontextmanager
async def download(
    transport: Transport, url: str, headers: Mapping[str, str] | None = None, request: WebRequest = GET
) -> AsyncIterator[WebContent]:
    """See engine/drivers/interfaces/registry.py, Registry.download."""
    target = url_of(url)
    if target.scheme not in ("http", "https"):
        raise DriverError("download", f'Get "{url}": unsupported protocol scheme "{target.scheme}"')
    if not target.host:
        raise DriverError("download", f'Get "{url}": http: no Host in request URL', kind=ErrorKind.INVALID)
    try:
        async with transport.stream(
            request.method, url, headers=headers or {}, content=request.body, guard=request.guard
        ) as response:
            if response.status_code >= 400:
                raise await _refusal(response, url)
            accepts_gzip = response.request.headers.get("accept-encoding") == "gzip"
            is_compressed = accepts_gzip and response.headers.get("content-encoding", "").lower() == "gzip"
            chunks = _chunks(response, url)
            yield WebContent(
                size=0 if is_compressed else int(response.headers.get("content-length", 0)),
                chunks=_decompressed(chunks, url) if is_compressed else chunks,
                modified_at_ns=_modified_at_ns(response),
                etag=response.headers.get("etag", ""),
                filename=_filename(response),
                is_unchanged=response.status_code == httpx.codes.NOT_MODIFIED,
                status=response.status_code,
            )
    except (httpx.ConnectError, httpx.ConnectTimeout) as error:
        failure = unreachable(error, url, "download")
        raise WebConnectError("download", failure.message, kind=failure.kind, retriable=failure.retriable) from error
    except httpx.TransportError as error:
        raise unreachable(error, url, "download") from error


def _modified_at_ns(response: httpx.Response) -> int:
    try:
        modified = parsedate_to_datetime(response.headers.get("last-modified", ""))
        return int(modified.timestamp()) * 1_000_000_000
    except ValueError, OverflowError:
        return 0


def _filename(response: httpx.Response) -> str:
    headers = Message()
    headers["Content-Disposition"] = response.headers.get("content-disposition", "")
    try:
        return headers.get_filename("")
    except ValueError, TypeError:  # a malformed `filename*`
        return ""


async def _decompressed(chunks: AsyncGenerator[bytes], url: str) -> AsyncGenerator[bytes]:
    """Decompress gzip in pieces of a limited size. httpx would expand each chunk at once, up to a thousandfold."""
    member = zlib.decompressobj(_GZIP_WBITS)
    try:
        async with aclosing(chunks):
            async for compressed in chunks:
                pending = compressed
                while pending:
                    if member.eof:
                        member = zlib.decompressobj(_GZIP_WBITS)
                    if content := member.decompress(pending, _CHUNK_BYTES):
                        yield content
                    pending = member.unused_data if member.eof else member.unconsumed_tail
                    await trio.lowlevel.checkpoint()
    except zlib.error as error:
        raise DriverError("download", f'Get "{url}": gzip: {error}', kind=ErrorKind.INVALID) from error
    if not member.eof:
        raise DriverError("download", f'Get "{url}": gzip: unexpected EOF', kind=ErrorKind.INVALID)


async def _chunks(response: httpx.Response, url: str) -> AsyncGenerator[bytes]:
    try:
        async for part in response.aiter_raw():
            yield part
    except httpx.TransportError as error:
        raise unreachable(error, url, "download") from error


async def _refusal(response: httpx.Response, url: str) -> WebStatusError:
    body = (await bounded(response, ERROR_BYTES_MAX)).decode(errors="replace").strip()
    message = (
        f"failed to {response.request.method} {url} with status {response.status_code} {response.reason_phrase}: {body}"
    )
    error = WebStatusError(
        "download",
        message,
        kind=_ERROR_KINDS.get(response.status_code, ErrorKind.SYSTEM),
        retriable=response.status_code in RETRIABLE_STATUS,
        retry_after_s=retry_after_s(response),
    )
    error.status = response.status_code
    return error
