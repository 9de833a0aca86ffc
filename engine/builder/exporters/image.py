"""Makes images of the results of builds: the blobs of a tree's parts, a configuration, and layers in the store.

The build holds all of it, so what no image uses in the end is discarded. A plain image, its names and the build's end
are one transaction. image_outputs.py adds manifests and indexes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Literal

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.builder.build import ReportBuildFinished, Step
from engine.aggregates.image.image import AddImage, ImageLayer
from engine.aggregates.values.ids import ChainID, DiffID, Digest, ImageID
from engine.aggregates.values.image.descriptor import DOCKER_CONFIG, Descriptor
from engine.aggregates.values.image.layers import chain_id
from engine.aggregates.values.image.manifest import ImageConfig, parse_image_config
from engine.aggregates.values.image.reference import Reference
from engine.builder.build import Build
from engine.builder.concurrency import together
from engine.builder.content.stores import Content
from engine.builder.documents.cache_format import FIELD, CachedStep
from engine.builder.exporters.image_document import Made, with_layers
from engine.clock import SECOND_NS
from engine.dockerfile.interface import BuiltImage
from engine.drivers.interfaces.build_trees import SnapshotID, Tree, is_layer
from engine.drivers.interfaces.storage import ImportedLayer
from engine.errors import DriverError, ErrorKind
from engine.operations.context import EngineContext
from engine.operations.image.pull import add_image, check_config
from engine.operations.image.registrar import ImageRegistrar

QUICK_STEP_NS = SECOND_NS // 5
"""A step that took less time has written so little that starting a worker would be much of the cost of packing it."""
BATCH_MAX = 16
"""Parts of quick steps in one task."""
BACKLOG_MAX = 4
"""Parts of quick steps wait until there are this many, or until the export."""


class Product(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a build for one platform. cache: the steps that its image lists for `--cache-from`: all
    (`--cache-to type=inline`), or those of its own layers, which tell nothing about the arguments of other stages.
    latest_s: later times of files are replaced by this one."""

    image: BuiltImage
    tree: Tree
    cache: Literal["", "all", "layers"] = ""
    latest_s: int | None = None


class Packed(msgspec.Struct, frozen=True, kw_only=True):
    """A product as blobs. layers: one for each part of its tree."""

    product: Product
    config: Descriptor
    parsed: ImageConfig
    layers: tuple[ImportedLayer, ...]


