"""The client of OCI registries.

This module reads: manifests with verified digests, blobs that resume after a broken connection, tags and logins.
uploads.py writes, searching.py searches, and session.py has what they share. The blob store verifies blobs. Source: OCI
distribution-spec v1.1.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from urllib.parse import urlencode

import httpx
import msgspec

from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import INDEXES, MANIFESTS, OCI_INDEX, SCHEMA1, Descriptor, descriptor_of
from engine.aggregates.values.image.manifest import MANIFEST_BYTES_MAX
from engine.aggregates.values.image.reference import DEFAULT_DOMAIN, Reference
from engine.drivers.interfaces.registry import (
    GET,
    BlobRoute,
    Credentials,
    RemoteManifest,
    SearchResult,
    WebContent,
    WebRequest,
)
from engine.drivers.registry.auth import challenges_of
from engine.drivers.registry.downloads import download
from engine.drivers.registry.errors import UNREADABLE, is_tls_failure, unreachable, unreachable_host
from engine.drivers.registry.http import SILENCE_S, url_of
from engine.drivers.registry.policy import HUB_LOGIN_SERVERS, Endpoint, RegistryPolicy
from engine.drivers.registry.searching import search
from engine.drivers.registry.session import RegistryRequest, Session
from engine.drivers.registry.uploads import Uploads
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.retries import BACKOFF_S, Retries

_ACCEPT = ", ".join([*sorted(MANIFESTS | INDEXES), *sorted(SCHEMA1)])
_DIGEST_WAIT_S_MAX = 5.0
_TAGS_BYTES_MAX = 16 << 20
_TAG_PAGES_MAX = 1000
_TAGS_PER_PAGE = "1000"


class _TagList(msgspec.Struct, frozen=True):
    tags: tuple[str, ...] = ()


class RegistryClient:
    """Implements `Registry`. Use it with `async with`, or call `aclose`."""

    def __init__(
        self, policy: RegistryPolicy, *, backoff_s: tuple[float, ...] = BACKOFF_S, silence_s: float = SILENCE_S
    ) -> None:
        self._session = Session(policy, backoff_s, silence_s)
        self._uploads = Uploads(self._session)

    async def __aenter__(self) -> RegistryClient:
        return self

    async def __aexit__(self, *unused: object) -> None:
        await self.aclose()

    def configure(self, policy: RegistryPolicy) -> None:
        """Use another policy, from the next request on."""
        self._session.configure(policy)

    async def aclose(self) -> None:
        await self._session.aclose()

    async def manifest(
        self, reference: Reference, credentials: Credentials | None, *, to_pull: bool = True
    ) -> RemoteManifest:
        request = _manifest_request(reference, credentials, "GET", to_pull=to_pull)
        request = msgspec.structs.replace(request, check=partial(_check_manifest, reference))
        response, body = await self._session.read_with_retries(request, MANIFEST_BYTES_MAX)
        return RemoteManifest(descriptor=descriptor_of(body, _media_type(response)), body=body)

    async def manifest_digest(self, reference: Reference, credentials: Credentials | None) -> str:
        response, _ = await self._session.read_with_retries(
            _manifest_request(reference, credentials, "HEAD"), MANIFEST_BYTES_MAX, _DIGEST_WAIT_S_MAX
        )
        return str(response.headers.get("docker-content-digest", ""))

    async def referrers(self, reference: Reference, credentials: Credentials | None) -> bytes | None:
        request = RegistryRequest(
            reference=reference,
            path=f"/v2/{reference.path}/referrers/{reference.digest}",
            operation="list referrers",
            credentials=credentials,
            headers={"Accept": OCI_INDEX},
        )
        try:
            _, body = await self._session.read_with_retries(request, MANIFEST_BYTES_MAX)
        except DriverError as error:
            if error.retriable:
                raise
            return None  # The specification says 404, but registries also answer 400, 401 and 405.
        return body

    async def blob(
        self,
        reference: Reference,
        digest: Digest,
        credentials: Credentials | None,
        offset: int = 0,
        route: BlobRoute | None = None,
    ) -> AsyncGenerator[bytes]:
        """Yield a blob. After a broken connection, resume it, until all retries in a row bring no data."""
        path = f"/v2/{reference.path}/blobs/{digest}"
        request = RegistryRequest(
            reference=reference, path=path, operation="pull blob", credentials=credentials, route=route or BlobRoute()
        )
        retries = Retries(self._session.backoff_s)
        while True:
            try:
                async with AsyncExitStack() as stack:
                    headers = {"Range": f"bytes={offset}-"} if offset else {}
                    response = await self._session.open(stack, msgspec.structs.replace(request, headers=headers))
                    skip = offset if response.status_code == 200 else 0  # The server does not support ranges.
                    async for part in response.aiter_raw():
                        fresh = part[skip:] if skip else part
                        skip -= min(skip, len(part))
                        if fresh:
                            offset += len(fresh)
                            retries.reset()
                            yield fresh
                    return
            except (httpx.TransportError, DriverError) as error:
                failure = self._session.translated(error, request)
                if not (failure.retriable and await retries.wait(failure)):
                    raise failure from error

    async def blob_range(
        self, reference: Reference, digest: Digest, credentials: Credentials | None, start: int, end: int
    ) -> AsyncGenerator[bytes]:
        span = f"{start}-{end - 1}"
        request = RegistryRequest(
            reference=reference,
            path=f"/v2/{reference.path}/blobs/{digest}",
            operation="pull blob",
            credentials=credentials,
            headers={"Range": f"bytes={span}"},
        )
        remaining = end - start
        try:
            async with AsyncExitStack() as stack:
                response = await self._session.open(stack, request)
                content_range = response.headers.get("content-range", "")
                if response.status_code != 206 or not content_range.startswith(f"bytes {span}/"):
                    raise DriverError(request.operation, "the registry does not support ranges")
                async for chunk in response.aiter_raw():
                    remaining -= len(chunk)
                    if remaining < 0:
                        break
                    yield chunk
        except httpx.TransportError as error:
            raise self._session.translated(error, request) from error
        if remaining:
            raise DriverError(request.operation, f"the registry's answer for the range {span} has the wrong length")

    async def tags(self, reference: Reference, credentials: Credentials | None) -> tuple[str, ...]:
        return tuple(dict.fromkeys([tag async for page in self.tag_pages(reference, credentials) for tag in page]))

    async def tag_pages(
        self, reference: Reference, credentials: Credentials | None, after: str = ""
    ) -> AsyncGenerator[tuple[str, ...]]:
        # Without `n`, some registries answer with only 100 tags at a time.
        path = f"/v2/{reference.path}/tags/list?{urlencode({'n': _TAGS_PER_PAGE} | ({'last': after} if after else {}))}"
        count = 0
        bytes_left = _TAGS_BYTES_MAX
        visited: set[str] = set()
        while path not in visited and len(visited) < _TAG_PAGES_MAX:
            visited.add(path)
            request = RegistryRequest(
                reference=reference, path=path, operation="list tags", credentials=credentials, by_tag=True
            )
            response, body = await self._session.read_with_retries(request, bytes_left)
            bytes_left -= len(body)
            try:
                tags = bounded_json.decode_as(body, _TagList).tags
            except UNREADABLE as error:
                raise DriverError("list tags", f"the registry's list of tags is invalid: {error}") from error
            if (count := count + len(tags)) > bounded_json.VALUES_MAX:
                raise DriverError("list tags", f"the repository has more than {bounded_json.VALUES_MAX} tags")
            yield tags
            next_page = response.links.get("next", {}).get("url")
            if not next_page:
                return
            target = url_of(next_page, httpx.URL("http://registry" + path))
            path = target.raw_path.decode()  # Only the path is used: a list must not continue on another host.
        raise DriverError("list tags", f"the registry's list of tags does not end after {len(visited)} pages")

    async def search(
        self, domain: str, term: str, limit: int, credentials: Credentials | None
    ) -> tuple[SearchResult, ...]:
        return await search(self._session, domain, term, limit, credentials)

    def download(
        self, url: str, headers: Mapping[str, str] | None = None, request: WebRequest = GET
    ) -> AbstractAsyncContextManager[WebContent]:
        return download(self._session.transport, url, headers, request)

    async def login(self, server: str, credentials: Credentials) -> str:
        host = server.rpartition("://")[2].partition("/")[0]
        domain = DEFAULT_DOMAIN if host in HUB_LOGIN_SERVERS else host
        failure: DriverError | None = None
        for endpoint in await self._session.hosts.default_endpoints(domain):
            if endpoint.mirror:
                continue
            try:
                return await self._login(endpoint, credentials)
            except httpx.TransportError as error:
                if not endpoint.serves(error.request.url):
                    raise unreachable_host(error, "login") from error
                failure = failure or unreachable(error, f"{endpoint.base}/v2/", "login")
                if not is_tls_failure(error):
                    failure = unreachable(error, f"{endpoint.base}/v2/", "login")
        raise failure or DriverError("login", f"no endpoint for {server}")

    async def _login(self, endpoint: Endpoint, credentials: Credentials) -> str:
        url = f"{endpoint.base}/v2/"
        response, _ = await self._session.transport.send("GET", url, headers={}, endpoint=endpoint)
        offered = challenges_of(endpoint, response)
        bearer = next((challenge for challenge in offered if challenge.scheme == "bearer"), None)
        identity = ""
        if bearer is not None and not credentials.registry_token:
            identity = await self._session.tokens.identity_token(endpoint, bearer, credentials)
        authorization = await self._session.tokens.authorization(endpoint, offered, "", credentials, url)
        if authorization is not None:
            headers = {"Authorization": authorization}
            response, _ = await self._session.transport.send("GET", url, headers=headers, endpoint=endpoint)
        if response.status_code != 200:
            message = f"login attempt to {url} failed with status: {response.status_code} {response.reason_phrase}"
            kind = ErrorKind.UNAUTHORIZED if response.status_code in (401, 403) else ErrorKind.SYSTEM
            raise DriverError("login", message, kind=kind)
        return identity

    async def has_blob(self, reference: Reference, descriptor: Descriptor, credentials: Credentials | None) -> bool:
        return await self._uploads.has_blob(reference, descriptor, credentials)

    async def mount_blob(
        self, reference: Reference, descriptor: Descriptor, source_path: str, credentials: Credentials | None
    ) -> bool:
        return await self._uploads.mount_blob(reference, descriptor, source_path, credentials)

    async def push_blob(
        self,
        reference: Reference,
        descriptor: Descriptor,
        source: Callable[[int], AsyncIterator[bytes]],
        credentials: Credentials | None,
    ) -> None:
        await self._uploads.push_blob(reference, descriptor, source, credentials)

    async def push_manifest(
        self, reference: Reference, descriptor: Descriptor, body: bytes, credentials: Credentials | None
    ) -> None:
        await self._uploads.push_manifest(reference, descriptor, body, credentials)


def _media_type(response: httpx.Response) -> str:
    return str(response.headers.get("content-type", "")).partition(";")[0].strip()


def _check_manifest(reference: Reference, response: httpx.Response, body: bytes) -> None:
    """Raise DriverError unless a response can be the manifest of a reference."""
    actual = descriptor_of(body, "").digest
    announced = response.headers.get("docker-content-digest", "")
    promised = reference.digest or (announced if announced.startswith("sha256:") else actual)
    if promised != actual:
        raise DriverError(
            "pull manifest", f"manifest verification failed for digest {promised}", kind=ErrorKind.INVALID
        )
    if _media_type(response) == "text/html":
        message = f"{response.url.host} has answered with a web page instead of a manifest"
        raise DriverError("pull manifest", message, kind=ErrorKind.INVALID)


def _manifest_request(
    reference: Reference, credentials: Credentials | None, method: str, *, to_pull: bool = True
) -> RegistryRequest:
    return RegistryRequest(
        reference=reference,
        method=method,
        path=f"/v2/{reference.path}/manifests/{reference.digest or reference.tag or 'latest'}",
        operation="pull manifest",
        by_tag=not reference.digest,
        credentials=credentials,
        headers={"Accept": _ACCEPT},
        to_pull=to_pull,
    )
