"""A prune while a build decides whether to use the base image of an earlier build."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from engine.aggregates.image.image import ImageStatus
from engine.aggregates.values.image.reference import parse
from engine.builder.sources.sources import Sources
from engine.reactors.image.content.holds import Holds


@pytest.mark.parametrize("status", [ImageStatus.READY, ImageStatus.REMOVING])
async def test_a_base_is_held_while_the_registry_is_asked_and_not_used_if_a_prune_came_first(
    status: ImageStatus,
) -> None:
    holds, store, others = Holds(), Mock(), AsyncMock()
    state = SimpleNamespace(image_id="sha256:1")
    store.views.images.last_base.return_value = state, SimpleNamespace(digest="sha256:2")
    store.log.state.return_value.status = status

    def manifest_digest(*_: object) -> str:
        assert holds.has_image(state.image_id)
        return "sha256:2"

    others.registry.manifest_digest.side_effect = manifest_digest
    sources: Any = Sources(store, others, "", others, others, others, others)
    async with holds.hold() as hold:
        build = SimpleNamespace(hold=hold, settings=SimpleNamespace(is_classic=False))
        found = await sources._last_base(parse("app:1"), build, None, None, must_ask=False)
    assert found == ((state, "sha256:2") if status is ImageStatus.READY else None)