class Exporters:
    """All methods raise DriverError or Rejected."""

    def __init__(self, context: EngineContext, content: Content, registrar: ImageRegistrar) -> None:
        self._context = context
        self._trees = context.drivers.build_trees
        self._content = content
        self._registrar = registrar

    async def to_image(
        self,
        build: Build,
        product: Product,
        names: Sequence[Reference],
        *,
        is_last: bool = True,
        is_classic: bool = False,
    ) -> ImageID:
        """Add an image without a manifest, with these names.

        Args:
            is_last: The build ends with it.
            is_classic: Record its base image as its parent. Docker's classic builder does that, and BuildKit does not.
        """
        async with build.showing("exporting to image", self._context.clock) as shown:
            with shown.action("exporting layers"):
                add = await self.stacked(build, await self.pack_image(build, product))
                if is_classic:
                    add = replace(add, parent=self._named_base(product, add.image_id))
            with shown.action(f"writing image {add.image_id}"):
                build.images.append(add.image_id)
                done = ReportBuildFinished(build_id=build.build_id, at=add.at, images=tuple(build.images))
                await self._registrar.add(add, cause=build.cause, names=names, also=(done,) if is_last else ())
            shown.done(f"naming to {name}" for name in names)
        return add.image_id

    def _named_base(self, product: Product, image_id: ImageID) -> ImageID:
        """Return the id of the image in the last FROM, or "". One without a name belongs to the build cache."""
        base = self._context.views.images.get(f"sha256:{hashlib.sha256(product.image.base_config).hexdigest()}")
        is_parent = base is not None and base.image_id != image_id and (base.references or base.repository_digests)
        return base.image_id if base is not None and is_parent else ImageID("")

    async def pack(
        self, build: Build, parts: Iterable[SnapshotID], latest_s: int | None = None
    ) -> dict[SnapshotID, ImportedLayer]:
        """Write the blobs of those parts that steps wrote."""
        own = [part for part in dict.fromkeys(parts) if not is_layer(part)]
        new = [part for part in own if (part, latest_s) not in build.packed]
        small = [part for part in new if self._is_small(part)]
        batches = [[part] for part in new if part not in small]
        batches += [small[start : start + BATCH_MAX] for start in range(0, len(small), BATCH_MAX)]

        async def pack_batch(batch: list[SnapshotID]) -> None:
            blobs = await self._trees.pack(batch, build.hold.add, latest_s)
            build.packed.update(((part, latest_s), blob) for part, blob in zip(batch, blobs, strict=True))

        await together(pack_batch, batches)
        return {part: build.packed[part, latest_s] for part in own}

    def _is_small(self, part: SnapshotID) -> bool:
        result = self._context.views.steps.of_part(part)
        return result is not None and result.step.duration_ns < QUICK_STEP_NS

    def ahead(self, build: Build) -> Callable[[Tree], Awaitable[None]]:
        """Return the solver's `on_layer` for one image: it packs the top of a tree, and stores it if the layer below is
        known. The export reports errors, because it meets them again."""
        chains: dict[Tree, ChainID | None] = {(): None}
        backlog: list[Tree] = []
        in_order = trio.StrictFIFOLock()

        async def store(tree: Tree, blob: ImportedLayer) -> None:
            below = tree[:-1]
            if below and all(map(is_layer, below)):
                chains[below] = ChainID(below[-1])
            if below in chains:
                chains[tree] = (await self._stored(build, tree[-1], blob, chains[below])).chain_id

        async def prepare(newest: Tree) -> None:
            if not newest or is_layer(newest[-1]):
                return
            backlog.append(newest)
            if len(backlog) < BACKLOG_MAX and self._is_small(newest[-1]):
                return
            trees = backlog.copy()
            backlog.clear()
            with suppress(DriverError):
                async with in_order:
                    blobs = await self.pack(build, (tree[-1] for tree in trees))
                    for tree in trees:
                        await store(tree, blobs[tree[-1]])

        return prepare

    async def _stored(
        self, build: Build, part: SnapshotID, packed: ImportedLayer, parent: ChainID | None
    ) -> ImageLayer:
        own = chain_id(parent, packed.diff_id)
        await build.hold.add(layers=(own,))
        stored = await self._trees.store(part, packed, parent)
        build.layers[own] = ImageLayer(diff_id=packed.diff_id, chain_id=own, blob=packed.blob, size=stored.size)
        return build.layers[own]

    async def pack_image(self, build: Build, product: Product) -> Packed:
        """Write the blobs of a product's image."""
        image = product.image
        own = await self.pack(build, product.tree, product.latest_s)
        layers = tuple([own.get(part) or await self._known(build, ChainID(part)) for part in product.tree])
        made = [self._made(part, layer.diff_id) for part, layer in zip(product.tree, layers, strict=True)]
        steps = self.cached_steps(build, image.graph.vertices, own) if product.cache else ()
        if product.cache == "layers":
            steps = tuple(replace(step, readings={}) for step in steps if step.layers)
        if image.epoch_s is not None:
            steps = tuple(replace(step, made_at=min(step.made_at, image.epoch_s * SECOND_NS) or 1) for step in steps)
        body = with_layers(image.config, made, image.epoch_s, image.base_config, {FIELD: steps} if steps else {})
        parsed = parse_image_config(body)
        config = await self._content.add(body, DOCKER_CONFIG, build.hold)
        return Packed(product=product, config=config, parsed=parsed, layers=layers)

    async def stacked(self, build: Build, packed: Packed) -> AddImage:
        """Put each part into the layer store, on top of the previous ones. Return the command that adds the image."""
        check_config(packed.parsed, len(packed.layers))
        layers: list[ImageLayer] = []
        for part, one in zip(packed.product.tree, packed.layers, strict=True):
            parent = layers[-1].chain_id if layers else None
            own = chain_id(parent, one.diff_id)
            if own in build.layers:
                layers.append(build.layers[own])
            elif is_layer(part) or packed.product.latest_s is not None:
                layers.append(await self._content.unpack(one.blob, one.diff_id, parent, build.hold))
            else:
                layers.append(await self._stored(build, part, one, parent))
        now = self._context.clock.now_ns()
        add = add_image(packed.parsed, packed.config, tuple(layers), at=now, origin="build", manifest=None)
        return replace(add, build=build.reference)

    def cached_steps(
        self,
        build: Build,
        vertices: Iterable[Digest],
        packed: Mapping[SnapshotID, ImportedLayer],
        also: Collection[DiffID] = (),
    ) -> tuple[CachedStep, ...]:
        """Describe the steps among vertices for another engine, sorted by key. packed, also: the layers that go with
        them, of parts and of imported caches."""
        there = {layer.diff_id for layer in packed.values()}.union(also)
        found: dict[str, CachedStep] = {}
        for solved in filter(None, map(build.solved.get, vertices)):
            step = solved.step
            one = CachedStep(key=step.key, run=step.run, readings=solved.readings)
            written = [[part for part in tree if part in step.parts] for tree in step.outputs]
            imported = build.imported.get(step.key)
            if any(written) and all(part in packed for parts in written for part in parts):
                layers = tuple(tuple(packed[part].diff_id for part in parts) for parts in written)
                one = replace(one, layers=layers, made_at=self._made_at(step))
            elif not step.outputs and imported is not None and there.issuperset(imported.step.diff_ids):
                one = imported.step
            found[step.key] = one
        return tuple(found[key] for key in sorted(found))

    def _made(self, part: SnapshotID, diff_id: DiffID) -> Made:
        kept = self._context.views.steps.of_part(part)
        if kept is None:
            return Made(diff_id=diff_id, created_at=0 if is_layer(part) else self._context.clock.now_ns())
        return Made(diff_id=diff_id, created_at=self._made_at(kept.step), name=kept.step.name)

    def _made_at(self, step: Step) -> int:
        kept = self._context.views.steps.get(step.key)
        return step.made_at or (kept.created_at if kept is not None else self._context.clock.now_ns())

    async def _known(self, build: Build, part: ChainID) -> ImportedLayer:
        """Return a layer of one of the build's sources. A result from an earlier version may lie on any image."""
        others = (layer for image in self._context.views.images for layer in image.layers if layer.chain_id == part)
        layer = build.layers.get(part) or next(others, None)
        if layer is None:
            raise DriverError("export", f"layer {part} is not there any more", kind=ErrorKind.NOT_FOUND)
        await build.hold.add((layer.blob.digest,))
        return ImportedLayer(diff_id=layer.diff_id, blob=layer.blob)
