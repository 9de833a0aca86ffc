"""The cache store of GitHub Actions."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
from trio.testing import MockClock

from engine.aggregates.values.image.descriptor import Descriptor, descriptor_of
from engine.builder.content.actions_store import ActionsStore
from engine.builder.content.stores import read_small
from engine.drivers.interfaces.registry import WebContent, WebRequest, WebStatusError
from engine.drivers.interfaces.storage import chunks_of
from engine.formats.llb.graph import digest_of
from engine.lib.errors import DriverError


async def write_blob(status: int) -> None:
    """Write a blob to a cache service that answers every call with this status."""

    def download(*_: object) -> NoReturn:
        error = WebStatusError("download", "refused")
        error.status = status
        raise error

    web: Any = SimpleNamespace(download=download)
    store = ActionsStore(web, {"url": "http://cache", "token": "token"}, "export")
    await store.write(Descriptor(media_type="", digest=digest_of(b"blob"), size=4), partial(chunks_of, b"blob"))


async def test_a_blob_that_another_job_is_writing_is_skipped() -> None:
    await write_blob(409)


async def test_other_errors_of_the_service_fail_the_export() -> None:
    with pytest.raises(DriverError, match="refused"):
        await write_blob(500)


class ForgetfulService:
    """A cache service whose first answer to one method is lost, after the call has taken effect."""

    def __init__(self, lost: str) -> None:
        self._lost = lost
        self._keys: dict[str, list[str]] = {"CreateCacheEntry": [], "FinalizeCacheEntryUpload": []}
        self._uploads: dict[str, bytes] = {}

    @asynccontextmanager
    async def download(self, url: str, _headers: object, request: WebRequest) -> AsyncIterator[WebContent]:
        body: Any = request.body
        if request.method == "PUT":
            self._uploads[url] = await read_small(body, url)
        answer = self._call(url.rpartition("/")[2], json.loads(body)) if "twirp" in url else self._uploads[url]
        yield WebContent(size=0, chunks=chunks_of(answer))

    def _call(self, method: str, fields: dict[str, Any]) -> bytes:
        key = fields["key"]
        if method not in self._keys:
            prefixes = tuple(fields.get("restore_keys", ()))
            found = [
                other for other in self._keys["FinalizeCacheEntryUpload"] if other == key or other.startswith(prefixes)
            ]
            return json.dumps({"ok": True, "signed_download_url": found[-1]} if found else {}).encode()
        if key in self._keys[method]:
            error = WebStatusError("download", "already_exists")
            error.status = 409
            raise error
        self._keys[method].append(key)
        if method == self._lost and len(self._keys[method]) == 1:
            raise DriverError("download", "EOF", retriable=True)
        return json.dumps({"ok": True, "signed_upload_url": key}).encode()


@pytest.mark.parametrize("lost", ["CreateCacheEntry", "FinalizeCacheEntryUpload"])
async def test_a_lost_answer_loses_no_entry(autojump_clock: MockClock, lost: str) -> None:
    def new_store() -> ActionsStore:
        web: Any = ForgetfulService(lost)
        return ActionsStore(web, {"url": "http://cache", "token": "token"}, "export")

    blob, store = descriptor_of(b"blob", ""), new_store()
    await store.write(blob, partial(chunks_of, b"blob"))
    assert await store.has(blob)
    assert await read_small(store.read(blob.digest), "") == b"blob"
    store = new_store()
    await store.publish(blob, b"manifest")
    assert await store.manifest() == b"manifest"
