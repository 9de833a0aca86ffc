"""Fetches the sources of a graph: images itself, the other kinds through sessions.py and remote.py.

The key of a source depends only on its contents: an image's layers, or files. An image's configuration names its
layers, so those of a registry are fetched only when their files are needed. So is a URL with a checksum, or a commit.
"""

from collections.abc import Iterable
from functools import partial
from weakref import WeakKeyDictionary

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import IMAGE as IMAGE_AGGREGATE
from engine.aggregates.image.image import ImageLayer, ImageState, ImageStatus
from engine.aggregates.values.ids import ChainID, DiffID, Digest, ImageID
from engine.aggregates.values.image.manifest import Manifest, choose, parse_image_config, parse_manifest
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import Reference
from engine.aggregates.values.image.reference import parse as parse_reference
from engine.builder.build import Build
from engine.builder.concurrency import together
from engine.builder.content.stores import ClientStore, Content, read_document
from engine.builder.documents.redaction import hiding_url_secrets
from engine.builder.drivers import BuildDrivers
from engine.builder.progress import VertexProgress
from engine.builder.results import Deferred, ImportedStep, Pin, Result
from engine.builder.session.policy_sessions import allowed_source, check_meta_request, remote_meta
from engine.builder.session.sessions import Sessions, list_attribute
from engine.builder.sources.egress import guarding, would_admit
from engine.builder.sources.ignore_files import encoding_error
from engine.builder.sources.remote import RemoteSources, pinned_digest, url_of
from engine.drivers.interfaces.build_trees import Tree
from engine.drivers.interfaces.storage import StoredLayer, VerifiedLayer
from engine.eventlog.store import StateStore
from engine.formats.dockerfile.contexts import IGNORE_FILE
from engine.formats.dockerfile.interface import ImageQuery, ResolvedImage
from engine.formats.llb.graph import Vertex
from engine.formats.llb.graph import vertex as make_vertex
from engine.formats.llb.keys import source_ingredients
from engine.formats.llb.operations import NONE, Copy, FileAction, Source
from engine.formats.llb.operations import Platform as WirePlatform
from engine.formats.llb.source_policy import NotAnImageError
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.printable import without_url_secrets
from engine.lib.retries import reporting_retries_to
from engine.lib.rpc.messages import to_value
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.planning.image.requests import PullRequest
from engine.projections.images import Images
from engine.reactors.image.content.recorded_layers import record_of
from engine.reactors.image.progress import retry_text
from engine.reactors.image.pull import RemoteImage, check_config
from engine.reactors.image.reactor import ImageReactor

_ID = regexp.compile(r"[0-9a-f]{6,64}")
IMAGE, LAYOUT, LOCAL = "docker-image", "oci-layout", "local"
REMOTE = ("git", "http", "https")
_UNSUPPORTED_ATTRIBUTES = (
    "git.bundle git.checkoutbundle git.sig.pubkey http.sig.pubkey http.sig.signature local.metadatatransfer"
).split()
"""Ignoring one would skip a check, or give other files than were asked for."""
_GIT_CREDENTIALS = ("git.authheadersecret", "git.authtokensecret", "git.mountsshsock")
"""Clients leave these out when they ask what a reference is, and expect the same commit afterwards."""
INDEXES_MAX = 4
"""The deepest nesting of indexes in an OCI layout."""
SCRATCH = "docker.io/library/scratch:latest"


