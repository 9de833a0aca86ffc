"""Pulls images from a registry.

A pull records its beginning, fetches the manifest for the platform, and verifies the signature. It then downloads the
configuration, the layers and the attestations. Finally, one transaction records the image and its names. Until then,
the blobs and layers are protected (holds.py), so that a concurrent `docker rmi` cannot delete them.

Source: moby daemon/internal/distribution/pull_v2.go.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command
from engine.aggregates.image.image import (
    AddImage,
    BaseImage,
    ImageState,
    ImageStatus,
    RecordBaseImage,
    RecordSignature,
    RecordSource,
    with_blobs,
)
from engine.aggregates.image.transfer import ReportTransferDone
from engine.aggregates.values.ids import ChainID, Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor, descriptor_of
from engine.aggregates.values.image.layers import LAYERS_MAX, TOO_MANY_LAYERS, chain_ids
from engine.aggregates.values.image.manifest import (
    ImageConfig,
    ImageIndex,
    Manifest,
    check_layer_types,
    choose,
    parse_image_config,
    parse_manifest,
)
from engine.aggregates.values.image.platform import Platform, effective_platform, fallbacks
from engine.aggregates.values.image.reference import TAG, Reference
from engine.aggregates.values.image.target import NO_DOCUMENTS, Documents, StoredManifest
from engine.aggregates.values.sizes import check_texts
from engine.drivers.interfaces.registry import RemoteManifest
from engine.drivers.interfaces.storage import StoredLayer, chunks_of
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Yielding
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.image.requests import PullRequest
from engine.reactors.image import progress
from engine.reactors.image.attestations import AttestationPuller
from engine.reactors.image.content.downloads import Downloads
from engine.reactors.image.content.holds import Hold, Holds
from engine.reactors.image.content.layers import LayerFetch, layer_specs
from engine.reactors.image.content.leases import superseded
from engine.reactors.image.content.recorded_layers import RecordedLayers, record_of
from engine.reactors.image.content.transfers import Transfer, recorded_transfer
from engine.reactors.image.drivers import ImageDrivers
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.image.progress import Emit
from engine.reactors.image.registrar import ImageRegistrar

INDEX_LEVELS_MAX = 3
"""How many indexes may lead to a manifest. Those of authentik have another index for each platform."""


class RemoteDocuments(msgspec.Struct, frozen=True, kw_only=True):
    """The manifest, and the image index if there is one, that a registry returned for an image reference.

    Attributes:
        top: The document that the reference points to: an index or a manifest.
        index: The parsed `top`, if it is an index. If further indexes lead to the image, it also has the image's entry.
            Those are not stored.
        remote: The manifest of the selected image.
        manifest: The parsed `remote`.
        platform: The platform that the index states for the selected image; None without an index.
    """

    top: RemoteManifest
    index: ImageIndex | None
    remote: RemoteManifest
    manifest: Manifest
    platform: Platform | None = None

    @property
    def digests(self) -> tuple[Digest, Digest]:
        """The digest of the document that the reference points to, and the digest of the selected image's manifest.

        The two are equal unless the reference points to an index.
        """
        return self.top.descriptor.digest, self.remote.descriptor.digest

    def documents(self, attestations: Sequence[StoredManifest]) -> Documents:
        """Return the event log's descriptions of the index, the image manifest and the attestation manifests.

        Call this after their blobs have been stored.
        """
        manifests = (self.manifest.stored_as(self.remote.descriptor), *attestations)
        indexes = () if self.index is None else (self.index.stored_as(self.top.descriptor, manifests),)
        return Documents(indexes=indexes, manifests=manifests)


class RemoteImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image of which only the manifest and the configuration were fetched. It is not in the log."""

    request: PullRequest
    resolved: RemoteDocuments
    chain: tuple[ChainID, ...]

    @property
    def image_id(self) -> ImageID:
        return ImageID(self.resolved.manifest.config.digest)


