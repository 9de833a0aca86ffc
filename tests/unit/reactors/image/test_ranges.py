"""Large blobs are fetched in ranges, also from registries that answer them badly."""

import contextlib
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.values.image.descriptor import Descriptor
from engine.drivers.linux.storage.store import LinuxStorage
from engine.reactors.image.content import downloads, ranges
from tests.support.parts.registry_client import BLOB, BLOB_DIGEST, answer, image_on, impatient, serving

RANGE_BYTES = 70_000
ALL_RANGES = {
    "bytes=0-69999",
    "bytes=70000-139999",
    "bytes=140000-209999",
    "bytes=210000-279999",
    "bytes=280000-299999",
}


def serve(request: Any, fault: str) -> None:
    """Answer a request for the blob. Most faults affect only the third range."""
    first, _, last = request.headers.get("Range", "").removeprefix("bytes=").partition("-")
    if not first or fault == "no ranges":
        answer(request, 200, BLOB)
        return
    start, end = int(first), int(last) + 1 if last else len(BLOB)
    body = BLOB[start:end]
    match fault if last and start == 2 * RANGE_BYTES else "":
        case "short":
            body = body[:1000]
        case "long":
            body += b"more"
        case "other range":
            start, body = 0, BLOB[:end]
        case "wrong bytes":
            body = bytes(len(body))
        case "refused":
            answer(request, 429)
            return
    answer(request, 206, body, Content_Range=f"bytes {start}-{end - 1}/{len(BLOB)}")


@pytest.mark.parametrize("fault", ["", "no ranges", "short", "long", "other range", "wrong bytes", "refused"])
async def test_a_large_blob_is_fetched_in_ranges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    monkeypatch.setattr(ranges, "RANGE_BYTES", RANGE_BYTES)
    monkeypatch.setattr(downloads, "RANGED_BYTES_MIN", RANGE_BYTES)
    blobs = LinuxStorage(str(tmp_path)).blobs
    descriptor = Descriptor(media_type="", digest=BLOB_DIGEST, size=len(BLOB))

    def handle(request: Any) -> None:
        with contextlib.suppress(ConnectionError):
            serve(request, fault)

    with serving(handle) as server:
        async with impatient() as client, trio.open_nursery() as nursery:
            service = downloads.Downloads(client, blobs, attempts=1)
            await nursery.start(service.run)
            async with service.fetching(image_on(server), descriptor, None) as download:
                await download.wait()
            nursery.cancel_scope.cancel()
    assert await blobs.read(BLOB_DIGEST) == BLOB
    requests = [headers.get("Range") for _, headers in server.seen]
    assert len([request for request in requests if request not in ALL_RANGES]) == bool(fault)
    if not fault:
        assert sorted(requests) == sorted(ALL_RANGES)
