"""`--cache-from` and `--cache-to`: the cache of a build in an image, a registry, a folder, S3 or GitHub Actions.

An import reads only the list of steps (engine/builder/documents/cache_format.py). The solver fetches the layers of a
step when it needs its files. An export lists all steps, with the layers of the result (`mode=min`) or of all stages
(`mode=max`). Neither chooses between the results of a step: step_cache.py does.
"""

from collections.abc import AsyncIterator, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import DiffID, Digest
from engine.aggregates.values.image.descriptor import OCI_MANIFEST, Descriptor, descriptor_of
from engine.aggregates.values.image.manifest import ATTESTATION, Manifest, descriptor, parse_manifest
from engine.aggregates.values.image.reference import parse
from engine.builder.build import Build
from engine.builder.cache.mounts import CacheMounts
from engine.builder.concurrency import together
from engine.builder.content.actions_store import ActionsStore
from engine.builder.content.s3_store import open_s3_store, require_botocore
from engine.builder.content.stores import ClientStore, Content, RegistryStore, Store, read_document
from engine.builder.documents.cache_format import (
    CONFIG_TYPE,
    CacheConfig,
    CachedOutput,
    CachedStep,
    RootFilesystem,
    bounded,
    distinct,
    mount_key,
    outputs_in_result,
    parse_cache,
    stack_digest,
)
from engine.builder.documents.manifests import layer_entry, rendered
from engine.builder.documents.outputs import CacheOutput, Exporter
from engine.builder.documents.s3_options import s3_options_of
from engine.builder.exporters.image import ImagePacker
from engine.builder.progress import VertexProgress
from engine.builder.results import ImportedStep
from engine.builder.session.sessions import Sessions
from engine.drivers.interfaces.build_trees import Tree
from engine.drivers.interfaces.registry import Registry
from engine.drivers.interfaces.storage import VerifiedLayer
from engine.eventlog.store import StateStore
from engine.formats.llb.graph import Graph
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.reactors.image.reactor import ImageReactor

INLINE = "inline"
BACKENDS = {"registry": "registry", "local": "client directory", "gha": "GitHub Actions Cache", "s3": "Amazon S3"}
"""The types of separate caches, with their names in the progress."""
MANIFESTS_MAX = 32
OLD_EXPORT = "WARNING: ignoring a cache that Ishmael 0.4.0 or earlier has exported, whose layers may not fit together\n"


def check_cache_output(output: CacheOutput) -> None:
    """Raise Rejected for a cache that cannot be written."""
    if output.backend.type not in (INLINE, *BACKENDS):
        raise _unknown(output.backend)
    if output.backend.type == INLINE and output.has_mounts:
        raise Rejected(Reason.INVALID, f"an inline cache cannot have cache mounts: use {', '.join(BACKENDS)}")
    if output.backend.type == "registry":
        parse(output.backend.attributes.get("ref", ""))
    if output.backend.type == "s3":
        s3_options_of(output.backend.attributes)
        require_botocore()


