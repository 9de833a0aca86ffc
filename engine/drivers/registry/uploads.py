"""Writes to a registry: blobs, mounted or uploaded, and manifests.

Owns the upload protocol and its retries. A small blob is sent with the request that ends its upload. A larger one is
streamed first (PATCH); if the connection breaks, the registry is asked how much it has, and receives the rest. If the
registry does not know (distribution drops an upload whose stream broke), the blob is sent again from the start.

Source: OCI distribution-spec v1.1, "Pushing blobs", "Pushing a blob in chunks".
"""

from collections.abc import AsyncIterator, Callable
from functools import partial

import httpx
import msgspec
from msgspec.structs import replace

from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.registry.http import url_of
from engine.drivers.registry.session import WRITE, RegistryRequest, Session
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp
from engine.lib.retries import Retries

OCTETS = "application/octet-stream"
WHOLE_BYTES_MAX = 4 << 20
"""Blobs up to this size are sent with the request that ends their upload, which saves a round trip."""

_RECEIVED_RANGE = regexp.compile(r"(?:bytes=)?0-([0-9]{1,18})")
_Source = Callable[[int], AsyncIterator[bytes]]


class _Upload(msgspec.Struct, frozen=True, kw_only=True):
    """An upload in progress: the URL at which it continues, and the bytes that the registry has."""

    url: str
    sent: int = 0


