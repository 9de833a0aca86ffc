"""The addresses, the attributes and the errors of caches in S3. tests/e2e has those with a real server."""

import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from trio.testing import MockClock

from engine.aggregates.values.image.descriptor import descriptor_of
from engine.builder.cache.import_export import check_cache_output
from engine.builder.content import s3_store
from engine.builder.content.s3_signing import Signer
from engine.builder.content.s3_store import S3Store
from engine.builder.documents.outputs import Exporter, cache_output_of
from engine.builder.documents.s3_options import s3_options_of
from engine.drivers.interfaces.registry import WebConnectError, WebContent, WebRequest, WebStatusError
from engine.drivers.interfaces.storage import chunks_of
from engine.lib.errors import DriverError, Rejected

ATTRIBUTES = {"bucket": "cache", "region": "eu-north-1", "access_key_id": "id", "secret_access_key": "hidden"}
BLOB = descriptor_of(b"12345", "")


class Server:
    """Gives prepared answers: a status with a text, or an error."""

    def __init__(self, *answers: tuple[int, bytes] | DriverError) -> None:
        self._answers = list(answers)
        self.methods: list[str] = []

    @asynccontextmanager
    async def download(self, url: str, headers: Mapping[str, str], request: WebRequest) -> AsyncIterator[WebContent]:
        self.methods.append(request.method)
        answer = self._answers.pop(0)
        if isinstance(answer, DriverError):
            raise answer
        status, text = answer
        if status >= 400:
            error = WebStatusError("download", text.decode(), retriable=status >= 500)
            error.status = status
            raise error
        yield WebContent(size=0, chunks=chunks_of(text), status=status)

    async def write(self, **attributes: str) -> None:
        options = s3_options_of(ATTRIBUTES | attributes)
        web: Any = self
        clock: Any = SimpleNamespace()
        await S3Store(web, options, Signer(options), clock).write(BLOB, partial(chunks_of, b"12345"))


@pytest.mark.parametrize(
    ("attributes", "url"),
    [
        ({}, "https://cache.s3.eu-north-1.amazonaws.com"),
        ({"region": "cn-north-1"}, "https://cache.s3.cn-north-1.amazonaws.com.cn"),
        ({"bucket": "a.example"}, "https://s3.eu-north-1.amazonaws.com/a.example"),
        ({"endpoint_url": "https://s3.example/"}, "https://cache.s3.example"),
        ({"endpoint_url": "http://minio:9000", "use_path_style": "true"}, "http://minio:9000/cache"),
        ({"endpoint_url": "http://[::1]:9000"}, "http://[::1]:9000/cache"),
    ],
)
def test_a_bucket_is_in_the_host_name_where_that_works(attributes: dict[str, str], url: str) -> None:
    assert Signer(s3_options_of(ATTRIBUTES | attributes)).url("a b/c:d", {}) == f"{url}/a%20b/c%3Ad"


@pytest.mark.parametrize(
    "attribute",
    [
        "bucket=", "region=a/b", "endpoint_url=https://user:hidden@host", "endpoint_url=host", "access_key_id=",
        "session_token=hidden\n", "touch_refresh=soon", "upload_parallelism=0", "retry_mode=never", "prefix=../",
        "use_path_style=yes", "endpoint_url=http://[1]", "endpoint_url=http://host:99999",
    ],
)  # fmt: skip
def test_a_wrong_attribute_is_refused_without_showing_a_secret(attribute: str) -> None:
    name, _, value = attribute.partition("=")
    with pytest.raises(Rejected, match=name) as refusal:
        s3_options_of({**ATTRIBUTES, name: value})
    assert "hidden" not in refusal.value.message


async def test_an_outage_is_waited_for_as_long_as_the_attributes_allow(autojump_clock: MockClock) -> None:
    refused = WebConnectError("download", "connection refused", retriable=True)
    server = Server((503, b""), refused, (200, b""))
    await server.write()
    assert len(server.methods) == 3
    with pytest.raises(DriverError, match="status 503"):
        await Server((503, b""), (503, b"")).write(retry_max_attempts="2")
    with pytest.raises(DriverError, match="connection refused"):
        await Server(refused).write()


async def test_a_redirect_is_no_success_and_an_error_has_only_its_code() -> None:
    with pytest.raises(DriverError, match="status 301: check the region"):
        await Server((301, b"")).write()
    with pytest.raises(DriverError, match=r"status 403 \(SignatureDoesNotMatch\)$"):
        await Server((403, b"<Code>SignatureDoesNotMatch</Code><CanonicalRequest>hidden")).write()


async def test_an_upload_that_fails_at_its_end_is_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_store, "PART_BYTES", 3)
    failure = (200, b"<Error><Code>InternalError</Code></Error>")
    server = Server((200, b"<UploadId>1</UploadId>"), (200, b""), (200, b""), failure, (204, b""))
    with pytest.raises(DriverError, match="InternalError"):
        await server.write(retry_max_attempts="1")
    assert server.methods == ["POST", "PUT", "PUT", "POST", "DELETE"]


def test_without_botocore_an_export_is_refused_before_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "botocore", None)
    with pytest.raises(Rejected, match="install Ishmael with the extra aws"):
        check_cache_output(cache_output_of(Exporter(type="s3", attributes=ATTRIBUTES)))
