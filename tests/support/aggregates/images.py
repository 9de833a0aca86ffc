"""States and commands of images."""

from engine.aggregates.image.image import (
    AddImage,
    ImageLayer,
    RecordSource,
    RemoveImage,
    ReportImageRemoved,
    RequireImage,
    TagImage,
    UntagImage,
)
from engine.aggregates.values.image.descriptor import OCI_CONFIG, OCI_LAYER_GZIP, OCI_MANIFEST, Descriptor
from engine.aggregates.values.image.platform import Platform

ID = "sha256:" + "e5" * 32
CHAIN = "sha256:" + "c1" * 32
BLOB = Descriptor(media_type=OCI_LAYER_GZIP, digest="sha256:" + "b1" * 32, size=700)
CONFIG = Descriptor(media_type=OCI_CONFIG, digest=ID, size=400)
MANIFEST = Descriptor(media_type=OCI_MANIFEST, digest="sha256:" + "a1" * 32, size=300)
TAG = "docker.io/library/alpine:3.20"
DIGEST = "docker.io/library/alpine@sha256:" + "a1" * 32
ADD = AddImage(
    image_id=ID,
    at=1,
    platform=Platform(os="linux", architecture="amd64"),
    created_at=0,
    layers=(ImageLayer(diff_id="sha256:" + "d1" * 32, chain_id=CHAIN, blob=BLOB, size=4096),),
    config=CONFIG,
    labels={"a": "b"},
    origin="pull",
)
NAME = TagImage(image_id=ID, at=2, reference=TAG, target=MANIFEST.digest)
UNNAME = UntagImage(image_id=ID, reference=TAG)
RECORD = RecordSource(image_id=ID, reference=DIGEST)
REQUIRE = RequireImage(image_id=ID)
REMOVE = RemoveImage(image_id=ID, at=3)
REMOVED = ReportImageRemoved(image_id=ID, layers=(CHAIN,))
