"""One request of a BuildKit client, from its checks to its response.

Owns the order: caches are imported, a frontend names the results, they are solved and attested, and then the outputs
and caches are written. A failed build writes its caches too. Source: moby/buildkit solver/llbsolver/solver.go.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.builder.build import Build
from engine.builder.cache.import_export import INLINE, CacheTransfers, check_cache_output
from engine.builder.concurrency import together
from engine.builder.decoding import run_decoder
from engine.builder.documents.attributes import check_file_output, ignored_attributes
from engine.builder.documents.frontend_results import images_of, platform_warning, refs_of, texts_of
from engine.builder.documents.manifests import Attestation
from engine.builder.documents.outputs import (
    FILES,
    STORED,
    Exporter,
    annotations_of,
    attestations_of,
    cache_output_of,
    invalid,
    output_of,
)
from engine.builder.documents.programs import SPDX
from engine.builder.documents.provenance import Invocation, Parameters, parameters_of, provenance
from engine.builder.exporters.file_outputs import FileExporter
from engine.builder.exporters.image import ImagePacker, Product
from engine.builder.exporters.image_outputs import BuildResults, ImageExporter
from engine.builder.server.bridge import BUNDLE, Bridge
from engine.builder.server.failed_step import FailedStepExporter
from engine.builder.solver.solver import SolveError, Solver
from engine.drivers.interfaces.build_trees import BuildTrees
from engine.formats.dockerfile.interface import BuiltImage, LintWarning
from engine.formats.llb.graph import Graph
from engine.formats.llb.operations import Platform
from engine.lib.clock import Clock
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.gocompat import json_matching
from engine.lib.rpc.grpc import Status
from engine.lib.rpc.messages import sorted_dict, to_value
from engine.lib.rpc.proto import buildkit_pb2 as pb

ATTESTATIONS_MAX = 100
ATTESTED_BYTES_MAX = 80 << 20
"""The limit for all attestations of a build."""
_PIECE_BYTES = 2 << 20


class _Statement(msgspec.Struct, frozen=True, rename="camel"):
    predicate_type: str
    predicate: msgspec.Raw


class JobDependencies(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of the builder that all jobs share."""

    clock: Clock
    trees: BuildTrees
    host: Platform
    solver: Solver
    caches: CacheTransfers
    packer: ImagePacker
    image_exporter: ImageExporter
    file_exporter: FileExporter
    failed_step_exporter: FailedStepExporter


