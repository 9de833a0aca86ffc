"""Uploads to a registry whose connections break: received data is not sent again."""

import hashlib
import random
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.drivers.registry.uploads import _upload_url
from engine.lib.errors import DriverError
from tests.support.parts.registry_client import answer, image_on, impatient, serving

LARGE = random.Random(3).randbytes(9_000_000)


class ResumingRegistry:
    """Accepts one upload and interrupts its stream after `breaks` bytes each time. `states`: whether it reports how
    much it received. `has`: the received data. `asked`: (method, Content-Range, number of received bytes)."""

    def __init__(self, breaks: list[int], *, states: bool = True, refuses: int = 0) -> None:
        self.breaks = breaks
        self.states = states
        self.refuses = refuses
        self.has = b""
        self.asked: list[tuple[str, str, int]] = []

    def __call__(self, request: Any) -> None:
        length = int(request.headers.get("Content-Length") or 0)
        accepted = min(length, self.breaks.pop(0)) if self.breaks and request.command == "PATCH" else length
        body = request.rfile.read(accepted)
        self.asked.append((request.command, request.headers.get("Content-Range", ""), accepted))
        place = {"Location": f"/v2/library/app/blobs/uploads/1?n={len(self.asked)}"}
        if request.command == "POST":
            self.has = b""
            return answer(request, 202, **place)
        if request.command == "GET":
            headers = {"Range": f"0-{max(len(self.has) - 1, 0)}", **place}
            return answer(request, 204, **headers) if self.states else answer(request, 404)
        if request.command == "PATCH" and request.headers.get("Content-Range") and self.refuses:
            self.refuses -= 1
            return answer(request, 416)
        self.has += body
        if accepted < length:
            request.close_connection = True
            return None
        return answer(request, 202 if request.command == "PATCH" else 201, **place)


async def upload_large(registry: ResumingRegistry) -> None:
    async def source(offset: int) -> AsyncIterator[bytes]:
        for start in range(offset, len(LARGE), 100_000):
            yield LARGE[start : start + 100_000]

    descriptor = Descriptor(
        media_type="", digest=Digest("sha256:" + hashlib.sha256(LARGE).hexdigest()), size=len(LARGE)
    )
    with serving(registry) as server:
        async with impatient() as client:
            await client.push_blob(image_on(server), descriptor, source, None)


async def test_an_interrupted_upload_resumes_from_the_registrys_offset() -> None:
    """The registry is asked again after each interruption. Attempts are only limited if there is no
    progress."""
    registry = ResumingRegistry([2_000_000, 1_000_000, 500_000, 500_000, 500_000, 500_000])
    await upload_large(registry)
    assert registry.has == LARGE
    sent = sum(accepted for method, _, accepted in registry.asked if method in ("PATCH", "PUT"))
    assert sent == len(LARGE), "no byte twice"
    ranges = [span for method, span, _ in registry.asked if method == "PATCH"]
    assert ranges[:3] == ["", f"2000000-{len(LARGE) - 1}", f"3000000-{len(LARGE) - 1}"]
    assert [method for method, _, _ in registry.asked].count("POST") == 1


@pytest.mark.parametrize("registry", [ResumingRegistry([1_000_000], states=False), ResumingRegistry([9], refuses=1)])
async def test_a_registry_that_can_not_resume_gets_the_blob_anew(registry: ResumingRegistry) -> None:
    """A registry that has forgotten the upload, and one that does not accept ranges."""
    await upload_large(registry)
    assert registry.has == LARGE
    assert [method for method, _, _ in registry.asked].count("POST") == 2


async def test_an_upload_that_never_gets_further_is_given_up() -> None:
    registry = ResumingRegistry([1_000_000, *[0] * 20])
    with pytest.raises(DriverError):
        await upload_large(registry)
    assert [method for method, _, _ in registry.asked].count("PATCH") == 6


@pytest.mark.parametrize(
    ("asked", "location", "used"),
    [
        ("https://registry.example", "http://registry.example/1?a=b", "https://registry.example/1?a=b"),
        ("https://registry.example", "http://registry.example:443/1", "https://registry.example/1"),
        ("https://registry.example:5443", "http://registry.example/1", "https://registry.example:5443/1"),
        ("https://registry.example:5443", "http://registry.example:5443/1", "https://registry.example:5443/1"),
        ("https://registry.example", "http://registry.example:9000/1", "http://registry.example:9000/1"),
        ("https://registry.example", "http://storage.example/1", "http://storage.example/1"),
        ("http://registry.example", "http://registry.example/1", "http://registry.example/1"),
    ],
)
def test_an_upload_keeps_tls_if_the_registry_names_itself_without(asked: str, location: str, used: str) -> None:
    response = httpx.Response(202, request=httpx.Request("POST", f"{asked}/v2/app/blobs/uploads/"))
    assert _upload_url(response, location) == used
