"""Questions to registries, which change nothing in the engine."""

import hashlib
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import cast

from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials, Registry, RemoteManifest, SearchResult
from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp

CONFIG_BYTES_MAX = 8 << 20
_DIGEST = regexp.compile(r"sha256:[0-9a-f]{64}")


class RegistryQueries:
    """Read-only requests to registries, such as a login check, a search, or looking up the digest of a tag.

    Except for `config`, the methods pass on the errors of the `Registry` driver.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def login(self, server: str, credentials: Credentials) -> str:
        return await self._registry.login(server, credentials)

    async def search(
        self, domain: str, term: str, limit: int, credentials: Credentials | None
    ) -> tuple[SearchResult, ...]:
        return await self._registry.search(domain, term, limit, credentials)

    async def manifest(self, reference: Reference, credentials: Credentials | None) -> RemoteManifest:
        return await self._registry.manifest(reference, credentials, to_pull=False)

    async def digest(self, reference: Reference, credentials: Credentials | None) -> str:
        """Return the digest of a tag. The manifest is downloaded only if the registry does not state its digest."""
        stated = await self._registry.manifest_digest(reference, credentials)
        return stated if _DIGEST.fullmatch(stated) else (await self.manifest(reference, credentials)).descriptor.digest

    def tag_pages(
        self, reference: Reference, credentials: Credentials | None, after: str
    ) -> AsyncGenerator[tuple[str, ...]]:
        return self._registry.tag_pages(reference, credentials, after)

    async def config(self, reference: Reference, descriptor: Descriptor, credentials: Credentials | None) -> bytes:
        """Return the verified configuration of a remote image; b"" if there is none."""
        body = b""
        try:
            blob = cast("AsyncGenerator[bytes]", self._registry.blob(reference, descriptor.digest, credentials))
            async with aclosing(blob):
                async for chunk in blob:
                    body += chunk
                    if len(body) > CONFIG_BYTES_MAX:
                        return b""
        except DriverError:
            return b""
        return body if descriptor.digest == "sha256:" + hashlib.sha256(body).hexdigest() else b""