class Job:
    """One `Solve` request, checked before anything is built.

    Raises:
        Rejected: The request cannot be fulfilled.
    """

    def __init__(self, dependencies: JobDependencies, request: pb.SolveRequest) -> None:
        if request.proxy_network:
            raise Rejected(Reason.NOT_IMPLEMENTED, "policies for the network traffic of steps are not supported")
        self._parts = dependencies
        self._request = request
        self._options = sorted_dict(request.frontend_attributes)
        exporters = tuple(to_value(exporter, Exporter) for exporter in request.exporters)
        if not exporters and request.exporter:
            exporters = (Exporter(type=request.exporter, attributes=sorted_dict(request.exporter_attributes)),)
        if (epoch := self._options.get("build-arg:SOURCE_DATE_EPOCH", "")).isdecimal():
            exporters = tuple(
                replace(exporter, attributes={"source-date-epoch": epoch, **exporter.attributes})
                for exporter in exporters
            )
        self._outputs = [output_of(exporter, number) for number, exporter in enumerate(exporters)]
        for exporter in exporters:
            check_file_output(exporter)
        self._cache_imports = [to_value(backend, Exporter) for backend in request.cache.imports]
        self._cache_outputs = [cache_output_of(to_value(backend, Exporter)) for backend in request.cache.exports]
        for cache_output in self._cache_outputs:
            check_cache_output(cache_output)
        caches = (*self._cache_imports, *(output.backend for output in self._cache_outputs))
        self._warnings = tuple(dict.fromkeys(ignored_attributes(exporters, caches)))
        self._separate_caches = [output for output in self._cache_outputs if output.backend.type != INLINE]
        self._saving = trio.Lock()
        self._saved = 0
        self._graphs: list[Graph] = []
        """The graphs of the results, once the frontend has named them."""
        attest = attestations_of(self._options)
        self._sbom = attest.get("sbom")
        self._provenance = parameters_of(attest["provenance"]) if "provenance" in attest else None
        self._started_at = self._parts.clock.now_ns()
        self._attested_bytes = 0
        self.names = tuple(str(name) for output in self._outputs for name in output.names)
        self.provenances: dict[str, bytes] = {}
        """The provenance for the history, by platform; "" for a single result."""

    async def run(self, build: Build, bridge: Bridge) -> Mapping[str, str]:
        """Return the response of the exporters. Raises Rejected, DriverError, SolveError, or a frontend's Status."""
        if self._warnings:
            async with build.vertex_progress("[internal] check the attributes", self._parts.clock) as progress:
                for warning in self._warnings:
                    progress.warn(LintWarning(short=warning))
        await self._parts.caches.load(build, self._cache_imports)
        bridge.on_failure = partial(self._salvage, build)
        try:
            products, response = await self._build_and_export(build, bridge)
        except SolveError as failed:
            raise await self._salvage(build, failed) from None
        except Rejected, DriverError, Status:
            with build.command.late_errors.delaying():
                await self._save_unfinished(build, self._graphs)
            raise
        for cache_output in self._separate_caches if products else ():
            response |= await self._parts.caches.save(build, cache_output, [product.tree for product in products])
        return response

    async def _build_and_export(self, build: Build, bridge: Bridge) -> tuple[list[Product], dict[str, str]]:
        result = await bridge.result_of(self._request)
        if self._request.internal and not self._outputs and result == pb.Result():
            return [], {}  # the client has only asked for the capabilities
        images = images_of(result, bridge.graph_of, self._parts.host)
        self._graphs = [image.graph for image in images]
        while True:  # An image that was finished before a withdrawal would not fit the others, or its own SBOM.
            withdrawals = build.imports.withdrawals.total()
            self._attested_bytes = 0
            products = await together(partial(self._product, build), images)
            attestations = [await self._attestations(build, bridge, result, image, images) for image in images]
            if build.imports.withdrawals.total() == withdrawals:
                break
        built = BuildResults(
            products=tuple(products), attestations=tuple(attestations), by_platform=result.HasField("refs")
        )
        await self._verify_platforms(build, result, images)
        response = texts_of(result, "frontend.")
        annotations = annotations_of(texts_of(result, "annotation"))
        for output in self._outputs:
            if output.kind in FILES:
                await self._parts.file_exporter.write(build, output, built)
                continue
            annotated = replace(output, annotations=annotations + output.annotations)
            is_last = output is self._outputs[-1] and not self._separate_caches
            response |= await self._parts.image_exporter.write(build, annotated, built, is_last=is_last)
        return products, response

    async def _salvage(self, build: Build, failed: SolveError) -> SolveError:
        """Keep what is still of use after a step has failed, and return the error for the client."""
        with build.command.late_errors.delaying():
            await self._save_unfinished(build, self._graphs or [failed.graph])
            return await self._parts.failed_step_exporter.with_image(build, failed)

    async def _save_unfinished(self, build: Build, graphs: Sequence[Graph]) -> None:
        """Export the caches, unless the build has done nothing since they were exported for another error."""
        async with self._saving:
            if (done := len(build.solved) + len(build.cache_mounts.named)) > self._saved:
                self._saved = done
                for cache_output in self._separate_caches:
                    await self._parts.caches.save_unfinished(build, cache_output, graphs)

    async def _verify_platforms(self, build: Build, result: pb.Result, images: Sequence[BuiltImage]) -> None:
        """Warn if a frontend has built for other platforms than it was asked to."""
        if not any(refs_of(result).values()):
            return
        # Older clients give their options only to the frontend.
        requested = self._options.get("platform") or build.options.get("platform", "")
        built = [image.platform for image in images]
        if warning := platform_warning(requested, built, self._parts.host, is_by_platform=result.HasField("refs")):
            async with build.vertex_progress("Verifying build result", self._parts.clock) as progress:
                progress.warn(LintWarning(short=warning))

    async def _product(self, build: Build, image: BuiltImage) -> Product:
        has_inline_cache = any(output.backend.type == INLINE for output in self._cache_outputs)
        is_stored = any(output.kind in STORED and not output.rewrite_times for output in self._outputs)
        tree = await self._parts.solver.solve(
            build, image.graph, self._parts.packer.layer_callback(build) if is_stored else None
        )
        return Product(image=image, tree=tree, cache="all" if has_inline_cache else "")

    async def _attestations(
        self, build: Build, bridge: Bridge, result: pb.Result, image: BuiltImage, images: Sequence[BuiltImage]
    ) -> tuple[Attestation, ...]:
        """Return those of the frontend, an SBOM if the frontend has made none, and the provenance."""
        declared = list(result.attestations.get(image.id, pb.Attestations()).attestations)
        if self._sbom is not None and not any(declaration.predicate_type == SPDX for declaration in declared):
            declared.append(await bridge.scanned(image, self._options, self._sbom))
        attestations: list[Attestation] = []
        for declaration in declared:
            attestations += await self._read(build, bridge, declaration, ATTESTATIONS_MAX - len(attestations))
        elsewhere = {digest for other in images for digest in other.graph.vertices} - image.graph.vertices.keys()
        invocation = Invocation(
            build_id=self._request.ref or build.build_id,
            frontend=build.frontend,
            options=build.options,
            graph=image.graph,
            sources=tuple((pin.vertex, pin.digest) for digest, pin in build.pins.items() if digest not in elsewhere),
            host=self._parts.host,
            started_at=self._started_at,
            finished_at=self._parts.clock.now_ns(),
        )
        # Version 0.2, because older clients read no other in the history.
        platform = image.id if result.HasField("refs") else ""
        self.provenances[platform] = provenance(invocation, Parameters(version="v0.2")).predicate
        return (*attestations, provenance(invocation, self._provenance)) if self._provenance else tuple(attestations)

    async def _read(self, build: Build, bridge: Bridge, declaration: pb.Attestation, at_most: int) -> list[Attestation]:
        """Return the predicate in a file, or the statements in a folder."""
        tree = await self._parts.solver.solve(build, bridge.graph_of(declaration.ref.id))
        is_bundle = declaration.kind == BUNDLE
        attestations = []
        files = await self._parts.trees.entries(tree, declaration.path, inside=is_bundle)
        self._attested_bytes += sum(file.size for file in files)
        if len(files) > at_most or self._attested_bytes > ATTESTED_BYTES_MAX:
            raise invalid(f"attestations are limited to {ATTESTATIONS_MAX} files and {ATTESTED_BYTES_MAX} bytes")
        for file in files:
            path = f"{declaration.path}/{file.path}" if is_bundle else declaration.path
            pieces = [
                await self._parts.trees.read(tree, (path,), start, _PIECE_BYTES)
                for start in range(0, file.size, _PIECE_BYTES)
            ]
            body = b"".join(piece.get(path, b"") for piece in pieces)
            attestations.append(await run_decoder(body, partial(_attestation, declaration, file.path, body)))
        if not attestations:
            raise invalid(
                f"the {'scanner' if declaration.predicate_type == SPDX else 'frontend'} has written no attestation"
            )
        return sorted(attestations, key=lambda attestation: not attestation.file.startswith("sbom."))


NewJob = Callable[[pb.SolveRequest], Job]


def _attestation(declaration: pb.Attestation, name: str, body: bytes) -> Attestation:
    try:
        if declaration.kind == BUNDLE:
            # The predicate is passed on as its bytes, so only the statement's own keys are matched.
            fields = json_matching.fold(msgspec.json.decode(body, type=dict[str, msgspec.Raw]), _Statement)
            statement = msgspec.json.decode(msgspec.json.encode(fields), type=_Statement)
        else:
            statement = _Statement(declaration.predicate_type, msgspec.json.decode(body or b"null", type=msgspec.Raw))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise invalid(f"cannot decode in-toto statement {name}: {error}") from error
    if declaration.predicate_type not in ("", statement.predicate_type):
        required = declaration.predicate_type
        raise invalid(f"bundle entry {statement.predicate_type} does not match required predicate type {required}")
    if statement.predicate_type.startswith("https://slsa.dev/provenance/"):
        raise invalid("provenance is attested by the engine, not by a frontend")
    return Attestation(
        predicate_type=statement.predicate_type,
        predicate=bytes(statement.predicate),
        file=name,
        is_default=declaration.metadata.get("inline-only") == b"true",
    )