class ImagePuller:
    """Pulls images from registries, and records the beginning and the result of each pull in the event log.

    Args:
        attestations: Downloads the attestations of an image. None if they are skipped, as in Docker's classic image
            store.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: ImageDrivers,
        downloads: Downloads,
        registrar: ImageRegistrar,
        holds: Holds,
        enforcer: PolicyEnforcer,
        attestations: AttestationPuller | None,
    ) -> None:
        self._store = store
        self._registry = drivers.registry
        self._blobs = drivers.blobs
        self._layers = drivers.layers
        self._rootfs = drivers.rootfs
        self._recorded = RecordedLayers(store.views.images, drivers.layers)
        self._downloads = downloads
        self._registrar = registrar
        self._holds = holds
        self._enforcer = enforcer
        self._attestations = attestations
        self._host = registrar.host

    async def pull(self, request: PullRequest, emit: Emit, cause: Cause) -> ImageID:
        """Pull an image, or with `all_tags` every tag of the repository, and return the id of the last one.

        Nothing is emitted before the registry has responded, so that an error is still an HTTP status. If the pull is
        cancelled, downloads that other pulls need continue.

        Raises:
            DriverError: The registry or the store has failed.
            Rejected: The image is invalid, not available for the platform, or forbidden by the image policy.
        """
        reference = request.reference
        await self._enforcer.check_pull(reference, cause)
        if not request.all_tags:
            image_id, has_changed = await self._pull_recorded(request, emit, cause)
        else:
            listed = await self._registry.tags(reference, request.credentials)
            tags = [tag async for tag in Yielding(listed) if TAG.fullmatch(tag)]
            if not tags:
                raise Rejected(Reason.NOT_FOUND, f"manifest for {reference.familiar} not found: no tags")
            has_changed = False
            for tag in tags:
                tag_request = replace(request, reference=replace(reference, tag=tag, digest=""))
                image_id, is_new = await self._pull_recorded(tag_request, emit, cause)
                has_changed = has_changed or is_new
        status = "Downloaded newer image for" if has_changed else "Image is up to date for"
        await emit(progress.status(f"Status: {status} {reference.familiar}"))
        return image_id

    async def look_up(self, request: PullRequest, hold: Hold, cause: Cause) -> RemoteImage:
        """Fetch and check an image's manifest and configuration, without downloading its layers.

        `hold` protects the configuration blob from garbage collection. The errors are the same as for `pull`.
        """
        await self._enforcer.check_pull(request.reference, cause)
        resolved = await self._resolve(request)
        await self._enforcer.verify(request.reference, resolved.digests, request.credentials, cause)
        await hold.add(blobs=(resolved.manifest.config.digest,))
        config = await self._fetch_config(request, resolved)
        self._check(request, resolved, config)
        return RemoteImage(request=request, resolved=resolved, chain=chain_ids(config.diff_ids))

    async def complete(self, image: RemoteImage, emit: Emit, cause: Cause) -> None:
        """Pull the image that `look_up` has found, even if its tag has moved since. Raises as `pull` does."""
        await self._pull_recorded(image.request, emit, cause, image.resolved)

    async def _pull_recorded(
        self, request: PullRequest, emit: Emit, cause: Cause, resolved: RemoteDocuments | None = None
    ) -> tuple[ImageID, bool]:
        """Execute one pull between its intent and its outcome in the log. Return the image, and whether it is new."""
        async with recorded_transfer(self._store, "pull", str(request.reference), cause) as transfer:
            return await self._pull(request, resolved or await self._resolve(request), emit, transfer, cause)

    async def _pull(
        self, request: PullRequest, resolved: RemoteDocuments, emit: Emit, transfer: Transfer, cause: Cause
    ) -> tuple[ImageID, bool]:
        reference = request.reference
        signature = await self._enforcer.verify(reference, resolved.digests, request.credentials, cause)
        repository = replace(reference, tag="", digest="")
        await emit(progress.status(f"Pulling from {reference.path}", reference.digest or reference.tag))
        async with self._holds.hold() as hold:
            image, former_target = await self._fetch_image(request, resolved, hold, transfer, emit)
            image_id = image.image_id
            digest = resolved.top.descriptor.digest
            documents = NO_DOCUMENTS if former_target else await self._store_documents(request, resolved, hold, emit)
            is_new = self._is_new(image_id, reference)
            lease_releases = superseded(self._store, "pull", str(reference))
            also: list[Command] = [
                ReportTransferDone(transfer_id=transfer.transfer_id, images=(image_id,)),
                *lease_releases,
            ]
            if signature is not None:
                also.insert(0, RecordSignature(image_id=image_id, signature=signature))
            if request.is_base:
                platform = request.platform or self._host
                base = BaseImage(reference=str(reference), platform=platform, digest=digest, fetched_at=image.at)
                also.insert(0, RecordBaseImage(image_id=image_id, base=base))
            else:  # The name may select another platform, and records the source only for that one.
                also.insert(0, RecordSource(image_id=image_id, reference=str(replace(repository, digest=digest))))
            tags = () if reference.digest else (reference,)
            await self._registrar.add(
                image,
                cause=transfer.cause,
                names=() if request.is_base else (*tags, replace(repository, digest=digest)),
                target=former_target or digest,
                documents=documents,
                also=also,
                is_requested=request.keeps_digest and bool(reference.digest),
            )
            if lease_releases:
                self._holds.request_collection()  # an earlier attempt may have fetched other content
        await emit(progress.status(f"Digest: {digest}"))
        if mismatch := _mismatch(request, image.platform, resolved.platform):  # A single manifest offers no choice.
            await emit(progress.status(f"WARNING: {mismatch}"))
        return image_id, is_new

    def _is_new(self, image_id: ImageID, reference: Reference) -> bool:
        """Whether the name did not have this image for any platform."""
        return str(reference) not in self._store.views.images.names_leading_to(image_id).all

    async def _resolve(self, request: PullRequest) -> RemoteDocuments:
        """Fetch the manifest; for an index, the one for the platform."""
        unchanged = await self._unchanged_manifest(request)
        top = remote = unchanged or await self._registry.manifest(request.reference, request.credentials)
        indexes: list[ImageIndex] = []
        platform = None
        parsed = parse_manifest(remote.body, remote.descriptor.media_type)
        while isinstance(parsed, ImageIndex):
            if len(indexes) == INDEX_LEVELS_MAX:
                raise Rejected(Reason.INVALID, f"image indexes are nested more than {INDEX_LEVELS_MAX} levels deep")
            indexes.append(parsed)
            chosen = choose(parsed, request.platform or self._host)
            platform = chosen.platform or platform
            inner = replace(request.reference, tag="", digest=chosen.descriptor.digest)
            stored = await self._stored_manifest(chosen.descriptor.digest) if unchanged else None
            remote = stored or await self._registry.manifest(inner, request.credentials)
            _check_size(chosen.descriptor, len(remote.body))
            parsed = parse_manifest(remote.body, remote.descriptor.media_type)
        index = indexes[0] if indexes else None
        if len(indexes) > 1:
            index = replace(indexes[0], entries=(*indexes[0].entries, replace(chosen, platform=platform)))
        return RemoteDocuments(top=top, index=index, remote=remote, manifest=parsed, platform=platform)

    async def _unchanged_manifest(self, request: PullRequest) -> RemoteManifest | None:
        """Return the stored manifest of a name, if the registry states a digest that an image has in its repository.

        Docker Hub counts every download of a manifest against its rate limit, but not the request for a digest.
        """
        reference = request.reference
        names = self._store.views.images.names_in(reference.repository)
        known = {name.digest for name in names if name.digest and reference.digest in ("", name.digest)}
        if not known:
            return None
        try:
            digest = await self._registry.manifest_digest(reference, request.credentials)
        except DriverError:
            return None  # The request for the manifest reports it, with the registry's message.
        return await self._stored_manifest(Digest(digest)) if digest in known else None

    async def _stored_manifest(self, digest: Digest) -> RemoteManifest | None:
        """Return a manifest or an index from the blob store; None if it is missing or damaged."""
        try:
            body = await self._blobs.read(digest)
        except DriverError:
            return None
        descriptor = descriptor_of(body, "")  # The parser finds the media type in the body.
        return RemoteManifest(descriptor=descriptor, body=body) if descriptor.digest == digest else None

    async def _fetch_image(
        self, request: PullRequest, resolved: RemoteDocuments, hold: Hold, transfer: Transfer, emit: Emit
    ) -> tuple[AddImage, Digest | None]:
        """Store the configuration and the layers.

        Returns:
            The command that adds the image. If the image was pushed from here or imported from Docker, it has its
            digest without the blobs that the manifest names. They are not fetched then, and the second value is the
            target to which that digest refers here.
        """
        manifest = resolved.manifest
        await hold.add(blobs=(*resolved.digests, manifest.config.digest, *(blob.digest for blob in manifest.layers)))
        exists = self._store.views.images.get(ImageID(manifest.config.digest)) is not None
        if not exists:
            await transfer.lease(self._holds, blobs=hold.blobs)
        config = await self._fetch_config(request, resolved)
        self._check(request, resolved, config)
        _check_labels(config)  # before the layers are downloaded
        specs = layer_specs(manifest.layers, config.diff_ids)
        await hold.add(layers=(layer.chain_id for layer in specs))
        existing = await self._find_complete(ImageID(manifest.config.digest), hold)
        top = resolved.top.descriptor.digest
        former_target = None
        if existing is not None and self._store.views.images.manifest(resolved.remote.descriptor.digest):
            recorded = with_blobs(existing.layers, manifest.layers)
            layers = await self._recorded.all_verified(recorded, hold, may_replace=False)
        elif existing is not None and resolved.index is None and existing.had_digest(top):
            layers = await self._recorded.all_verified(existing.layers, hold, may_replace=False)
            former_target = self._store.views.images.resolve_image(existing, top).target.digest
        else:
            await transfer.lease(self._holds, hold.blobs, hold.layers)
            fetch = LayerFetch(
                self._downloads,
                self._blobs,
                self._layers,
                reference=request.reference,
                credentials=request.credentials,
                emit=emit,
                stays_packed=request.stays_packed,
            )
            layers = await fetch.run(specs)
            for stated, layer in zip(manifest.layers, layers, strict=True):
                _check_size(stated, layer.content.blob.size)
        if not request.stays_packed:  # A build may have left some of the layers packed.
            await self._rootfs.unpack_lowers([layer.chain_id for layer in layers])
        return add_image(config, manifest.config, layers, at=self._store.clock.now_ns(), origin="pull"), former_target

    async def _store_documents(
        self, request: PullRequest, resolved: RemoteDocuments, hold: Hold, emit: Emit
    ) -> Documents:
        """Store the manifest, its index and its attestations. A build fetches no attestations of its base images."""
        for document in (resolved.remote, resolved.top):
            if not await self._blobs.has(document.descriptor.digest):
                await self._blobs.ingest(chunks_of(document.body), document.descriptor.digest)
        if resolved.index is None or self._attestations is None or request.is_base:
            return resolved.documents(())
        entries = [entry for entry in resolved.index.entries if entry.subject == resolved.remote.descriptor.digest]
        if request.attestations is not None:
            entries = [entry for entry in entries if entry.descriptor.digest in request.attestations]
        return resolved.documents(await self._attestations.pull(request, entries, hold, emit))

    async def _fetch_config(self, request: PullRequest, resolved: RemoteDocuments) -> ImageConfig:
        manifest = resolved.manifest
        if not await self._blobs.has(manifest.config.digest):
            await self._downloads.fetch(request.reference, manifest.config, request.credentials, is_layer=False)
        body = await self._blobs.read(manifest.config.digest)
        _check_size(manifest.config, len(body))
        return parse_image_config(body)

    def _check(self, request: PullRequest, resolved: RemoteDocuments, config: ImageConfig) -> None:
        check_config(config, len(resolved.manifest.layers))
        check_layer_types(resolved.manifest)
        if resolved.index is not None and (mismatch := _mismatch(request, config.platform, resolved.platform)):
            raise Rejected(Reason.NOT_FOUND, mismatch)

    async def _find_complete(self, image_id: ImageID, hold: Hold) -> ImageState | None:
        """Return the image if it already exists and is complete.

        Its content is held, because its blobs may differ from those of this pull.
        """
        state = self._store.views.images.get(image_id)
        if state is not None:
            await hold.add(state.blobs, state.chain)
            state = self._store.views.images.get(image_id)
        if state is None or state.status is not ImageStatus.READY:
            return None
        for chain_id in state.chain:
            if await self._layers.lookup(chain_id) is None:
                return None
        return state


def _mismatch(request: PullRequest, own: Platform, stated: Platform | None) -> str:
    """Return a message if an image is not for the requested platform, and otherwise ""."""
    platform = effective_platform(own, stated)
    if request.platform is None or request.is_preferred or platform.normalized in fallbacks(request.platform):
        return ""
    return (
        f"image with reference {request.reference.familiar} was found but its platform ({platform}) does not match "
        f"the specified platform ({request.platform})"
    )


def _check_size(descriptor: Descriptor, size: int) -> None:
    """Raise Rejected unless a descriptor states its blob's size. A manifest with a false one could not be pushed."""
    if descriptor.size != size:
        message = f"invalid manifest: the size of {descriptor.digest} is {size} bytes, not {descriptor.size}"
        raise Rejected(Reason.INVALID, message)


