"""Makes images of the results of builds: the blobs of a tree's snapshots, a configuration, and layers in the store.

The build holds all of it, so what no image uses in the end is discarded. A plain image, its names and the build's end
are one transaction. image_outputs.py adds manifests and indexes.
"""

import hashlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Literal

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.builder.build import Step, refresh_times
from engine.aggregates.image.image import BUILD, AddImage, ImageLayer
from engine.aggregates.values.ids import ChainID, DiffID, Digest, ImageID
from engine.aggregates.values.image.descriptor import DOCKER_CONFIG, Descriptor
from engine.aggregates.values.image.layers import chain_id
from engine.aggregates.values.image.manifest import ImageConfig, parse_image_config
from engine.aggregates.values.image.reference import Reference
from engine.builder.build import Build
from engine.builder.concurrency import together
from engine.builder.content.stores import Content
from engine.builder.documents.cache_format import (
    FIELD,
    CachedOutput,
    CachedStep,
    distinct,
    outline_of,
    outputs_in_result,
    stack_digest,
)
from engine.builder.exporters.image_document import LayerInfo, with_layers
from engine.drivers.interfaces.build_trees import BuildTrees, SnapshotID, Tree, is_layer
from engine.drivers.interfaces.storage import StoredLayer, VerifiedLayer
from engine.eventlog.store import StateStore
from engine.formats.dockerfile.interface import BuiltImage
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError, ErrorKind
from engine.reactors.image.content.recorded_layers import record_of
from engine.reactors.image.pull import add_image, check_config
from engine.reactors.image.reactor import ImageReactor

QUICK_STEP_NS = SECOND_NS // 5
"""A step that took less time has written so little that starting a worker would be much of the cost of packing it."""
BATCH_MAX = 16
"""Snapshots of quick steps in one task."""
BACKLOG_MAX = 4
"""Snapshots of quick steps wait until there are this many, or until the export."""


