"""The names that version 0.5 has recorded in the stream of an image keep their platforms."""

import pytest

from engine.aggregates.catalog import IMAGE
from engine.aggregates.image.image import ImageAdded, ImageTagged
from engine.aggregates.image.legacy import ImageIndexed
from engine.aggregates.values.image.platform import Platform
from engine.projections.images import Images
from tests.support.memory import Story
from tests.unit.planning.data.objects import blob, tag

CONFIG, MANIFEST, FIRST_INDEX = blob("config"), blob("manifest"), blob("first")


@pytest.mark.parametrize("later", ["manifest", "index"])
@pytest.mark.parametrize(("architecture", "variant"), [("arm", "v6"), ("amd64", "v3")])
def test_the_variant_of_the_first_index_does_not_reach_a_later_name(
    later: str, architecture: str, variant: str
) -> None:
    stated = Platform(os="linux", architecture=architecture, variant=variant)
    configured = Platform(os="linux", architecture=architecture)
    history = (
        ImageAdded(at=1, platform=stated, created_at=1, layers=(), config=CONFIG, manifest=MANIFEST),
        ImageIndexed(index=FIRST_INDEX, manifest=MANIFEST),
        ImageTagged(at=1, reference=tag("first"), index=FIRST_INDEX.digest),
        ImageIndexed(index=blob(later), manifest=MANIFEST, platform=configured),
        ImageTagged(at=2, reference=tag("later"), index=blob(later).digest),
        ImageTagged(at=3, reference=tag("by-id")),
    )
    images = Images()
    images.settle(IMAGE.stream(CONFIG.digest), Story(IMAGE, CONFIG.digest, *history).state)
    for name, platform in (("first", stated), ("later", configured), ("by-id", stated)):
        assert images.resolve_exactly(name, platform).digest == MANIFEST.digest