class Sources:
    """Fetches the sources of builds, after their policies have allowed them."""

    def __init__(
        self,
        store: StateStore,
        drivers: BuildDrivers,
        egress_list: str,
        images: ImageReactor,
        content: Content,
        sessions: Sessions,
        remote: RemoteSources,
    ) -> None:
        self._store = store
        self._drivers = drivers
        self._egress_list = egress_list
        self._images = images
        self._content = content
        self._trees = drivers.trees
        self._sessions = sessions
        self._remote = remote
        self._ignore_errors = WeakKeyDictionary[Build, str]()
        """The builds whose frontend has fetched an ignore file that cannot work, with the error."""

    async def fetch(self, vertex: Vertex, build: Build) -> Result:
        """Return the tree of a source. Raises Rejected or DriverError."""
        source = vertex.operation
        assert isinstance(source, Source), "the solver tells sources from steps"
        source = await self._apply_policy(source, vertex.platform, build)
        for attribute in _UNSUPPORTED_ATTRIBUTES:
            if source.attributes.get(attribute, "") not in ("", "false"):
                raise Rejected(Reason.NOT_IMPLEMENTED, f"sources with the attribute {attribute} are not supported")
        vertex = replace(vertex, operation=source)
        build.pins[vertex.digest] = Pin(vertex=vertex)
        kind, _, name = source.identifier.partition("://")
        if kind == IMAGE:
            return await self._image(name, source, build, vertex)
        if (layout := layout_of(source)) is not None:
            return await self._from_layout(name, layout, build, vertex)
        if kind == LOCAL and name in build.contexts:
            return await self._from_request(build.contexts[name], source, build)
        if kind in REMOTE:
            return await self._from_server(vertex, source, build)
        if kind == LOCAL:
            return await self._from_client(name, source, build, vertex)
        raise Rejected(Reason.NOT_IMPLEMENTED, f"sources of the kind {kind}:// are not supported")

    async def _from_server(self, vertex: Vertex, source: Source, build: Build) -> Result:
        """Fetch a repository or a URL; a pinned one only when its files are needed.

        One that the client has credentials for is fetched at once, because only its server can say whether they are
        valid. So is one that `builder.egress` forbids, which then fails whatever the cache has.
        """
        digest = "" if build.settings.is_classic else pinned_digest(source)
        is_deferred = (
            bool(digest)
            and await self._remote.is_anonymous(build, vertex)
            and await would_admit(self._drivers.egress, self._egress_list, url_of(source))
        )
        pinned_as = make_vertex(_without_credentials(source)).digest if is_deferred else ""

        async def fetch() -> Result:
            result, pin = await self._download(vertex, build)
            build.pins[vertex.digest] = replace(pin, vertex=vertex)
            return replace(result, pinned_as="" if pin.had_credentials else pinned_as)

        if not is_deferred:
            return await fetch()
        build.pins[vertex.digest] = Pin(vertex=vertex, digest=digest)
        return Result(outputs=((),), deferred=Deferred(fetch), pinned_as=pinned_as)

    async def _from_client(self, name: str, source: Source, build: Build, vertex: Vertex) -> Result:
        """Receive a folder, unless the build has an ignore file that cannot work.

        The image docker/dockerfile parses ignore files itself, and takes one that it cannot fetch for an empty one.
        Therefore not the transfer of such a file fails, but that of the context.
        """
        is_for_frontend = source.attributes.get("local.differ") == "none"
        if build in self._ignore_errors and not is_for_frontend:
            raise Rejected(Reason.INVALID, self._ignore_errors[build])
        result = await self._sessions.receive(build, name, vertex)
        if is_for_frontend:
            paths = [path for path in list_attribute(source, "local.followpaths") if path.endswith(IGNORE_FILE)]
            if error := await encoding_error(self._trees, result.outputs[0], paths):
                self._ignore_errors[build] = error
        return result

    async def _apply_policy(self, source: Source, platform: WirePlatform | None, build: Build) -> Source:
        with hiding_url_secrets():
            return await allowed_source(self._sessions, build, source, platform, partial(self._describe, build))

    async def _describe(self, build: Build, source: Source, request: pb.SourceMetaRequest) -> pb.SourceMetaResponse:
        """Tell a policy what a source resolves to."""
        check_meta_request(request)
        kind, _, name = source.identifier.partition("://")
        response = pb.SourceMetaResponse(source=request.source)
        async with build.vertex_progress(
            f"resolve {without_url_secrets(source.identifier)}", self._store.clock
        ) as progress:
            if kind in REMOTE:
                return remote_meta(source, (await self._download(make_vertex(source), build))[1], request)
            if kind in (IMAGE, LAYOUT):
                platform = to_value(request.platform, WirePlatform) if request.HasField("platform") else None
                query = ImageQuery(
                    reference=name,
                    platform=platform or build.settings.platform,
                    mode=request.mode,
                    name=request.name,
                    layout=layout_of(source),
                )
                image = await self._resolve(query, build, progress)
                response.image.CopyFrom(pb.ImageMeta(digest=image.digest, config=image.config))
        return response

    async def _download(self, vertex: Vertex, build: Build) -> tuple[Result, Pin]:
        """Fetch a repository or a URL, once for all builds of a command."""
        source = vertex.operation
        assert isinstance(source, Source), "only sources are fetched"
        key = make_vertex(_without_credentials(source)).digest
        downloads = build.command.downloads
        async with build.command.download_locks.hold(key):
            if key not in downloads:
                fetch = self._remote.check_out if source.identifier.startswith("git://") else self._remote.fetch_url
                progress = VertexProgress(build.progress, vertex.digest, self._store.clock)
                async with guarding(self._store, self._drivers.egress, self._egress_list, build, key) as guard:
                    with hiding_url_secrets(), reporting_retries_to(partial(_show_retry, progress)):
                        downloads[key] = await fetch(build, vertex, guard)
        return downloads[key]

    async def _from_request(self, tree: Tree, source: Source, build: Build) -> Result:
        """Return a context from the request, without the files that its `.dockerignore` excludes."""
        excluded = list_attribute(source, "local.excludepatterns")
        if not excluded:
            return Result(outputs=(tree,))
        snapshot = build.temporary_snapshot(self._store.entropy.hex_id())
        everything = Copy(
            src="/", dest="/", mode=NONE, timestamp=NONE, dir_contents=True, create_dest=True, exclude=excluded
        )
        await self._trees.edit(snapshot, (), [FileAction(input=NONE, copy=everything)], [tree])
        return Result(outputs=((snapshot,),))

    async def _image(self, name: str, source: Source, build: Build, vertex: Vertex) -> Result:
        # An image is identified by the contents of its layers: its manifest does not affect a step.
        if name == SCRATCH:
            return Result(outputs=((),), key=source_ingredients(vertex, "").key)
        platform = _image_platform(vertex.platform or build.settings.platform)
        progress = VertexProgress(build.progress, vertex.digest, self._store.clock)
        mode = source.attributes.get("image.resolvemode", "")
        image, digest = await self._find_image(name, build, platform, progress, mode)
        if isinstance(image, ImageState):
            await build.hold.add(self._store.views.images.blobs_of(image), image.chain)
            image, digest = await self._find_image(
                name, build, platform, progress, mode
            )  # a removal may have come first
        digest = digest or image.image_id
        expected = source.attributes.get("image.checksum", digest)
        if digest != expected:
            raise Rejected(
                Reason.INVALID, f"image digest {digest} for {name} does not match expected checksum {expected}"
            )
        build.keys[vertex.digest] = image.image_id
        result = _layers_result(build, vertex, image.chain, digest)
        if isinstance(image, RemoteImage):
            fetch_layers = partial(self._fetch_layers, image, build, vertex, progress, result)
            return replace(result, deferred=Deferred(fetch_layers))
        named = self._store.views.images.resolve_image(image, digest if digest != image.image_id else "", name)
        _record_layers(build, vertex, named.layers)
        return result

    async def _fetch_layers(
        self, image: RemoteImage, build: Build, vertex: Vertex, progress: VertexProgress, result: Result
    ) -> Result:
        """Pull an image that was only looked up, and return the `result` that has its layers."""
        await build.hold.add((blob.digest for blob in image.resolved.manifest.layers), image.chain)
        await self._images.complete(image, progress.transfer, build.cause)
        state = self._pulled(image.image_id, image.request)
        await build.hold.add(self._store.views.images.blobs_of(state))
        named = self._store.views.images.resolve_image(state, image.resolved.top.descriptor.digest)
        _record_layers(build, vertex, named.layers)
        return result

    async def _from_layout(self, name: str, layout: tuple[str, str], build: Build, vertex: Vertex) -> Result:
        # The layers belong to no image, so they are discarded after the build unless its result has them.
        layout_store, manifest, body = await self._in_layout(
            name, layout, build, vertex.platform or build.settings.platform
        )
        config = parse_image_config(body)
        check_config(config, len(manifest.layers))
        layers: list[StoredLayer] = []
        for blob, diff_id in zip(manifest.layers, config.diff_ids, strict=True):
            await self._content.fetch(layout_store, blob, build.hold)
            layers.append(
                await self._content.unpack(blob, diff_id, layers[-1].chain_id if layers else None, build.hold)
            )
        _record_layers(build, vertex, tuple(map(record_of, layers)))
        return _layers_result(build, vertex, tuple(layer.chain_id for layer in layers), parse_reference(name).digest)

    async def _in_layout(
        self, name: str, layout: tuple[str, str], build: Build, platform: WirePlatform
    ) -> tuple[ClientStore, Manifest, bytes]:
        """Return the store, the manifest and the configuration of an image whose name has a digest."""
        layout_store = ClientStore(await self._sessions.named(build, layout[0]), f"oci:{layout[1]}")
        digest: str = parse_reference(name).digest
        for _ in range(INDEXES_MAX):
            manifest = parse_manifest(await layout_store.manifest(digest))
            if isinstance(manifest, Manifest):
                return layout_store, manifest, await read_document(layout_store, manifest.config.digest)
            digest = choose(manifest, _image_platform(platform)).descriptor.digest
        raise Rejected(Reason.INVALID, f"{name} has too many nested indexes")

    async def cached_layers(
        self, build: Build, imported: ImportedStep, outputs: Iterable[int], name: str
    ) -> dict[int, tuple[VerifiedLayer, ...]]:
        """Return the verified layers of some outputs of an imported step. Raises DriverError."""

        async def fetch(diff_id: DiffID) -> VerifiedLayer:
            return await imported.fetch(imported.blobs[diff_id], diff_id, build.hold)

        async with build.vertex_progress(f"loading cached layers of {name}", self._store.clock):
            return {output: tuple(await together(fetch, imported.step.outputs[output].layers)) for output in outputs}

    async def resolve(self, query: ImageQuery, build: Build, progress: VertexProgress) -> ResolvedImage:
        """Return an image's configuration for a frontend. Raises Rejected or DriverError."""
        scheme = f"{LAYOUT if query.layout else IMAGE}://"
        layout_store = dict(zip(("oci.session", "oci.store"), query.layout or (), strict=False))
        source = await self._apply_policy(
            Source(identifier=scheme + query.reference, attributes=layout_store), query.platform, build
        )
        kind, _, name = source.identifier.partition("://")
        if kind not in (IMAGE, LAYOUT):
            raise NotAnImageError(query.reference, source)
        return await self._resolve(replace(query, reference=name, layout=layout_of(source)), build, progress)

    async def _resolve(self, query: ImageQuery, build: Build, progress: VertexProgress) -> ResolvedImage:
        name = query.reference
        if query.layout is not None:
            *_, config = await self._in_layout(name, query.layout, build, query.platform)
            return ResolvedImage(reference=name, digest=parse_reference(name).digest, config=config)
        image, digest = await self._find_image(name, build, _image_platform(query.platform), progress, query.mode)
        config = await self._content.blobs.read(Digest(image.image_id))
        return ResolvedImage(reference=name, digest=digest, config=config)

    async def _find_image(
        self, name: str, build: Build, platform: Platform, progress: VertexProgress, mode: str
    ) -> tuple[ImageState | RemoteImage, str]:
        """Return the image for a name, and its digest in the name's repository ("" if it was never in a registry).

        An image to which the user has given the name wins. Otherwise the registry decides. BuildKit's resolve `mode`
        `pull` asks the registry, for a digest only to verify a signature; the other modes mean the same here.
        """
        if mode not in ("", "default", "pull", "local"):
            raise Rejected(Reason.INVALID, f"invalid resolvemode: {mode}")
        reference = parse_reference(name).with_default_tag()
        pulls = mode == "pull" or build.settings.pull
        must_ask = pulls and not reference.digest
        image_id, digest = build.bases.resolved.get((name, platform, must_ask), (ImageID(""), ""))
        state = self._store.views.images.get(image_id)
        # An image that was only looked up may exist with other blobs, from another source.
        if state is not None and (not digest or state.had_digest(Digest(digest))):
            return state, digest
        image: ImageState | RemoteImage
        state = None if must_ask else self._local(name, platform)
        if state is not None and (not pulls or await self._images.enforcer.allows_use(name, state)):
            is_id = self._store.views.images.lookup(name) is None
            await self._images.enforcer.check_use(reference.familiar_name if is_id else name, state)
            image = state
            digest = _digest_in(self._store.views.images, state, reference)
        elif (remote := build.bases.remote.get((str(reference), platform))) is not None:
            image = remote
            digest = remote.resolved.top.descriptor.digest
        else:
            if not (must_ask or build.settings.is_classic):
                reference = self._pinned_to_local_index(reference, platform)
            current = await self._last_base(reference, build, platform, progress, must_ask)
            image, digest = current or await self._from_registry(reference, build, platform, progress, must_ask)
        build.bases.resolved[name, platform, must_ask] = image.image_id, digest
        await build.hold.add(blobs=(Digest(image.image_id),))  # from now on, it is not deleted to free space
        return image, digest

    def _pinned_to_local_index(self, reference: Reference, platform: Platform) -> Reference:
        """Add the digest of a local name's index, if that lists the platform.

        The tag may have moved in the registry, and the platforms of one build must not get different releases.
        """
        local = None if reference.digest else self._store.views.images.named(str(reference))
        if local is None or local.index is None:
            return reference
        listed = {entry.platform.normalized for entry in local.index.entries if entry.platform}
        return replace(reference, digest=local.target.digest) if platform.normalized in listed else reference

    async def _last_base(
        self, reference: Reference, build: Build, platform: Platform, progress: VertexProgress, must_ask: bool
    ) -> tuple[ImageState, str] | None:
        """Return what an earlier build has fetched, if the registry still has the same or cannot be reached."""
        last = self._store.views.images.last_base(reference, platform)
        if last is None or (build.settings.is_classic and not reference.digest):
            return None
        state, base = last
        await build.hold.add(blobs=(Digest(state.image_id),))
        if self._store.log.state(IMAGE_AGGREGATE, state.image_id).status is not ImageStatus.READY:
            return None  # a prune came before the hold
        if not await self._images.enforcer.allows_use(str(reference), state):
            return None
        if reference.digest:
            return state, base.digest
        credentials = await self._sessions.credentials(build, reference)
        try:
            digest = await self._drivers.registry.manifest_digest(reference, credentials)
        except DriverError as error:
            if error.kind is not ErrorKind.UNAVAILABLE or must_ask:
                return None  # the pull reports it, with the registry's message
            warning = f"WARNING: using the {reference.familiar} that an earlier build has fetched: {error.message}"
            progress.note(warning)
            return state, base.digest
        return (state, base.digest) if digest == base.digest else None

    async def _from_registry(
        self, reference: Reference, build: Build, platform: Platform, progress: VertexProgress, must_ask: bool
    ) -> tuple[ImageState | RemoteImage, str]:
        """Look an image up without its layers. The classic builder pulls it at once, because it gives it its name."""
        request = PullRequest(
            reference=reference,
            platform=platform,
            credentials=await self._sessions.credentials(build, reference),
            is_preferred=True,
            is_base=not build.settings.is_classic,
            # Without a cache a step will run on it, and unpacking during the download is faster.
            stays_packed=any(other.imports.results for other in build.command.builds),
        )

        try:
            with reporting_retries_to(partial(_show_retry, progress)):
                if build.settings.is_classic:
                    state = self._pulled(await self._images.pull(request, progress.transfer, build.cause), request)
                    return state, _digest_in(self._store.views.images, state, reference)
                image = await self._images.look_up(request, build.hold, build.cause)
        except DriverError as error:
            if must_ask or self._store.views.images.lookup(str(reference)) is None:
                raise
            raise DriverError("pull", f"the local image has no {platform}: {error.message}", kind=error.kind) from error
        digest = image.resolved.top.descriptor.digest
        for name in (reference, replace(reference, digest=digest)):  # a frontend adds the digest in its graph
            build.bases.remote[str(name), platform] = image
        return image, digest

    def _pulled(self, image_id: ImageID, request: PullRequest) -> ImageState:
        state = self._store.views.images.get(image_id)
        if state is None:
            raise Rejected(Reason.NOT_FOUND, f"No such image: {request.reference}")
        return state

    def _local(self, name: str, platform: Platform) -> ImageState | None:
        images = self._store.views.images
        if images.lookup(name) is None:
            # `FROM 3fe9a1c2`: an id looks like a name on Docker Hub.
            name = parse_reference(name).familiar_name
            if not _ID.fullmatch(name):
                return None
        try:
            image = images.resolve(name, platform).image
        except Rejected:
            return None
        return image if image.status is ImageStatus.READY else None


