"""What is deleted when the disk runs short, and the settings for that."""

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from engine.aggregates.catalog import IMAGE
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.image.image import FAILED_STEP, BaseImage, ImageLayer, ImageState, ImageStatus
from engine.aggregates.image.manifest import RecordIndex
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.ids import ChainID, ContainerID, DiffID, Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import Entry, StoredIndex, image_alone
from engine.aggregates.values.upgrade import Member
from engine.config.disk import DiskConfig
from engine.drivers.interfaces.storage import DiskSpace, OutputFiles, RotatedFile
from engine.operations.disk.watch import interval_s
from engine.planning import disk
from engine.planning.image.names import change_names
from engine.planning.image.removal import RemovalPlans
from engine.planning.prune import ImagePrune
from engine.projections.image_uses import ImageUse
from engine.projections.views import Views
from tests.support.parts.views import claims_of, views
from tests.unit.planning.data.objects import history, put, upgrade

__all__ = ["views"]  # fixtures

NOW = 100
AMD64 = Platform(os="linux", architecture="amd64")


def blob(name: str) -> Descriptor:
    return Descriptor(media_type="", digest=Digest(f"blob of {name}"), size=10)


def add_image(views: Views, name: str, *chain: str, use: ImageUse | None = None, **fields: Any) -> None:
    """Add a pulled image. Each layer takes 110 bytes."""
    layers = tuple(
        ImageLayer(diff_id=DiffID(layer), chain_id=ChainID(layer), blob=blob(layer), size=100)
        for layer in chain or (name,)
    )
    state = ImageState(image_id=ImageID(name), status=ImageStatus.READY, layers=layers, platform=AMD64, **fields)
    views.images.settle(IMAGE.stream(name), state)
    uses, *rest = msgspec.to_builtins(views.image_uses.dump())
    uses[name] = use or ImageUse(used_at=len(uses), is_pulled=True)
    views.image_uses.restore(msgspec.msgpack.encode((uses, *rest)))


def collectable(views: Views, *held: str) -> list[str]:
    claims = claims_of(views)
    with claims.holding((ObjectKind.IMAGE, image_id) for image_id in held):
        return [state.image_id for state in disk.collectable_images(views, claims, NOW)]


def test_only_pulled_images_without_own_tags_or_recent_use_are_collected_oldest_first(views: Views) -> None:
    add_image(views, "older", use=ImageUse(used_at=NOW, is_pulled=True))
    add_image(views, "oldest", use=ImageUse(used_at=1, is_pulled=True))
    add_image(views, "recent", use=ImageUse(used_at=NOW + 1, is_pulled=True))
    add_image(views, "built", use=ImageUse())
    add_image(views, "named")
    views.images.rehearse(change_names(views.images, {"mine": image_alone(ImageID("named"))}, at=0))
    views.image_uses.own_tags.add("mine")
    add_image(views, "held")
    assert collectable(views, "held") == ["oldest", "older"]


def test_an_image_that_is_still_needed_is_not_collected(views: Views) -> None:
    for name in ("base", "parent", "deployed", "unused"):
        add_image(views, name)
    add_image(views, "built", "base", "top", use=ImageUse(), parent="parent")
    add_image(views, "amd64")
    add_image(views, "arm64")
    entries = (Entry(digest=Digest("amd64")), Entry(digest=Digest("arm64")))
    views.images.rehearse([RecordIndex(index=StoredIndex(descriptor=blob("index"), entries=entries))])
    container = ContainerState(container_id=ContainerID("web"), status=Status.EXITED, image_id=ImageID("arm64"))
    views.containers.settle("container:web", container)
    member = Member(container_id=ContainerID("old"), name="old", role="old", images=(ImageID("deployed"),))
    put(views, history(replace(upgrade(1), members=(member,))))
    assert collectable(views) == ["unused"]


