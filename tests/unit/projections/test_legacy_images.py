"""The names that version 0.5 has recorded in the stream of an image keep their platforms."""

import pytest

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause, Event, Recorded
from engine.aggregates.image.image import ImageAdded, ImageRemoveRequested, ImageTagged, ImageUntagged
from engine.aggregates.image.indexed import ImageIndexed
from engine.aggregates.image.name import SetImageName
from engine.aggregates.system.log_format import LogMigrated
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import image_alone
from engine.projections.images import Images
from engine.projections.legacy_images import LegacyImages
from tests.unit.planning.data.objects import blob, tag

CONFIG, MANIFEST, FIRST_INDEX = blob("config"), blob("manifest"), blob("first")


ADDED = ImageAdded(
    at=1, platform=Platform(os="linux", architecture="amd64"), created_at=1, layers=(), config=CONFIG, manifest=MANIFEST
)


def recorded(stream: str, event: Event) -> Recorded:
    return Recorded(position=1, stream=stream, version=1, time_ns=1, cause=Cause(actor="", correlation=""), event=event)


def folded(*history: Event) -> tuple[Images, LegacyImages]:
    images, legacy = Images(), LegacyImages()
    for event in history:
        for view in (images, legacy):
            view.apply(recorded(IMAGE.stream(CONFIG.digest), event))
    return images, legacy


def test_only_the_names_that_an_image_still_has_are_converted() -> None:
    tagged = [ImageTagged(at=1, reference=tag(name)) for name in ("kept", "removed", "moved")]
    images, legacy = folded(ADDED, *tagged, ImageUntagged(reference=tag("removed")))
    images.rehearse([SetImageName(name=tag("moved"), target=image_alone(blob("other").digest))])
    legacy.add_to(images)
    assert images.names_of(CONFIG.digest).tags == (tag("kept"),)
    assert images.resolve("kept").digest == MANIFEST.digest
    assert MANIFEST.digest in images.blobs


def test_nothing_is_converted_twice_or_for_an_image_that_is_being_removed() -> None:
    images, legacy = folded(ADDED, ImageRemoveRequested(at=2))
    assert list(legacy.conversion(images)) == []
    images, legacy = folded(ADDED)
    assert list(legacy.conversion(images))
    legacy.apply(recorded("format:log", LogMigrated(version=1)))
    assert list(legacy.conversion(images)) == []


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
    images, legacy = folded(*history)
    legacy.add_to(images)
    for name, platform in (("first", stated), ("later", configured), ("by-id", stated)):
        assert images.resolve_exactly(name, platform).digest == MANIFEST.digest
