"""The interface to OCI registries."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol, override

import msgspec

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.egress import Guard
from engine.lib.errors import DriverError


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """The user of one request, which is never stored or printed. `meta` has the client's `X-Meta-...` headers."""

    username: str = ""
    password: str = ""
    identity_token: str = ""
    registry_token: str = ""
    meta: Mapping[str, str] = {}

    @property
    def secret(self) -> Credentials | None:
        """Return the credentials if they can authenticate the user, else None."""
        return self if self.username or self.password or self.identity_token or self.registry_token else None

    @override
    def __repr__(self) -> str:
        return "Credentials(***)"


def credentials_for(reference: Reference, by_registry: Mapping[str, Credentials]) -> Credentials | None:
    """Return the credentials for an image's registry, by its host name. Docker Hub goes by three names."""
    names = [reference.domain]
    if reference.domain == "docker.io":
        names += ["https://index.docker.io/v1/", "index.docker.io"]
    return next((by_registry[name] for name in names if name in by_registry), None)


class RemoteManifest(msgspec.Struct, frozen=True, kw_only=True):
    descriptor: Descriptor
    body: bytes


class SearchResult(msgspec.Struct, frozen=True, kw_only=True):
    """A repository that a search found. `is_automated` is as reported; Docker Hub no longer has automated builds."""

    name: str = ""
    description: str = ""
    star_count: int = 0
    is_official: bool = False
    is_automated: bool = False


class WebContent(msgspec.Struct, frozen=True, kw_only=True):
    """What a URL has. Optional fields are 0 or "" where the server does not say.

    Attributes:
        size: The content's size in bytes.
        modified_at_ns: The time of its last change.
        filename: What the server suggests in `Content-Disposition`. It may be any text.
        is_unchanged: The answer to a conditional request is 304, and has no content.
        status: The HTTP status, below 400. A redirect that cannot be followed has its own.
    """

    size: int
    chunks: AsyncIterator[bytes]
    modified_at_ns: int = 0
    etag: str = ""
    filename: str = ""
    is_unchanged: bool = False
    status: int = 200


class WebConnectError(DriverError):
    """No connection to a web server could be made, as opposed to one that has broken."""


class WebStatusError(DriverError):
    """A web server has answered with the status of an error."""

    status = 0


class WebRequest(msgspec.Struct, frozen=True):
    """What to send to a URL. A `guard` must admit its destination, and that of each redirect."""

    method: str = "GET"
    body: bytes | AsyncIterator[bytes] | None = None
    guard: Guard | None = None


GET = WebRequest()


class BlobRoute(msgspec.Struct):
    """The mirrors of one download. Only the caller can tell that a blob is wrong, and only the driver who sent it.

    Attributes:
        mirror: Set by the driver: the URL of the mirror that has answered the latest request, if a host follows it.
        avoided: Set by the caller: the mirrors that are not asked.
    """

    mirror: str = ""
    avoided: frozenset[str] = frozenset()


class Registry(Protocol):
    """Reads from and writes to a registry. The driver handles mirrors, authentication and TLS."""

    async def manifest(
        self, reference: Reference, credentials: Credentials | None, *, to_pull: bool = True
    ) -> RemoteManifest:
        """Return the manifest or index of a tag or digest, with its digest verified.

        Args:
            reference: The image.
            credentials: The user's credentials, if any.
            to_pull: Use Docker's error messages for a pull, in which a denied repository is not found.

        Raises:
            DriverError: NOT_FOUND, UNAUTHORIZED, FORBIDDEN, or UNAVAILABLE if the registry is down.
        """
        ...

    async def manifest_digest(self, reference: Reference, credentials: Credentials | None) -> str:
        """Return the digest that the registry gives for a tag, or "". Docker Hub does not count this as a pull.

        It is retried only for a few seconds, because the caller can fall back on an earlier image or on `manifest`.
        """
        ...

    async def referrers(self, reference: Reference, credentials: Credentials | None) -> bytes | None:
        """Return the first page of the index of what refers to a digest; None if the registry has no such API."""
        ...

    def blob(
        self,
        reference: Reference,
        digest: Digest,
        credentials: Credentials | None,
        offset: int = 0,
        route: BlobRoute | None = None,
    ) -> AsyncIterator[bytes]:
        """Stream a blob, from `offset` on if the server supports ranges. Not verified here."""
        ...

    def blob_range(
        self, reference: Reference, digest: Digest, credentials: Credentials | None, start: int, end: int
    ) -> AsyncGenerator[bytes]:
        """Stream exactly the bytes of a blob from `start` up to `end`, with one attempt. They are not verified here.

        Raises:
            DriverError: The request failed, or the server did not send this range.
        """
        ...

    async def tags(self, reference: Reference, credentials: Credentials | None) -> tuple[str, ...]: ...

    def tag_pages(
        self, reference: Reference, credentials: Credentials | None, after: str = ""
    ) -> AsyncGenerator[tuple[str, ...]]:
        """Yield the tags as the registry sends them, beginning after one."""
        ...

    async def has_blob(self, reference: Reference, descriptor: Descriptor, credentials: Credentials | None) -> bool:
        """Whether the repository already has the blob."""
        ...

    async def mount_blob(
        self, reference: Reference, descriptor: Descriptor, source_path: str, credentials: Credentials | None
    ) -> bool:
        """Ask the registry to copy a blob from another of its repositories. If it does not, return False."""
        ...

    async def push_blob(
        self,
        reference: Reference,
        descriptor: Descriptor,
        source: Callable[[int], AsyncIterator[bytes]],
        credentials: Credentials | None,
    ) -> None:
        """Upload a blob of exactly `descriptor.size` bytes.

        `source` returns the stream from an offset on, and is called again for each attempt. The caller measures
        progress by what the stream has yielded.

        Raises:
            DriverError: Also FORBIDDEN and UNAUTHORIZED.
        """
        ...

    async def push_manifest(
        self, reference: Reference, descriptor: Descriptor, body: bytes, credentials: Credentials | None
    ) -> None:
        """Push a manifest, after its blobs, under the reference's tag, or under its digest if there is no tag."""
        ...

    async def search(
        self, domain: str, term: str, limit: int, credentials: Credentials | None
    ) -> tuple[SearchResult, ...]:
        """Return the repositories that match a term, in the registry's order.

        Raises:
            DriverError: INVALID if the registry cannot be reached.
        """
        ...

    def download(
        self, url: str, headers: Mapping[str, str] | None = None, request: WebRequest = GET
    ) -> AbstractAsyncContextManager[WebContent]:
        """Read any URL, within the block. With `Accept-Encoding: gzip`, compressed content is decompressed.

        Raises:
            DriverError: Before the block, or while the content is read.
        """
        ...

    async def login(self, server: str, credentials: Credentials) -> str:
        """Check credentials. Returns an identity token or "". Raises DriverError UNAUTHORIZED."""
        ...