def check_config(config: ImageConfig, layers: int) -> None:
    """Raise Rejected unless the configuration is for Linux, and fits the number of layers."""
    if config.os != "linux":
        raise Rejected(Reason.INVALID, f'image for "{config.os}": operating system is not supported')
    if len(config.diff_ids) != layers:
        raise Rejected(Reason.INVALID, "layers from manifest don't match image configuration")
    if layers > LAYERS_MAX:
        raise Rejected(Reason.INVALID, TOO_MANY_LAYERS)


def _check_labels(config: ImageConfig) -> None:
    check_texts("the image's labels are", config.config.labels or {})


def add_image(
    config: ImageConfig,
    descriptor: Descriptor,
    layers: Sequence[StoredLayer],
    *,
    at: int,
    origin: str,
    parent: ImageID = ImageID(""),  # noqa: B008 - a constant of a NewType
) -> AddImage:
    """Return the command that records a new image in the event log. Its configuration and layers must be stored.

    Raises Rejected(INVALID) if its labels are too large.
    """
    if origin != "load":  # which is how existing images come from Docker or from a backup
        _check_labels(config)
    return AddImage(
        image_id=ImageID(descriptor.digest),
        at=at,
        platform=config.platform,
        created_at=config.created_at,
        layers=tuple(map(record_of, layers)),
        config=descriptor,
        labels=dict(config.config.labels or {}),
        parent=parent,
        origin=origin,
    )
