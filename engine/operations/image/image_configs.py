"""Reads the configuration of images and the entries of indexes from their blobs.

Events contain the data for lists and decisions. Settings that a container inherits (env, command, ...) stay in the
configuration blob. Both the API and the reactors read it here. The caches never expire, because an id is the digest of
the content.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, Protocol, TypeVar

from engine.aggregates.image.image import ImageState
from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.manifest import ImageConfig, index_entries, parse_image_config
from engine.errors import DriverError, ErrorKind

CACHED_MAX = 256
CACHED_BYTES_MAX = 32 << 20
_BYTES_PER_VALUE = 128


class Blobs(Protocol):
    """The necessary part of the blob store."""

    async def read(self, digest: Digest) -> bytes: ...


Parsed = TypeVar("Parsed")


class ImageConfigs:
    """Parsed configurations and indexes; the most recently used ones are kept."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._configs = _DocumentCache(parse_image_config)
        self._indexes = _DocumentCache(index_entries)

    async def read(self, state: ImageState) -> ImageConfig:
        """Return the configuration of an image. Raises DriverError if its blob cannot be read."""
        cached = self._configs.get(state.image_id)
        if cached is not None:
            return cached
        if state.config is None:
            raise DriverError("image configuration", f"No such image: {state.image_id}", kind=ErrorKind.NOT_FOUND)
        return self._configs.add(state.image_id, await self._blobs.read(state.config.digest))

    async def entries(self, index: Digest) -> Sequence[Mapping[str, Any]]:
        """Return the descriptors of an index, unchanged. Raises DriverError if its blob cannot be read."""
        cached = self._indexes.get(index)
        if cached is not None:
            return cached
        return self._indexes.add(index, await self._blobs.read(index))


class _DocumentCache(Generic[Parsed]):
    """The most recently used documents, limited by their number and their estimated memory. The newest always stays."""

    def __init__(self, parse: Callable[[bytes], Parsed]) -> None:
        self._parse = parse
        self._documents: OrderedDict[str, Parsed] = OrderedDict()
        self._sizes: dict[str, int] = {}

    def get(self, key: str) -> Parsed | None:
        if key in self._documents:
            self._documents.move_to_end(key)
        return self._documents.get(key)

    def add(self, key: str, body: bytes) -> Parsed:
        document = self._documents[key] = self._parse(body)
        self._sizes[key] = len(body) + _BYTES_PER_VALUE * bounded_json.count_values(body)
        while len(self._sizes) > CACHED_MAX or (len(self._sizes) > 1 and sum(self._sizes.values()) > CACHED_BYTES_MAX):
            oldest, _ = self._documents.popitem(last=False)
            del self._sizes[oldest]
        return document