def test_the_build_cache_has_no_image_that_a_user_has_pulled_or_loaded(views: Views) -> None:
    platform = Platform(os="linux", architecture="amd64")
    bases = (BaseImage(reference="docker.io/library/debian:13", platform=platform, digest=Digest("d"), fetched_at=1),)
    add_image(views, "fetched by a build", bases=bases)
    add_image(views, "failed step", use=ImageUse(), origin=FAILED_STEP)
    add_image(views, "pulled")
    add_image(views, "fetched, and then loaded", use=ImageUse(), bases=bases)
    assert {state.image_id for state in disk.images_of_build_cache(views)} == {"fetched by a build", "failed step"}


def test_an_unnamed_parent_goes_with_its_child_unless_a_container_uses_it(views: Views) -> None:
    add_image(views, "parent")
    plans = RemovalPlans(claims_of(views))
    assert plans.of_leftover("parent", by_prune=False).image == views.images.get("parent")
    container = ContainerState(container_id=ContainerID("web"), status=Status.EXITED, image_id=ImageID("parent"))
    views.containers.settle("container:web", container)
    assert plans.of_leftover("parent", by_prune=False) is None


def test_a_shared_layer_counts_for_the_last_image_that_has_it(views: Views) -> None:
    for name in ("a", "b", "c"):
        add_image(views, name, "base", name)

    def freed(needed_bytes: int) -> list[int]:
        return [
            size
            for _, size in disk.images_to_collect(
                views, disk.collectable_images(views, claims_of(views), NOW), needed_bytes
            )
        ]

    assert (freed(110), freed(111), freed(1000)) == ([110], [110, 110], [110, 110, 220])


def test_the_oldest_rotated_files_of_all_containers_go_first() -> None:
    outputs = {
        ContainerID(name): OutputFiles(
            current_bytes=1000, rotated=tuple(RotatedFile(size=10, written_at=at) for at in times)
        )
        for name, times in (("web", (1, 4)), ("db", (2, 3)), ("job", ()))
    }
    assert disk.rotated_to_discard(outputs, 10) == {"web": 1}
    assert disk.rotated_to_discard(outputs, 21) == {"web": 1, "db": 2}
    assert disk.rotated_to_discard(outputs, 1000) == {"web": 2, "db": 2}


@pytest.mark.parametrize(("free", "is_pending"), [(100, True), (95, True), (89, False), (150, False)])
def test_space_that_is_being_freed_is_awaited_unless_a_writer_uses_up_the_rest(free: int, is_pending: bool) -> None:
    assert disk.is_space_pending(DiskSpace(total=1000, free=100), DiskSpace(total=1000, free=free), 100) is is_pending


def test_the_disk_is_polled_often_only_while_free_space_is_low_and_shrinking() -> None:
    def interval(before_mib: int, now_mib: int) -> float:
        return interval_s(DiskSpace(total=0, free=before_mib << 20), DiskSpace(total=0, free=now_mib << 20))

    assert [interval(110, 100), interval(100, 100), interval(3000, 2048), interval(9999, 9000)] == [0.1, 0.5, 1, 2.5]


def test_durations_can_be_given_in_days() -> None:
    assert DiskConfig(keep_free="20GB", images_unused_for="1d12h").images_unused_for_ns == 36 * 3600 * 10**9


@pytest.mark.parametrize(
    "settings",
    [
        {"keep-free": "110%"},
        {"keep-free": "much"},
        {"keep-free": "10"},
        {"keep-free": "0.1"},
        {"keep_free": "10%"},
        {"images-unused-for": "30d"},
        {"keep-free": "10%", "images-unused-for": "0"},
        {"keep-free": "10%", "images-unused-for": "30"},
        {"keep-free": "10%", "images-unused-for": "30days"},
    ],
)
def test_invalid_settings_are_refused(settings: dict[str, str]) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(settings, DiskConfig)


def test_one_prune_removes_a_tagged_parent_with_its_child(views: Views) -> None:
    add_image(views, "parent")
    add_image(views, "child", "parent", "child", parent="parent")
    tags = {f"docker.io/library/{name}:latest": image_alone(ImageID(name)) for name in ("parent", "child")}
    views.images.rehearse(change_names(views.images, tags, at=0))
    removals = ImagePrune(claims_of(views)).removals(lambda _: True, only_dangling=False)
    assert [(removal.image.image_id, removal.delete) for removal in removals] == [("child", True), ("parent", True)]
