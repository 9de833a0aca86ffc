"""`--cache-from` and `--cache-to`: the cache of a build in an image, a registry, a folder, or GitHub Actions.

An import reads only the list of steps (engine/builder/documents/cache_format.py). The solver fetches the layers of a
step when it needs its files. An export lists all steps, with the layers of the result (`mode=min`) or of all stages
(`mode=max`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.ids import DiffID, Digest
from engine.aggregates.values.image.descriptor import OCI_MANIFEST, Descriptor, descriptor_of
from engine.aggregates.values.image.manifest import ATTESTATION, Manifest, descriptor, parse_manifest
from engine.aggregates.values.image.reference import parse
from engine.builder.build import Build
from engine.builder.concurrency import together
from engine.builder.content.actions_store import ActionsStore
from engine.builder.content.stores import ClientStore, Content, RegistryStore, Store, read_document
from engine.builder.documents.cache_format import CONFIG_TYPE, CacheConfig, RootFilesystem, parse_cache
from engine.builder.documents.manifests import layer_entry, rendered
from engine.builder.documents.outputs import CacheOutput, Exporter
from engine.builder.exporters.image import Exporters, Product
from engine.builder.results import Imported
from engine.builder.session.sessions import Sessions
from engine.drivers.interfaces.storage import ImportedLayer
from engine.errors import DriverError, Reason, Rejected
from engine.operations.context import EngineContext
from engine.operations.image.content.compression import Compression

INLINE = "inline"
PLACES = {"registry": "registry", "local": "client directory", "gha": "GitHub Actions Cache"}
"""The types of separate caches, with their words in the progress."""
MANIFESTS_MAX = 32


def check_cache_output(output: CacheOutput) -> None:
    """Raises Rejected for a cache that cannot be written."""
    if output.place.type not in (INLINE, *PLACES):
        raise _unknown(output.place)
    if output.place.type == "registry":
        parse(output.place.attributes.get("ref", ""))


class CacheTransfers:
    """Imports and exports the caches of builds."""

    def __init__(
        self, context: EngineContext, content: Content, sessions: Sessions, packer: Exporters, compression: Compression
    ) -> None:
        self._context = context
        self._content = content
        self._sessions = sessions
        self._packer = packer
        self._compression = compression

    async def _store(self, build: Build, place: Exporter) -> Store:
        given = place.attributes
        if place.type == "registry":
            name = parse(given.get("ref", "")).with_default_tag()
            credentials = await self._sessions.credentials(build, name)
            return RegistryStore(self._context.drivers.registry, name, credentials)
        if place.type == "local":
            session = await self._sessions.get(build.session)
            return ClientStore(session, f"local:{given.get('src') or given.get('dest')}", given.get("digest", ""))
        if place.type == "gha":
            return ActionsStore(self._context.drivers.registry, given, self._context.entropy.hex_id())
        raise _unknown(place)

    # -- importing -----------------------------------------------------------------------------------------------------

    async def load(self, build: Build, places: Iterable[Exporter]) -> None:
        """Let the build know the steps of caches. If one cannot be read, the client sees why, and the build goes on."""
        for place in places:
            given = place.attributes
            name = given.get("ref") or f"{place.type}:{given.get('digest') or given.get('scope', '')}"
            if repr(place) not in build.caches:
                build.caches.add(repr(place))
                with suppress(Rejected, DriverError):
                    async with build.showing(f"importing cache manifest from {name}", self._context.clock):
                        await self._load(build, place)

    async def _load(self, build: Build, place: Exporter) -> None:
        """An image that is here and has a cache spares the registry, as in dockerd. The classic builder, which has no
        session, never asks it."""
        store = await self._store(build, place)
        has_cache = False
        for image in self._images_named(place.attributes["ref"]) if place.type == "registry" else ():
            await build.hold.add(image.blobs)
            config = parse_cache(await self._content.blobs.read(Digest(image.image_id)))
            self._learn(build, store, config, [layer.blob for layer in image.layers])
            has_cache = has_cache or bool(config.steps) or not build.session
        if has_cache:
            return
        for manifest in await _manifests(store):
            self._learn(build, store, parse_cache(await read_document(store, manifest.config.digest)), manifest.layers)

    def _images_named(self, name: str) -> Sequence[ImageState]:
        """Return the local images of all platforms that a name stands for."""
        images = self._context.views.images
        image = images.lookup(name)
        return () if image is None else images.of_index(images.index_of(image, name)) or (image,)

    def _learn(self, build: Build, store: Store, config: CacheConfig, layers: Sequence[Descriptor]) -> None:
        """The first cache that has the files of a step is its source."""
        blobs = dict(zip(config.rootfs.diff_ids, layers, strict=False))
        fetch = partial(self._content.fetch, store, hold=build.hold)
        for step in config.steps:
            known = build.imported.get(step.key)
            if (known is None or not known.step.layers) and all(one in blobs for one in step.diff_ids):
                build.imported[step.key] = Imported(step=step, blobs=blobs, fetch=fetch)
                build.imported_readings |= step.readings

    # -- exporting -----------------------------------------------------------------------------------------------------

    async def save(self, build: Build, output: CacheOutput, products: Sequence[Product]) -> Mapping[str, str]:
        """Write a separate cache. Return the fields for the client's response. Raises Rejected or DriverError."""
        with suppress(*((Rejected, DriverError) if output.is_optional else ())):
            async with build.showing(f"exporting cache to {PLACES[output.place.type]}", self._context.clock) as shown:
                store = await self._store(build, output.place)
                with shown.action("sending cache export"):
                    body = await self._send(build, store, output, products)
                manifest = descriptor_of(body, OCI_MANIFEST)
                with shown.action(f"writing cache image manifest {manifest.digest}"):
                    await store.publish(manifest, body)
            if output.place.type == "local":
                return {"cache.manifest": msgspec.json.encode(descriptor(manifest)).decode()}
        return {}

    async def _send(self, build: Build, store: Store, output: CacheOutput, products: Sequence[Product]) -> bytes:
        """Write the blobs. Return their manifest."""
        vertices: list[Digest] = list(build.solved)
        steps = [build.solved[digest].step for digest in vertices]
        trees = [tree for step in steps for tree in step.outputs] if output.is_whole else [one.tree for one in products]
        packed = await self._packer.pack(build, (part for tree in trees for part in tree))
        here = {layer.diff_id: layer for layer in packed.values()}
        origins = {diff_id: one for one in build.imported.values() for diff_id in one.step.diff_ids}
        listed = self._packer.cached_steps(build, vertices, packed, origins.keys() if output.is_whole else ())

        async def send(diff_id: DiffID) -> Descriptor:
            """A layer from a cache is neither fetched nor compressed if the store has it."""
            origin, layer = origins.get(diff_id), here.get(diff_id)
            if origin is not None and not output.codec.is_forced and await store.has(origin.blobs[diff_id]):
                return origin.blobs[diff_id]
            if layer is None:
                layer = ImportedLayer(diff_id=diff_id, blob=origins[diff_id].blobs[diff_id])
                await origins[diff_id].fetch(layer.blob)
            blob = await self._compression.encoded(layer.blob, output.codec, build.hold)
            await self._content.send(store, blob)
            return blob

        diff_ids = tuple(dict.fromkeys(diff_id for step in listed for diff_id in step.diff_ids))
        layers = [layer_entry(blob, is_oci=True) for blob in await together(send, diff_ids)]
        document = msgspec.json.encode(CacheConfig(steps=listed, rootfs=RootFilesystem(diff_ids)))
        config = await self._content.add(document, CONFIG_TYPE, build.hold)
        await self._content.send(store, config)
        return rendered(OCI_MANIFEST, {"config": descriptor(config), "layers": layers})


async def _manifests(store: Store) -> list[Manifest]:
    """Return the manifest of a store's name, or those of all platforms."""
    top = parse_manifest(await store.manifest())
    if isinstance(top, Manifest):
        return [top]
    digests = [one.descriptor.digest for one in top.entries if one.platform and ATTESTATION not in one.annotations]
    found = map(parse_manifest, await together(store.manifest, digests[:MANIFESTS_MAX]))
    return [one for one in found if isinstance(one, Manifest)]


def _unknown(place: Exporter) -> Rejected:
    words = f'caches of the type "{place.type}" are not supported: use {", ".join(PLACES)} or {INLINE}'
    return Rejected(Reason.NOT_IMPLEMENTED, words)