class Uploads:
    """The part of RegistryClient that writes."""

    def __init__(self, session: Session) -> None:
        self._session = session

    async def has_blob(self, reference: Reference, descriptor: Descriptor, credentials: Credentials | None) -> bool:
        request = RegistryRequest(
            reference=reference, method="HEAD", path=f"/v2/{reference.path}/blobs/{descriptor.digest}",
            operation="push", credentials=credentials, actions=WRITE,
        )  # fmt: skip
        try:
            await self._session.read_with_retries(request)
        except DriverError as error:
            if error.kind is ErrorKind.NOT_FOUND:
                return False
            raise
        return True

    async def mount_blob(
        self, reference: Reference, descriptor: Descriptor, source_path: str, credentials: Credentials | None
    ) -> bool:
        """Ask the registry to copy a blob. If it starts an upload instead, cancel that and return False."""
        request = RegistryRequest(
            reference=reference, method="POST", operation="push", credentials=credentials, actions=WRITE,
            path=f"/v2/{reference.path}/blobs/uploads/?mount={descriptor.digest}&from={source_path}",
            headers={"Content-Length": "0"}, also=(f"repository:{source_path}:pull",),
        )  # fmt: skip
        response = await self._send(request)
        if response.status_code == 201:
            return True
        location = response.headers.get("location", "")
        if location:
            abandon = replace(
                request, method="DELETE", path=_upload_url(response, location), expected=frozenset(range(200, 500))
            )
            await self._send(abandon)
        return False

    async def push_blob(
        self, reference: Reference, descriptor: Descriptor, source: _Source, credentials: Credentials | None
    ) -> None:
        """Upload a blob. Gives up when all retries in a row make no progress."""
        start = RegistryRequest(
            reference=reference, method="POST", path=f"/v2/{reference.path}/blobs/uploads/", operation="push",
            credentials=credentials, actions=WRITE, headers={"Content-Length": "0"},
        )  # fmt: skip
        upload: _Upload | None = None
        retries = Retries(self._session.backoff_s)
        furthest = 0
        while True:
            resumed_at = upload.sent if upload is not None else 0
            try:
                upload = upload or await self._begin(start)
                upload = await self._stream(start, upload, descriptor, source)
                await self._finish(start, upload, descriptor, source)
            except DriverError as error:
                # An error for a resumed upload may only mean that the registry cannot resume it.
                is_permanent = not error.retriable and not (
                    resumed_at and error.kind in (ErrorKind.NOT_FOUND, ErrorKind.SYSTEM)
                )
                if is_permanent:
                    raise
                failure = error
            else:
                return
            may_retry = await retries.wait(failure)  # A long attempt uses up the time, but it may have made progress.
            upload = await self._progress(start, upload, descriptor.size) if upload and failure.retriable else None
            if upload is not None and upload.sent > furthest:
                retries.reset()
                furthest = upload.sent
            elif not may_retry:
                raise failure

    async def _begin(self, start: RegistryRequest) -> _Upload:
        response = await self._send(start)
        return _Upload(url=_upload_url(response, response.headers.get("location", "")))

    async def _stream(
        self, start: RegistryRequest, upload: _Upload, descriptor: Descriptor, source: _Source
    ) -> _Upload:
        """Send the data that the registry does not have, unless it is small and is sent with the last request."""
        left = descriptor.size - upload.sent
        if not left or (not upload.sent and left <= WHOLE_BYTES_MAX):
            return upload
        headers = {"Content-Type": OCTETS, "Content-Length": str(left)}
        if upload.sent:
            # The first stream of an upload has no Content-Range, as Docker's: some registries do not support it.
            headers["Content-Range"] = f"{upload.sent}-{descriptor.size - 1}"
        rest = partial(source, upload.sent)
        response = await self._send(replace(start, method="PATCH", path=upload.url, headers=headers, content=rest))
        return _Upload(url=_upload_url(response, response.headers.get("location", "")), sent=descriptor.size)

    async def _finish(self, start: RegistryRequest, upload: _Upload, descriptor: Descriptor, source: _Source) -> None:
        path = str(httpx.URL(upload.url).copy_merge_params({"digest": descriptor.digest}))
        left = descriptor.size - upload.sent
        headers = {"Content-Type": OCTETS, "Content-Length": str(left)}
        content = partial(source, upload.sent) if left else None
        await self._send(replace(start, method="PUT", path=path, headers=headers, content=content))

    async def _progress(self, start: RegistryRequest, upload: _Upload, size: int) -> _Upload | None:
        """Return the progress of an upload; None if it must start again."""
        request = replace(start, method="GET", path=upload.url, headers={}, expected=frozenset({200, 204}))
        try:
            response = await self._send(request)
        except DriverError:
            return None
        received = _RECEIVED_RANGE.fullmatch(response.headers.get("range", ""))
        if received is None or not 0 < int(received[1]) < size:
            return None  # `0-0` is ambiguous: it can mean no byte or one byte.
        location = response.headers.get("location", "")
        return _Upload(url=_upload_url(response, location) if location else upload.url, sent=int(received[1]) + 1)

    async def push_manifest(
        self, reference: Reference, descriptor: Descriptor, body: bytes, credentials: Credentials | None
    ) -> None:
        path = f"/v2/{reference.path}/manifests/{reference.tag or descriptor.digest}"
        request = RegistryRequest(
            reference=reference, method="PUT", path=path,
            operation="push", credentials=credentials, actions=WRITE, headers={"Content-Type": descriptor.media_type},
            content=body,
        )  # fmt: skip
        response, _ = await self._session.read_with_retries(request)
        stored = response.headers.get("docker-content-digest", "")
        if stored.startswith("sha256:") and stored != descriptor.digest:
            raise DriverError("push", f"the registry has stored the manifest {descriptor.digest} as {stored}")

    async def _send(self, request: RegistryRequest) -> httpx.Response:
        """Send one request and return the response; its small body is read and dropped. Raises DriverError."""
        return (await self._session.read(request))[0]


def _upload_url(response: httpx.Response, location: str) -> str:
    """Return the URL at which an upload continues.

    A registry behind a proxy that ends TLS and sets no `X-Forwarded-Proto` names itself with `http://`. That request
    would carry the layer in the clear and without credentials, and the proxy would only redirect it.
    """
    if not location:
        raise DriverError("push", "the registry accepted an upload but returned no location for it")
    asked = response.request.url
    url = url_of(location, asked)
    if (
        (asked.scheme, url.scheme) == ("https", "http")
        and url.host == asked.host
        and url.port in (None, asked.port or 443)
    ):
        url = url.copy_with(scheme="https", port=asked.port)
    return str(url)