class CacheTransfers:
    """Imports and exports the caches of builds."""

    def __init__(
        self,
        store: StateStore,
        registry: Registry,
        content: Content,
        sessions: Sessions,
        packer: ImagePacker,
        mounts: CacheMounts,
        images: ImageReactor,
    ) -> None:
        self._store = store
        self._registry = registry
        self._content = content
        self._sessions = sessions
        self._packer = packer
        self._mounts = mounts
        self._compression = images.compression
        self._enforcer = images.enforcer

    async def _open_remote(self, build: Build, backend: Exporter) -> Store:
        attributes = backend.attributes
        if backend.type == "registry":
            name = parse(attributes.get("ref", "")).with_default_tag()
            credentials = await self._sessions.credentials(build, name)
            return RegistryStore(self._registry, name, credentials)
        if backend.type == "local":
            session = await self._sessions.get(build.session)
            return ClientStore(
                session, f"local:{attributes.get('src') or attributes.get('dest')}", attributes.get("digest", "")
            )
        if backend.type == "gha":
            return ActionsStore(self._registry, attributes, self._store.entropy.hex_id())
        if backend.type == "s3":
            return await open_s3_store(self._registry, s3_options_of(attributes), self._store.clock)
        raise _unknown(backend)

    # -- importing -----------------------------------------------------------------------------------------------------

    async def load(self, build: Build, backends: Iterable[Exporter]) -> bool:
        """Import the steps of caches. If one cannot be read, the client sees why, and the build goes on.

        Returns:
            Whether one was ignored because it has the old format.
        """
        has_old_cache = False
        for backend in backends:
            attributes = backend.attributes
            place = "/".join(filter(None, map(attributes.get, ("digest", "scope", "bucket", "name"))))
            name = attributes.get("ref") or f"{backend.type}:{place}"
            if repr(backend) not in build.imports.caches:
                build.imports.caches.add(repr(backend))
                title = f"importing cache manifest from {name}"
                with suppress(Rejected, DriverError):
                    async with build.vertex_progress(title, self._store.clock) as progress:
                        if any([config.has_old_format async for config in self._load(build, backend, progress)]):
                            has_old_cache = True
                            progress.write(2, OLD_EXPORT.encode())
        return has_old_cache

    async def _load(self, build: Build, backend: Exporter, progress: VertexProgress) -> AsyncIterator[CacheConfig]:
        """Import one cache, and yield its configurations.

        A name stands for a local image and for the one in the registry, which may be newer. If the local one has a
        cache, the registry may fail, and is not asked for a name such as `app`, which only Docker can publish. The
        classic builder, which has no session, never asks it.
        """
        reference = parse(backend.attributes.get("ref", "")) if backend.type == "registry" else None
        if reference is not None:
            self._enforcer.check_cache(reference)
        remote = await self._open_remote(build, backend)
        has_local_cache = False
        for image in (
            self._store.views.images.images_of_name(backend.attributes["ref"]) if reference is not None else ()
        ):
            await build.hold.add(self._store.views.images.blobs_of(image))
            config = parse_cache(await self._content.blobs.read(Digest(image.image_id)))
            self._add_steps(build, self._steps_of(remote, config, [layer.blob for layer in image.layers]))
            has_local_cache = has_local_cache or bool(config.steps or config.has_old_format) or not build.session
            yield config
        if reference is not None and has_local_cache and (not build.session or "/" not in reference.familiar_name):
            return
        try:
            async for config, steps in self._read(remote):
                self._add_steps(build, steps)
                yield config
        except (Rejected, DriverError) as error:
            if not has_local_cache:
                raise
            progress.note(f"using only the local image: {error.message}")

    def _add_steps(self, build: Build, steps: Iterable[ImportedStep]) -> None:
        imports = build.imports
        now = self._store.clock.now_ns()
        for imported in steps:
            step = imported.step
            imports.results.setdefault(step.key, []).append(imported)
            imports.readings.update(step.readings)
            if step.refresh_key and imports.refreshed_at.get(step.refresh_key, 0) < step.not_before <= now:
                imports.refreshed_at[step.refresh_key] = step.not_before

    def _steps_of(self, remote: Store, config: CacheConfig, layers: Sequence[Descriptor]) -> list[ImportedStep]:
        """Return the steps of a cache."""
        blobs = dict(zip(config.rootfs.diff_ids, layers, strict=False))
        fetch = partial(self._content.fetch_layer, remote)
        return [ImportedStep(step=_limited_to(step, blobs), blobs=blobs, fetch=fetch) for step in bounded(config.steps)]

    async def _read(self, remote: Store) -> AsyncIterator[tuple[CacheConfig, list[ImportedStep]]]:
        """Yield the configuration and the steps in a store, for each of its platforms."""
        for manifest in await _manifests(remote):
            config = parse_cache(await read_document(remote, manifest.config.digest))
            yield config, self._steps_of(remote, config, manifest.layers)

    # -- exporting -----------------------------------------------------------------------------------------------------

    async def save(
        self, build: Build, output: CacheOutput, results: Sequence[Tree], *, has_failed: bool = False
    ) -> Mapping[str, str]:
        """Write a separate cache, and return the fields for the client's response.

        Args:
            build: The build that has solved the steps.
            output: Where to write, and how.
            results: The trees whose layers `mode=min` exports.
            has_failed: Only add results for the keys that the cache lacks, instead of replacing all.

        Raises:
            Rejected: The attributes are invalid.
            DriverError: The cache cannot be written.
        """
        with suppress(*((Rejected, DriverError) if output.is_optional else ())):
            async with build.vertex_progress(
                f"exporting cache to {BACKENDS[output.backend.type]}", self._store.clock
            ) as progress:
                remote = await self._open_remote(build, output.backend)
                with progress.action("sending cache export"):
                    body = await self._send(build, remote, output, results, progress, has_failed=has_failed)
                manifest = descriptor_of(body, OCI_MANIFEST)
                with progress.action(f"writing cache image manifest {manifest.digest}"):
                    await remote.publish(manifest, body)
            if output.backend.type == "local":
                return {"cache.manifest": msgspec.json.encode(descriptor(manifest)).decode()}
        return {}

    async def save_unfinished(self, build: Build, output: CacheOutput, graphs: Iterable[Graph]) -> None:
        """Add the finished steps of a failed build to a cache. Only the progress shows an error.

        The cache keeps all results that it has. `mode=min` exports only the layers that the
        results of the graphs would have had. A client updates the index of a folder only after a success, so such a
        cache is left out.
        """
        trees = [
            tree
            for graph in graphs
            for edge in outputs_in_result(graph)
            if (solved := build.solved.get(Digest(edge.digest)))
            for tree in solved.step.outputs[edge.index : edge.index + 1]
        ]
        if output.backend.type != "local":
            await self.save(build, replace(output, is_optional=True), trees, has_failed=True)

    async def _earlier_steps(self, remote: Store) -> list[ImportedStep]:
        """Return the steps in a store; none if it has no cache, or a damaged one."""
        try:
            return [imported async for _, steps in self._read(remote) for imported in steps]
        except Rejected:
            return []
        except DriverError as error:
            if error.kind not in (ErrorKind.NOT_FOUND, ErrorKind.INVALID):
                raise
            return []

    async def _send(
        self,
        build: Build,
        remote: Store,
        output: CacheOutput,
        results: Sequence[Tree],
        progress: VertexProgress,
        *,
        has_failed: bool,
    ) -> bytes:
        """Write the blobs. Return their manifest, without the layers of other builds whose blobs are unavailable."""
        earlier = await self._earlier_steps(remote) if has_failed else []
        all_trees = (tree for solved in build.solved.values() for tree in solved.step.outputs)
        trees = list(all_trees if output.is_max_mode else results)
        packed = await self._packer.pack(build, (snapshot for tree in trees for snapshot in tree))
        local_layers = {layer.diff_id: layer for layer in packed.values()}
        importers = (*build.command.builds, build)  # Its own caches win, because the others' sessions may have ended.
        imported = (entry for other in importers for entries in other.imports.results.values() for entry in entries)
        origins = {diff_id: origin for origin in imported for diff_id in origin.step.diff_ids}
        imported_layers = origins.keys() if output.is_max_mode else ()
        own_steps = [
            *self._packer.cached_steps(build, _vertices_without_rival(build, earlier), packed, imported_layers)
        ]
        mounts = set(build.cache_mounts.named if output.has_mounts else ())
        if has_failed:
            own_steps = [replace(step, is_provisional=True, refresh_key="", not_before=0) for step in own_steps]
            mounts -= build.cache_mounts.cleared
        own_steps += await self._mount_steps(build, mounts, local_layers)
        origins |= {diff_id: origin for origin in earlier for diff_id in origin.step.diff_ids}
        steps = distinct([*own_steps, *(origin.step for origin in earlier)])

        async def send(diff_id: DiffID) -> Descriptor | None:
            """Store a layer's blob, and return its descriptor.

            A layer from a cache is neither fetched nor compressed if the store has it. Each importer verifies it.
            """
            origin = origins.get(diff_id)
            layer = local_layers.get(diff_id)
            if origin is not None and not output.codec.is_forced and await remote.has(origin.blobs[diff_id]):
                return origin.blobs[diff_id]
            if layer is None:
                try:
                    layer = await origins[diff_id].fetch(origins[diff_id].blobs[diff_id], diff_id, build.hold)
                except DriverError as error:
                    progress.note(f"WARNING: leaving out a layer of an earlier cache: {error.message}")
                    return None
            blob = (await self._compression.encoded(layer, output.codec, build.hold)).blob
            await self._content.send(remote, blob)
            return blob

        wanted = tuple(dict.fromkeys(diff_id for step in steps for diff_id in step.diff_ids))
        sent = {diff_id: blob for diff_id, blob in zip(wanted, await together(send, wanted), strict=True) if blob}
        return await self._send_config(build, remote, steps, sent)

    async def _send_config(
        self, build: Build, remote: Store, steps: Iterable[CachedStep], sent: Mapping[DiffID, Descriptor]
    ) -> bytes:
        """Write the list of the steps, with only the layers that were sent. Return the cache's manifest."""
        cached_steps = tuple(_limited_to(step, sent.keys()) for step in steps)
        layers = [layer_entry(blob, is_oci=True) for blob in sent.values()]
        document = msgspec.json.encode(CacheConfig(steps=cached_steps, rootfs=RootFilesystem(tuple(sent))))
        config = await self._content.add(document, CONFIG_TYPE, build.hold)
        await self._content.send(remote, config)
        return rendered(OCI_MANIFEST, {"config": descriptor(config), "layers": layers})

    async def _mount_steps(
        self, build: Build, names: set[str], layers: dict[DiffID, VerifiedLayer]
    ) -> list[CachedStep]:
        """Return the entries for cache mounts, and add the layers of those that have changed to `layers`."""
        steps = []
        for name in sorted(names):
            mount = build.imported_mount(name)
            is_unchanged = mount is not None and name not in build.cache_mounts.mounted
            if not is_unchanged and (layer := await self._packed_mount(build, name)):
                layers[layer.diff_id] = layer
                files = CachedOutput(layers=(layer.diff_id,), stack=stack_digest((layer.diff_id,)))
                steps.append(CachedStep(key=mount_key(name), outputs={0: files}))
            elif mount is not None:
                steps.append(mount.step)
        return steps

    async def _packed_mount(self, build: Build, name: str) -> VerifiedLayer | None:
        """Return a cache mount as a layer. None if it is missing, in use, or changed by another build meanwhile."""
        snapshot = build.temporary_snapshot(self._store.entropy.hex_id())
        with suppress(DriverError):
            async with build.vertex_progress(f"packing the cache mount {name}", self._store.clock) as progress:
                if await self._mounts.copy(name, snapshot):
                    return (await self._packer.pack(build, (snapshot,)))[snapshot]
                progress.write(2, b"left out: this engine does not have it, or another step is using it\n")
        return None


