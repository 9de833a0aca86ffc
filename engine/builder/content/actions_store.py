"""The cache service of GitHub Actions as a store (`type=gha`).

Its entries cannot be changed, so each export adds a manifest under a new key, and a look-up by their common prefix
finds the newest. Contents go to and come from signed URLs, which errors do not show. Source: actions/toolkit
packages/cache, version 2 of the service.
"""

import hashlib
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from itertools import chain, count

import msgspec

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.builder.content.stores import Chunks, closed_after, read_small, resumed
from engine.builder.documents.outputs import invalid
from engine.drivers.interfaces.registry import Registry, WebRequest, WebStatusError
from engine.drivers.interfaces.storage import chunks_of
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import json_matching, regexp
from engine.lib.retries import retried

_SERVICE = "twirp/github.actions.results.api.v1.CacheService"
_VERSION = hashlib.sha256(b"ishmael").hexdigest()
"""Separates these entries from those of other programs."""


class _Response(msgspec.Struct, frozen=True):
    ok: bool = False
    signed_upload_url: str = ""
    signed_download_url: str = ""


class _EntryExistsError(DriverError):
    """The cache service has answered `already_exists`, which Twirp sends with status 409."""


class ActionsStore:
    """A `Store` in the cache service of GitHub Actions.

    Args:
        attributes: The attributes of the cache, which buildx takes from the runner's environment.
        export_id: A unique suffix for the manifest's key.

    Raises:
        Rejected: The URL or the token is missing.
    """

    def __init__(self, web: Registry, attributes: Mapping[str, str], export_id: str) -> None:
        self._web = web
        self._url = (attributes.get("url_v2") or attributes.get("url", "")).rstrip("/")
        self._token = attributes.get("token", "")
        if not (self._url and regexp.fullmatch(r"[!-~]+", self._token)) or attributes.get("version", "2") != "2":
            raise invalid("a gha cache needs the url and token of version 2 of the cache service")
        self._prefix = f"ishmael-index-{attributes.get('scope', 'buildkit')}#"
        self._export_id = export_id

    async def manifest(self, digest: str = "") -> bytes:
        """Return the newest manifest of the scope. The service cannot find one by its digest."""
        return await read_small(self._load(self._prefix), "the manifest")

    def read(self, digest: Digest) -> AsyncIterator[bytes]:
        return self._load(f"ishmael-blob-{digest}")

    async def has(self, blob: Descriptor) -> bool:
        return (await self._find(f"ishmael-blob-{blob.digest}")).ok

    async def write(self, blob: Descriptor, chunks: Chunks) -> None:
        with suppress(_EntryExistsError):  # another job writes the same blob
            await self._save(f"ishmael-blob-{blob.digest}", blob.size, chunks)

    async def publish(self, manifest: Descriptor, body: bytes) -> None:
        await self._save(self._prefix + self._export_id, len(body), partial(chunks_of, body))

    async def _find(self, prefix: str) -> _Response:
        return await retried(partial(self._call, "GetCacheEntryDownloadURL", key=prefix, restore_keys=[prefix]))

    async def _load(self, key: str) -> AsyncIterator[bytes]:
        response = await self._find(key)
        if not response.ok:
            raise DriverError("cache", f"{key}: not found", kind=ErrorKind.NOT_FOUND)
        async with closed_after(
            resumed(partial(self._request, response.signed_download_url, {}, WebRequest()))
        ) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _save(self, prefix: str, size: int, chunks: Chunks) -> None:
        # A request whose answer was lost may have reserved its key for good, so each attempt takes another one.
        keys = chain([prefix], (f"{prefix}#{self._export_id}-{number}" for number in count()))

        async def reserve() -> tuple[str, _Response]:
            key = next(keys)
            return key, await self._call("CreateCacheEntry", key=key)

        key, response = await retried(reserve)
        if response.ok:
            headers = {"Content-Length": str(size), "x-ms-blob-type": "BlockBlob", "x-ms-version": "2020-04-08"}
            url = response.signed_upload_url
            await retried(lambda: read_small(self._request(url, headers, WebRequest("PUT", chunks(0))), key))
            with suppress(_EntryExistsError):  # an attempt whose answer was lost has finalized it
                response = await retried(partial(self._call, "FinalizeCacheEntryUpload", key=key, size_bytes=size))
        if not response.ok:
            raise DriverError("cache", f"the cache service has refused {key}")

    async def _call(self, method: str, **fields: object) -> _Response:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        request = WebRequest("POST", msgspec.json.encode({**fields, "version": _VERSION}))
        body = await read_small(self._request(f"{self._url}/{_SERVICE}/{method}", headers, request), method)
        try:
            return json_matching.decode(body, _Response)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise DriverError("cache", f"the cache service's answer to {method} is malformed: {error}") from error

    async def _request(self, url: str, headers: Mapping[str, str], request: WebRequest) -> AsyncIterator[bytes]:
        try:
            async with self._web.download(url, {**headers, "Accept-Encoding": "identity"}, request) as content:
                async for chunk in content.chunks:
                    yield chunk
        except DriverError as error:
            is_conflict = isinstance(error, WebStatusError) and error.status == HTTPStatus.CONFLICT
            error_type = _EntryExistsError if is_conflict and url.startswith(f"{self._url}/{_SERVICE}") else DriverError
            message = error.message.replace(url, url.partition("?")[0])
            raise error_type(
                "cache", message, kind=error.kind, retriable=error.retriable, retry_after_s=error.retry_after_s
            ) from None
