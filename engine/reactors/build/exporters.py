"""Exports results of builds: as an image in the store.

Owns converting the parts of a tree to layers with blobs, and the configuration's list of them. The image, its names and
the build's end are one transaction.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

import trio

from engine.aggregates.build import ReportBuildFinished
from engine.aggregates.image import ImageLayer
from engine.aggregates.values.descriptor import DOCKER_CONFIG, descriptor_of
from engine.aggregates.values.ids import ChainID, ImageID
from engine.aggregates.values.layers import chain_id as chain_id_of
from engine.aggregates.values.manifest import parse_image_config
from engine.aggregates.values.reference import Reference
from engine.build.dockerfile.interface import BuiltImage
from engine.drivers.ports.build_trees import BuildTrees, Tree
from engine.drivers.ports.storage import BlobStore, LayerStore
from engine.errors import PortError
from engine.reactors.base import ReactorContext
from engine.reactors.build.image_document import Made, with_layers
from engine.reactors.build.inline_cache import FIELD, described
from engine.reactors.build.results import Build
from engine.reactors.images.holds import Hold
from engine.reactors.images.pull import add_image, check_config
from engine.reactors.images.service import Images


class Exporters:
    def __init__(
        self, context: ReactorContext, trees: BuildTrees, layers: LayerStore, blobs: BlobStore, images: Images
    ) -> None:
        self._context = context
        self._trees = trees
        self._layers = layers
        self._blobs = blobs
        self._images = images

    async def to_image(
        self, build: Build, tree: Tree, image: BuiltImage, names: Sequence[Reference], *, is_cache: bool = False
    ) -> ImageID:
        """Create an image from a tree, with these names. is_cache: other engines can use the image as a build cache.
        Raises PortError or Rejected, leaving nothing."""
        showing = build.showing("exporting to image", self._context.clock)
        async with self._images.arrivals.held() as hold, showing as shown:
            with shown.part("exporting layers"):
                layers, made = await self._layers_of(tree, hold)
            fields = {FIELD: described(build, tree)} if is_cache else {}
            body = with_layers(image.config, made, image.epoch_s, image.base_config, fields)
            descriptor = descriptor_of(body, DOCKER_CONFIG)
            with shown.part(f"writing image {descriptor.digest}"):
                await hold.add((descriptor.digest,))
                await self._blobs.ingest(_once(body), descriptor.digest)
                parsed = parse_image_config(body)
                check_config(parsed, len(layers))
                now = self._context.clock.now_ns()
                add = add_image(parsed, descriptor, layers, at=now, origin="build", manifest=None)
                done = ReportBuildFinished(build_id=build.build_id, at=now, images=(add.image_id,))
                await self._images.additions.add(add, cause=build.cause, names=names, also=(done,))
            for name in names:
                with shown.part(f"naming to {name}"):
                    continue
        return add.image_id

    async def _layers_of(self, tree: Tree, hold: Hold) -> tuple[tuple[ImageLayer, ...], tuple[Made, ...]]:
        """Return each part as a layer on top of the previous ones. An image's own layers are reused, unless the layers
        below differ."""
        await self._pack(tree, hold)
        layers: list[ImageLayer] = []
        made: list[Made] = []
        parent: ChainID | None = None
        for part in tree:
            if part.startswith("sha256:"):
                layer = await self._known(ChainID(part), parent, hold)
                made.append(Made(diff_id=layer.diff_id))
            else:
                layer = await self._stored(part, parent, hold)
                kept = self._context.views.steps.of_part(part)
                made.append(
                    Made(
                        diff_id=layer.diff_id,
                        created_at=kept.created_at if kept is not None else self._context.clock.now_ns(),
                        name=kept.step.name if kept is not None else "",
                    )
                )
            layers.append(layer)
            parent = layer.chain_id
        return tuple(layers), tuple(made)

    async def _pack(self, tree: Tree, hold: Hold) -> None:
        """Write the blobs of all parts concurrently. Errors are ignored here, because storing the part fails again."""

        async def pack(part: str) -> None:
            with suppress(PortError):
                await self._trees.pack(part, hold.add)

        async with trio.open_nursery() as nursery:
            for part in tree:
                if not part.startswith("sha256:"):
                    nursery.start_soon(pack, part, name=f"pack {part[:12]}")

    async def _stored(self, part: str, parent: ChainID | None, hold: Hold) -> ImageLayer:
        packed = await self._trees.pack(part, hold.add)
        await hold.add(layers=(chain_id_of(parent, packed.diff_id),))
        layer = await self._trees.store(part, packed, parent)
        return ImageLayer(diff_id=layer.diff_id, chain_id=layer.chain_id, blob=packed.blob, size=layer.size)

    async def _known(self, chain_id: ChainID, parent: ChainID | None, hold: Hold) -> ImageLayer:
        """Return the layer of an existing image, which the build holds."""
        layer = next(
            layer for image in self._context.views.images for layer in image.layers if layer.chain_id == chain_id
        )
        own = chain_id_of(parent, layer.diff_id)
        await hold.add((layer.blob.digest,), (own,))
        if own == chain_id:
            return layer
        moved = await self._layers.unpack(layer.blob.digest, layer.blob.media_type, layer.diff_id, parent)
        return ImageLayer(diff_id=layer.diff_id, chain_id=moved.chain_id, blob=layer.blob, size=moved.size)


async def _once(body: bytes) -> AsyncIterator[bytes]:
    yield body