def layout_of(source: Source) -> tuple[str, str] | None:
    """Return (session, store) of a source in an OCI layout of the client."""
    if not source.identifier.startswith(f"{LAYOUT}://"):
        return None
    return source.attributes.get("oci.session", ""), source.attributes.get("oci.store", "")


def _without_credentials(source: Source) -> Source:
    attributes = {name: value for name, value in source.attributes.items() if name not in _GIT_CREDENTIALS}
    return replace(source, attributes=attributes)


async def _show_retry(progress: VertexProgress, reason: str, delay_s: float) -> bool:
    progress.note(retry_text(without_url_secrets(reason), delay_s))
    await trio.lowlevel.checkpoint()
    return True


def _record_layers(build: Build, vertex: Vertex, layers: tuple[ImageLayer, ...]) -> None:
    build.bases.layers[vertex.digest] = layers
    build.layers |= {layer.chain_id: layer for layer in layers}


def _layers_result(build: Build, vertex: Vertex, chain: tuple[ChainID, ...], digest: str) -> Result:
    chain = chain[: _layer_limit(vertex, len(chain))]
    build.pins[vertex.digest] = Pin(vertex=vertex, digest=digest)
    return Result(outputs=(chain,), key=source_ingredients(vertex, chain[-1] if chain else "").key)