def _vertices_without_rival(build: Build, earlier: Sequence[ImportedStep]) -> list[Digest]:
    """Return the solved vertices, except those of which a cache has another run, and those that depend on them.

    A run whose files the build has tried to get in vain does not count.
    """
    keys = {entry.step.key for entry in earlier if (entry.step.key, entry.step.run) not in build.imports.withdrawals}
    runs = {(entry.step.key, entry.step.run) for entry in earlier}
    left_out = build.with_dependents(
        digest
        for digest, solved in build.solved.items()
        if solved.step.key in keys and (solved.step.key, solved.step.run) not in runs
    )
    return [digest for digest in build.solved if digest not in left_out]


def _limited_to(step: CachedStep, available: Container[DiffID]) -> CachedStep:
    """Return the step, without its files if one of its layers is missing. It still gives the keys of later steps."""
    return step if all(diff_id in available for diff_id in step.diff_ids) else replace(step, outputs={})


async def _manifests(remote: Store) -> list[Manifest]:
    """Return the manifest of a store's name, or those of all platforms."""
    root = parse_manifest(await remote.manifest())
    if isinstance(root, Manifest):
        return [root]
    digests = [
        entry.descriptor.digest for entry in root.entries if entry.platform and ATTESTATION not in entry.annotations
    ]
    manifests = map(parse_manifest, await together(remote.manifest, digests[:MANIFESTS_MAX]))
    return [manifest for manifest in manifests if isinstance(manifest, Manifest)]


def _unknown(backend: Exporter) -> Rejected:
    message = f'caches of the type "{backend.type}" are not supported: use {", ".join(BACKENDS)} or {INLINE}'
    return Rejected(Reason.NOT_IMPLEMENTED, message)
