"""Reads the content of a URL for an image (`docker import http://...`), with progress messages."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager

from engine.drivers.interfaces.registry import Registry, WebContent
from engine.drivers.interfaces.storage import Progress
from engine.reactors.image import progress as messages
from engine.reactors.image.content.layers import progress_of
from engine.reactors.image.progress import Emit


@asynccontextmanager
async def fetched(registry: Registry, url: str, emit: Emit) -> AsyncIterator[AsyncIterator[bytes]]:
    """Start downloading a URL, and yield an iterator over its bytes. Progress messages go to `emit`.

    No message is sent before the server has responded. So if the request fails with DriverError, the API can still
    answer with an HTTP error status.
    """
    async with registry.download(url) as content:
        await emit(messages.status(f"Downloading from {url}"))
        async with progress_of("", "Importing", emit) as progress:
            yield _counted(content, progress)


async def _counted(content: WebContent, progress: Progress) -> AsyncGenerator[bytes]:
    done = 0
    async for chunk in content.chunks:
        yield chunk
        done += len(chunk)
        progress(done, content.size)