def _layer_limit(vertex: Vertex, layer_count: int) -> int:
    """Return how many of an image's layers the source asks for, from the lowest. Raises Rejected(INVALID)."""
    assert isinstance(vertex.operation, Source), "only sources have layers of images"
    limit = vertex.operation.attributes.get("oci.layerlimit" if layout_of(vertex.operation) else "image.layerlimit")
    if limit is None:
        return layer_count
    if not regexp.fullmatch(r"[1-9][0-9]{0,8}", limit):
        raise Rejected(Reason.INVALID, f"invalid layer limit {limit}")
    if int(limit) > layer_count:
        raise Rejected(
            Reason.INVALID, f"layer limit {limit} is greater than the number of layers in the image {layer_count}"
        )
    return int(limit)


def _image_platform(platform: WirePlatform) -> Platform:
    return Platform(os=platform.os or "linux", architecture=platform.architecture, variant=platform.variant)


def _digest_in(images: Images, state: ImageState, reference: Reference) -> str:
    """Return the digest that a name's index or manifest has in its repository; "" if it was never there.

    Other digests of the image do not count, because they may stand for other blobs.
    """
    if reference.digest:
        return reference.digest
    prefix = f"{reference.repository}@"
    names = (name for name in images.names_leading_to(state.image_id).digests if name.startswith(prefix))
    digests = {images.resolve(name).target.digest: name.removeprefix(prefix) for name in names}
    named = images.resolve_image(state, str(reference))
    return digests.get(named.target.digest) or digests.get(named.digest, "")
