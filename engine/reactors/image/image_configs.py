"""Reads the configuration of images and the entries of indexes from their blobs.

Events contain the data for lists and decisions. Settings that a container inherits (env, command, ...) stay in the
configuration blob. Both the API and the reactors read it here. The caches never expire, because an id is the digest of
the content.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from engine.aggregates.image.image import ImageState
from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.manifest import ImageConfig, index_entries, parse_image_config
from engine.lib.concurrency.caches import Cache
from engine.lib.errors import DriverError, ErrorKind

CACHED_MAX = 256
CACHED_BYTES_MAX = 32 << 20
_BYTES_PER_VALUE = 128


class Blobs(Protocol):
    """The one method of the blob store that `ImageConfigs` needs: reading a blob by its digest."""

    async def read(self, digest: Digest) -> bytes: ...


class ImageConfigs:
    """Reads and parses image configurations and image indexes, and caches the most recently used ones."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._configs = Cache[str, ImageConfig](CACHED_BYTES_MAX)
        self._indexes = Cache[str, Sequence[Mapping[str, Any]]](CACHED_BYTES_MAX)

    async def read(self, state: ImageState) -> ImageConfig:
        """Return the configuration of an image. Raises DriverError if its blob cannot be read."""
        cached = self._configs.get(state.image_id)
        if cached is not None:
            return cached
        if state.config is None:
            raise DriverError("image configuration", f"No such image: {state.image_id}", kind=ErrorKind.NOT_FOUND)
        body = await self._blobs.read(state.config.digest)
        return self._configs.add(state.image_id, parse_image_config(body), _parsed_bytes(body))

    async def entries(self, index: Digest) -> Sequence[Mapping[str, Any]]:
        """Return the descriptors of an index. Raises DriverError if its blob cannot be read."""
        cached = self._indexes.get(index)
        if cached is not None:
            return cached
        body = await self._blobs.read(index)
        return self._indexes.add(index, index_entries(body), _parsed_bytes(body))


def _parsed_bytes(body: bytes) -> int:
    """Estimate the memory of a parsed JSON document. A small one counts more, so that CACHED_MAX fill a cache."""
    return max(len(body) + _BYTES_PER_VALUE * bounded_json.count_values(body), CACHED_BYTES_MAX // CACHED_MAX)
