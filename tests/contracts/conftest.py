"""The Linux network driver in separate namespaces: an empty one, and a small network with an outside host."""

from collections.abc import AsyncIterator, Iterator

import pytest

from tests.support.network.netns import World, open_world, own_network_namespace


@pytest.fixture
def namespace() -> Iterator[None]:
    with own_network_namespace():
        yield


@pytest.fixture
async def world(namespace: None) -> AsyncIterator[World]:
    async with open_world() as opened:
        yield opened