class Product(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a build for one platform.

    Attributes:
        cache: The steps that its image lists for `--cache-from`: `all` (`--cache-to type=inline`), or those of its own
            `layers`, which tell nothing about the arguments of other stages.
        latest_s: Later times of files are replaced by this Unix time.
    """

    image: BuiltImage
    tree: Tree
    cache: Literal["", "all", "layers"] = ""
    latest_s: int | None = None


class PackedImage(msgspec.Struct, frozen=True, kw_only=True):
    """A product as blobs, with one layer for each snapshot of its tree."""

    product: Product
    config: Descriptor
    parsed: ImageConfig
    layers: tuple[VerifiedLayer, ...]


class ImagePacker:
    """Packs snapshots into layers and images. All methods raise DriverError or Rejected."""

    def __init__(self, store: StateStore, trees: BuildTrees, content: Content, images: ImageReactor) -> None:
        self._store = store
        self._trees = trees
        self._content = content
        self._registrar = images.registrar
        self._recorded = images.recorded_layers

    async def to_image(
        self,
        build: Build,
        product: Product,
        names: Sequence[Reference],
        *,
        is_last: bool = True,
        is_classic: bool = False,
    ) -> ImageID:
        """Add an image without a manifest.

        Args:
            build: Holds the blobs and layers.
            product: What the image contains.
            names: The image's tags.
            is_last: The build ends in the same transaction.
            is_classic: Record its base image as its parent. Docker's classic builder does that, and BuildKit does not.
        """
        async with build.vertex_progress("exporting to image", self._store.clock) as progress:
            with progress.action("exporting layers"):
                add_command = await self.store_layers(build, await self.pack_image(build, product))
                if is_classic:
                    add_command = replace(add_command, parent=self._named_base(product, add_command.image_id))
            with progress.action(f"writing image {add_command.image_id}"):
                build.images[add_command.image_id] = product.tree
                finished = build.finished(add_command.at)
                await self._registrar.add(
                    add_command, cause=build.cause, names=names, also=(finished,) if is_last else ()
                )
            progress.done(f"naming to {name}" for name in names)
        return add_command.image_id

    def _named_base(self, product: Product, image_id: ImageID) -> ImageID:
        """Return the id of the image in the last FROM, or "". One without a name belongs to the build cache."""
        base = self._store.views.images.get(f"sha256:{hashlib.sha256(product.image.base_config).hexdigest()}")
        if base is None or base.image_id == image_id or not self._store.views.images.names_of(base.image_id).all:
            return ImageID("")
        return base.image_id

    async def pack(
        self, build: Build, snapshots: Iterable[SnapshotID], latest_s: int | None = None
    ) -> dict[SnapshotID, VerifiedLayer]:
        """Write the blobs of those snapshots that steps wrote."""
        written = [snapshot for snapshot in dict.fromkeys(snapshots) if not is_layer(snapshot)]
        new = [snapshot for snapshot in written if (snapshot, latest_s) not in build.packed]
        small = [snapshot for snapshot in new if self._is_small(snapshot)]
        batches = [[snapshot] for snapshot in new if snapshot not in small]
        batches += [small[start : start + BATCH_MAX] for start in range(0, len(small), BATCH_MAX)]

        async def pack_batch(batch: list[SnapshotID]) -> None:
            blobs = await self._trees.pack(batch, build.hold.add, latest_s)
            build.packed.update(((snapshot, latest_s), blob) for snapshot, blob in zip(batch, blobs, strict=True))

        await together(pack_batch, batches)
        return {snapshot: build.packed[snapshot, latest_s] for snapshot in written}

    def _is_small(self, snapshot: SnapshotID) -> bool:
        result = self._store.views.steps.of_part(snapshot)
        return result is not None and result.step.duration_ns < QUICK_STEP_NS

    def layer_callback(self, build: Build) -> Callable[[Tree], Awaitable[None]]:
        """Return the solver's `on_layer` callback for one image.

        It packs the top snapshot of a tree while later steps run, and stores it if the layer below is known. It ignores
        errors, because the export meets them again.
        """
        chain_ids: dict[Tree, ChainID | None] = {(): None}
        backlog: list[Tree] = []
        in_order = trio.StrictFIFOLock()

        async def store_layer(tree: Tree, blob: VerifiedLayer) -> None:
            below = tree[:-1]
            if below and all(map(is_layer, below)):
                chain_ids[below] = ChainID(below[-1])
            if below in chain_ids:
                chain_ids[tree] = (await self._store_layer(build, tree[-1], blob, chain_ids[below])).chain_id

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
                        await store_layer(tree, blobs[tree[-1]])

        return prepare

    async def _store_layer(
        self, build: Build, snapshot: SnapshotID, packed: VerifiedLayer, parent: ChainID | None
    ) -> StoredLayer:
        layer_id = chain_id(parent, packed.diff_id)
        await build.hold.add(layers=(layer_id,))
        stored = await self._trees.store(snapshot, packed, parent)
        build.layers[layer_id] = record_of(stored)
        return stored

    async def pack_image(self, build: Build, product: Product) -> PackedImage:
        """Write the blobs of a product's image."""
        image = product.image
        written = await self.pack(build, product.tree, product.latest_s)
        in_result = sorted(output.digest for output in outputs_in_result(image.graph))
        inherited = {layer.chain_id: layer for vertex in in_result for layer in build.bases.layers.get(vertex, ())}
        layers = tuple(
            [
                written.get(snapshot) or await self._source_layer(build, ChainID(snapshot), inherited)
                for snapshot in product.tree
            ]
        )
        layer_infos = [
            self._layer_info(snapshot, layer.diff_id) for snapshot, layer in zip(product.tree, layers, strict=True)
        ]
        steps = self.cached_steps(build, image.graph.vertices, written) if product.cache else ()
        # Everybody who has the image can read these, so they lack the names and checksums of other stages' variables.
        steps = tuple(replace(step, outline=step.outline and replace(step.outline, settings={})) for step in steps)
        if product.cache == "layers":
            steps = tuple(replace(step, readings={}, outline=None) for step in steps if step.outputs)
        body = with_layers(image.config, layer_infos, image.epoch_s, image.base_config, {FIELD: steps} if steps else {})
        parsed = parse_image_config(body)
        config = await self._content.add(body, DOCKER_CONFIG, build.hold)
        return PackedImage(product=product, config=config, parsed=parsed, layers=layers)

    async def store_layers(self, build: Build, packed: PackedImage) -> AddImage:
        """Put each snapshot into the layer store, and return the command that adds the image."""
        check_config(packed.parsed, len(packed.layers))
        layers: list[StoredLayer] = []
        for snapshot, layer in zip(packed.product.tree, packed.layers, strict=True):
            parent = layers[-1].chain_id if layers else None
            layer_id = chain_id(parent, layer.diff_id)
            if layer_id in build.layers:
                size = build.layers[layer_id].size
                layers.append(StoredLayer(chain_id=layer_id, diff_id=layer.diff_id, size=size, content=layer))
            elif is_layer(snapshot) or packed.product.latest_s is not None:
                layers.append(await self._content.unpack(layer.blob, layer.diff_id, parent, build.hold))
            else:
                layers.append(await self._store_layer(build, snapshot, layer, parent))
        now = self._store.clock.now_ns()
        add = add_image(packed.parsed, packed.config, tuple(layers), at=now, origin=BUILD)
        return replace(add, build=build.reference)

    def cached_steps(
        self,
        build: Build,
        vertices: Iterable[Digest],
        packed: Mapping[SnapshotID, VerifiedLayer],
        imported_layers: Collection[DiffID] = (),
    ) -> tuple[CachedStep, ...]:
        """Describe the steps of a successful build for another engine, sorted by key.

        Args:
            build: The build that has solved the steps.
            vertices: The steps to describe.
            packed: The layers of snapshots that are exported with them.
            imported_layers: The layers of imported caches that are exported with them.
        """
        available = {layer.diff_id for layer in packed.values()}.union(imported_layers)
        refreshed_at = refresh_times(solved.step for solved in build.solved.values() if solved.step.ignores_cache)
        cached_steps = []
        for solved in filter(None, map(build.solved.get, vertices)):
            step = solved.step
            cached = CachedStep(key=step.key, run=step.run, made_at=step.made_at, readings=solved.readings)
            cached = replace(cached, outline=outline_of(step))
            if not_before := refreshed_at.get(step.refresh_key, step.not_before):
                cached = replace(cached, refresh_key=step.refresh_key, not_before=not_before)
            cached_steps.append(replace(cached, outputs=_cached_outputs(step, packed)))
            cached_steps += (
                replace(cached, outputs=imported.step.outputs)
                for imported in solved.imported
                if not step.outputs and available.issuperset(imported.step.diff_ids)
            )
        return distinct(cached_steps)

    def _layer_info(self, snapshot: SnapshotID, diff_id: DiffID) -> LayerInfo:
        entry = self._store.views.steps.of_part(snapshot)
        if entry is None:
            return LayerInfo(diff_id=diff_id, created_at=0 if is_layer(snapshot) else self._store.clock.now_ns())
        return LayerInfo(diff_id=diff_id, created_at=entry.step.made_at, name=entry.step.name)

    async def _source_layer(
        self, build: Build, snapshot: ChainID, inherited: Mapping[ChainID, ImageLayer]
    ) -> VerifiedLayer:
        """Return a layer of one of the build's sources. A result from an earlier version may lie on any image.

        The layers that are `inherited` from the base come first: an image in `COPY --from` may have other blobs.
        """
        others = (layer for image in self._store.views.images for layer in image.layers if layer.chain_id == snapshot)
        layer = inherited.get(snapshot) or build.layers.get(snapshot) or next(others, None)
        if layer is None:
            raise DriverError("export", f"layer {snapshot} no longer exists", kind=ErrorKind.NOT_FOUND)
        return (await self._recorded.verified(layer, build.hold)).content


def layer_names(tree: Tree, packed: Mapping[SnapshotID, VerifiedLayer]) -> list[str]:
    """Return the names that a tree's layers have on every engine, for `stack_digest`."""
    return [snapshot if is_layer(snapshot) else packed[snapshot].diff_id for snapshot in tree]


def _cached_outputs(step: Step, packed: Mapping[SnapshotID, VerifiedLayer]) -> dict[int, CachedOutput]:
    """Describe the outputs of a step whose layers are all exported."""
    outputs = {
        number: CachedOutput(
            layers=tuple(packed[snapshot].diff_id for snapshot in tree if snapshot in step.parts),
            stack=stack_digest(layer_names(tree, packed)),
        )
        for number, tree in enumerate(step.outputs)
        if all(is_layer(snapshot) or snapshot in packed for snapshot in tree)
    }
    return outputs if any(output.layers for output in outputs.values()) else {}
