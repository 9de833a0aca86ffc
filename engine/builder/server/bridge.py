"""`LLBBridge`: the calls with which a client, or the image of a frontend, decides what a build is to build.

A bridge belongs to one caller in one build, and knows only the references that it gave out. It offers nothing that a
Dockerfile could not do: graphs are solved with the build's entitlements, and only the client can start containers.
Source: moby/buildkit frontend/gateway/gateway.go.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

import msgspec
import trio

from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.cache.import_export import CacheTransfers
from engine.builder.concurrency import Future, together
from engine.builder.decoding import REQUEST_BYTES_MAX, read_graph, read_request, run_decoder
from engine.builder.documents.frontend_results import refs_of, result_of
from engine.builder.documents.outputs import Exporter, attestations_of, invalid
from engine.builder.documents.programs import SPDX, scan
from engine.builder.frontends.builtin import FrontendRunner
from engine.builder.frontends.gateway import Gateway
from engine.builder.progress import VertexWarning
from engine.builder.server.containers import ContainerDependencies, Containers
from engine.builder.server.statuses import status_of_failure, step_detail
from engine.builder.session.policy_sessions import check_meta_request, remote_meta
from engine.builder.session.sessions import bare_id, check_named, is_named
from engine.builder.solver.executor import FailedProcess, ProcessFailedError
from engine.builder.solver.solver import SolveError, Solver
from engine.builder.sources.sources import IMAGE, LAYOUT, REMOTE, layout_of
from engine.builder.worker import Worker
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.formats.dockerfile.frontend import is_builtin
from engine.formats.dockerfile.interface import (
    DOCKERFILE,
    BuiltImage,
    DockerfileError,
    ExternalFrontend,
    ImageQuery,
    LintWarning,
    Request,
    ResolvedImage,
    Unresolved,
)
from engine.formats.llb.graph import Graph, Range, SourceFile, to_definition, with_sources
from engine.formats.llb.operations import Exec, Platform, Source, Stat
from engine.formats.llb.source_policy import NotAnImageError, Policy, checked, read_policies
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, Reason, Rejected, describe_unexpected
from engine.lib.printable import printable_lines
from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Call, Status
from engine.lib.rpc.messages import encode, sorted_dict, to_message, to_value
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.lib.rpc.proto import llb_pb2

_bugs = Bulkhead("a call of a BuildKit client")
GATEWAY = "gateway.v0"
"""Runs the frontend in the option `source`."""
BUNDLE = 1
"""The kind of attestation that is a folder of statements."""
FRONTENDS_MAX = 16
"""Images of frontends that run at once in one build: they can call each other."""
_VERTEX_BYTES = 2 << 10
GRAPH_BYTES_MAX = 256 << 20
"""The limit for all graphs to which one build has references."""
FRONTEND_CAPABILITIES = (
    "solve.base resolveimage resolveimage.resolvemode readfile return returnmap proto.refarray "
    "reference.output frontend.inputs frontend.caps gateway.solve.metadata gateway.solve.evaluate gateway.evaluate "
    "gateway.warnings source.metaresolver readdir statfile importcaches reference.attestations "
    "gateway.exec gateway.exec.extrahosts gateway.exec.secretenv gateway.exec.signals"
).split()
GRAPH_CAPABILITIES = (
    "source.image source.image.resolvemode source.local source.local.unique source.local.sessionid "
    "source.local.includepatterns source.local.followpaths source.local.excludepatterns source.local.sharedkeyhint "
    "source.http source.http.checksum source.http.perm soruce.http.uidgid "
    "exec.meta.base exec.meta.network exec.meta.proxyenv exec.meta.setsdefaultpath exec.meta.security exec.meta.ulimit "
    "exec.meta.cgroup.parent exec.meta.linux.resources exec.mount.bind exec.mount.bind.readwrite-nooutput "
    "exec.mount.cache exec.mount.cache.sharing exec.mount.selector exec.mount.tmpfs exec.mount.tmpfs.size "
    "exec.mount.secret exec.mount.ssh exec.cgroup exec.secretenv exec.validexitcode file.base file.rm.wildcard "
    "file.copy.includeexcludepatterns file.copy.requiredpaths file.copy.alwaysreplaceexistingdestpaths "
    "file.copy.modestring file.symlink.create constraints platform meta.ignorecache meta.description "
    "mergeop diffop exporter.multiple exporter.image.annotations exporter.image.attestations "
    "exporter.sourcedateepoch source.ocilayout source.buildop.llbfilename source.local.differ source.policy "
    "source.git source.git.keepgitdir source.git.fullurl source.git.httpauth source.git.mountsshsock source.git.subdir "
    "source.git.checksum source.git.skipsubmodules source.git.mtime source.http.auth source.http.header "
    "source.image.checksum source.image.layerlimit source.git.knownsshhosts passthroughop exec.mount.cache.content "
    "file.rm.nofollowsymlink source.git.fetchbycommit exec.meta.cdi "
    "exec.meta.removemountstubs.recursive source.policy.session gc.freespacefilter cache.gha cache.s3 cache.azblob"
).split()
"""buildx drops a cache silently unless its type is named here. With `cache.azblob` it passes on the engine's
refusal. `soruce` is BuildKit's spelling. docs/internals/design/build.md lists the missing capabilities."""


class BridgeDependencies(msgspec.Struct, frozen=True, kw_only=True):
    """The components that answer the calls of a bridge."""

    worker: Worker
    frontend: FrontendRunner
    gateway: Gateway
    solver: Solver
    caches: CacheTransfers
    trees: BuildTrees
    entropy: Entropy
    containers: ContainerDependencies


class Bridge:
    """Answers the `LLBBridge` calls of one caller in one build.

    Args:
        inputs: The graphs that the caller can ask for, by name.
        is_image: The caller is a frontend's image, and not the client.
    """

    def __init__(
        self, dependencies: BridgeDependencies, build: Build, inputs: Mapping[str, bytes], *, is_image: bool = False
    ) -> None:
        self._is_image = is_image
        self._dependencies = dependencies
        self._build = build
        self._inputs = inputs
        self._graphs: dict[str, Graph] = {}
        """The graphs by reference. A graph is solved when its files are needed."""
        self._failed_trees: dict[str, Tree] = {}
        """The files of the mounts of failed steps, by reference."""
        self._containers = Containers(dependencies.containers, build, self._tree)
        self._returned: Future[pb.ReturnRequest] = Future()
        self._is_open = trio.Event()
        self._is_closed = False
        self._calls: dict[trio.CancelScope, trio.Event] = {}
        self._reading = trio.CapacityLimiter(4)
        self.on_failure: Callable[[SolveError], Awaitable[SolveError]] | None = None
        """Gets the error of a step before the caller does, who then waits only five seconds for the build's end."""

    async def result_of(self, request: pb.SolveRequest) -> pb.Result:
        """Return what to export: the client's graph, a frontend's result, or the one that the client returns."""
        self._is_open.set()
        if request.HasField("definition"):
            return pb.Result(ref=self._refer(await self._graph(request.definition)))
        if request.frontend:
            return await self._frontend(request.frontend, request.frontend_attributes, request.frontend_inputs)
        return _returned(await self._returned.get())

    def reads_from(self, session_id: str) -> bool:
        """Return whether the build may read from this session of another build."""
        build = self._build
        return bare_id(session_id) in build.named_sessions or any(
            other.session == session_id and vertex not in other.input_vertices
            for vertex in build.input_vertices
            for other in build.builds_with(vertex)
        )

    def graph_of(self, ref: str) -> Graph:
        """Return an empty graph for "". Raises Rejected(NOT_FOUND)."""
        if ref and ref not in self._graphs:
            raise Rejected(Reason.NOT_FOUND, f"no such ref: {ref}")
        return self._graphs.get(ref, Graph())

    async def scanned(
        self, image: BuiltImage, options: Mapping[str, str], parameters: Mapping[str, str]
    ) -> pb.Attestation:
        """Return the SBOM of an image, which is not solved yet."""
        request = Request(options=options, session=self._build.session, platform=self._dependencies.worker.platform)
        scanning = scan(request, parameters, image.id, image.graph, image.scanned)
        ref = self._refer(await self._dependencies.frontend.answer(self._build, scanning))
        return pb.Attestation(kind=BUNDLE, ref=ref, predicate_type=SPDX, metadata={"reason": b"sbom"})

    async def answer(self, call: Call) -> bytes | None:
        """Serve a call of one of METHODS. Raises Status, Rejected, DriverError or SolveError."""
        scope = trio.CancelScope()
        self._calls[scope] = trio.Event()
        try:
            with scope:
                if not self._is_closed:
                    await self._is_open.wait()
                    return await self._dispatch(call)
        finally:
            self._calls.pop(scope).set()
        raise Status(grpc.CANCELLED, "the build has ended")

    async def _dispatch(self, call: Call) -> bytes | None:
        try:
            return await METHODS[call.method](self, call)
        except SolveError as failed:
            if self.on_failure is None:
                raise
            process = failed.error.process if isinstance(failed.error, ProcessFailedError) else None
            explained = await self.on_failure(failed)
            step = self._describe_failure(process) if process and process.command is self._build.command else b""
            raise status_of_failure(explained.error, explained.excerpts, step) from None

    def _describe_failure(self, process: FailedProcess) -> bytes:
        """Return the detail of an error with which the client can start a container in the failed step."""
        references = {tree: self._dependencies.entropy.hex_id() for tree in (*process.before, *process.after) if tree}
        self._failed_trees |= {reference: tree for tree, reference in references.items()}
        before = [references.get(tree or (), "") for tree in process.before]
        after = [references.get(tree or (), "") for tree in process.after]
        return step_detail(process.operation, before, after)

    async def aclose(self) -> None:
        """End all calls before the build ends, because what they hold is released then."""
        self._is_closed = True
        with trio.CancelScope(shield=True):
            for scope, ended in list(self._calls.items()):
                scope.cancel()
                await ended.wait()

    # -- frontends -----------------------------------------------------------------------------------------------------

    async def _frontend(self, frontend: str, options: Mapping[str, str], inputs: Mapping[str, bytes]) -> pb.Result:
        options = sorted_dict(options)
        inputs = sorted_dict(inputs)
        build = self._build
        source = options.get("source", "")
        if frontend not in (DOCKERFILE, GATEWAY):
            raise invalid(f"invalid frontend: {frontend}")
        if not all(inputs.values()):
            raise invalid("invalid nil input definition to definition op")
        graphs = {name: await self._graph(body) for name, body in inputs.items()}
        request = Request(
            options=options, session=build.session, platform=self._dependencies.worker.platform, inputs=graphs
        )
        if not self._is_image:
            build.frontend = frontend
            build.options = options
            build.input_vertices.update(*(graph.vertices for graph in graphs.values()))
            build.command.add_steps(build, build.input_vertices)
        self._admit_sessions(value for name, value in options.items() if name.startswith("local-sessionid:"))
        names = [name for name in options.get("cache-from", "").split(",") if name]
        await self._import_caches([Exporter(type="registry", attributes={"ref": name}) for name in names])
        if frontend == GATEWAY and source != DOCKERFILE and not is_builtin(source):
            return await self._run_image(request, inputs)
        outcome = await self._dependencies.frontend.run(build, request)
        if isinstance(outcome, ExternalFrontend):
            return await self._forward(outcome, inputs)
        sbom = attestations_of(options).get("sbom")
        result = result_of(outcome, self._refer)
        if sbom is not None:
            for image in outcome.images:
                result.attestations[image.id].attestations.append(await self.scanned(image, options, sbom))
        return result

    async def _forward(self, frontend: ExternalFrontend, inputs: Mapping[str, bytes]) -> pb.Result:
        """Run the frontend that a Dockerfile names. If it cannot be started, the error shows that line."""
        try:
            return await self._frontend(GATEWAY, frontend.options, inputs)
        except DockerfileError:
            raise
        except Rejected as error:
            if frontend.directive is None or error.reason is Reason.NOT_IMPLEMENTED:
                raise
            raise DockerfileError(error.message, (frontend.directive.ranges,), frontend.directive.file) from error

    async def _run_image(self, request: Request, inputs: Mapping[str, bytes]) -> pb.Result:
        if self._build.running_frontends >= FRONTENDS_MAX:
            raise invalid(f"more than {FRONTENDS_MAX} frontends run at once")
        inner = Bridge(self._dependencies, self._build, inputs, is_image=True)
        inner._is_open.set()
        serve = grpc.server(dict.fromkeys(METHODS, inner.answer), status_of)
        self._build.running_frontends += 1
        try:
            exit_code = await self._dependencies.gateway.run(self._build, request, serve)
        finally:
            self._build.running_frontends -= 1
        result = _returned(returned) if (returned := inner._returned.result_or_none) else None
        if exit_code or result is None:
            message = f"the frontend {request.options['source']} ended without a result: exit code: {exit_code}"
            raise DriverError("build", message)
        self._graphs |= inner._graphs
        return result

    async def _import_caches(self, backends: Sequence[Exporter]) -> None:
        # Imported results enter the cache of all builds, so only the client may name them, not a frontend's image.
        if not self._is_image:
            await self._dependencies.caches.load(self._build, backends)

    async def _graph(self, definition: bytes, policies: Sequence[Policy] = ()) -> Graph:
        """Read a graph of the caller, apply its policies for this graph, and admit the sessions that it names."""
        graph = await read_graph(definition)
        if policies:
            graph = await run_decoder(definition, partial(with_sources, graph, await _allowed_sources(graph, policies)))
        sources = (vertex.operation for vertex in graph.vertices.values() if isinstance(vertex.operation, Source))
        self._admit_sessions(
            source.attributes.get(key, "") for source in sources for key in ("local.session", "oci.session")
        )
        return graph

    def _admit_sessions(self, session_ids: Iterable[str]) -> None:
        """Let the build read from these sessions.

        A session serves the files of its client, so only the client may name one. A frontend's image is refused at
        once, because the client might pass its graph on to another build.
        """
        for session_id in session_ids:
            if self._is_image:
                check_named(self._build, session_id)
            elif not is_named(self._build, session_id):
                self._build.named_sessions.add(bare_id(session_id))

    def _refer(self, graph: Graph) -> pb.Ref:
        """Return a reference with which the caller can name the result of a graph."""
        if graph.result is None:
            return pb.Ref()
        processes = (
            vertex.operation.process for vertex in graph.vertices.values() if isinstance(vertex.operation, Exec)
        )
        allowed = ("", self._build.options.get("cgroup-parent", ""))
        if self._is_image and any(process and process.cgroup_parent not in allowed for process in processes):
            raise Rejected(Reason.FORBIDDEN, "only the client may choose a cgroup parent")
        ref = pb.Ref(id=self._dependencies.entropy.hex_id(), definition=to_definition(graph))
        self._build.graph_bytes += len(ref.definition) + _VERTEX_BYTES * len(graph.vertices)
        if self._build.graph_bytes > GRAPH_BYTES_MAX:
            raise invalid(f"the graphs of the build are larger than {GRAPH_BYTES_MAX} bytes")
        self._graphs[ref.id] = graph
        self._build.command.add_steps(self._build, graph.vertices)
        return ref

    async def _tree(self, ref: str) -> Tree:
        if ref in self._failed_trees:
            return self._failed_trees[ref]
        return await self._dependencies.solver.solve(self._build, self.graph_of(ref))

    # -- calls ---------------------------------------------------------------------------------------------------------

    async def _ping(self, call: Call) -> bytes:
        return pong(self._dependencies.worker)

    async def _solve(self, call: Call) -> bytes:
        request = await read_request(call, pb.BridgeSolveRequest)
        policies = _read_policies(request.policies)
        if request.frontend and any(policies):
            raise Rejected(Reason.NOT_IMPLEMENTED, "source policies in a call to another frontend are not supported")
        await self._import_caches([to_value(backend, Exporter) for backend in request.cache_imports])
        if request.frontend:
            result = await self._frontend(request.frontend, request.options, request.frontend_inputs)
        else:
            result = pb.Result(ref=self._refer(await self._graph(request.definition, policies)))
        if request.evaluate:
            await together(self._tree, refs_of(result).values())
        return encode(pb.BridgeSolveResponse(result=result))

    async def _return(self, call: Call) -> bytes:
        self._returned.settle(await read_request(call, pb.ReturnRequest))
        return b""

    async def _list_inputs(self, call: Call) -> bytes:
        return encode(pb.Inputs(definitions=self._inputs))

    async def _resolve_config(self, call: Call) -> bytes:
        request = await read_request(call, pb.ResolveConfigRequest)
        store = {"oci.session": request.session, "oci.store": request.store} if request.store else {}
        source = Source(identifier=f"{LAYOUT if request.store else IMAGE}://{request.ref}", attributes=store)
        source = checked(source, *_read_policies(request.policies))
        kind, _, name = source.identifier.partition("://")
        if kind not in (IMAGE, LAYOUT):
            raise NotAnImageError(request.ref, source)
        image = await self._image(name, _platform(request), request.mode, request.name, layout_of(source))
        return encode(pb.ResolveConfigResponse(digest=image.digest, config=image.config, ref=image.reference))

    async def _resolve_source(self, call: Call) -> bytes:
        request = await read_request(call, pb.SourceMetaRequest)
        check_meta_request(request)
        source = checked(to_value(request.source, Source), *_read_policies(request.policies))
        kind, _, name = source.identifier.partition("://")
        response = pb.SourceMetaResponse(source=to_message(source, llb_pb2.Source))
        if kind in (IMAGE, LAYOUT):
            try:
                image = await self._image(name, _platform(request), request.mode, request.name, layout_of(source))
            except NotAnImageError as error:
                return encode(pb.SourceMetaResponse(source=to_message(error.source, llb_pb2.Source)))
            response.source.identifier = f"{kind}://{image.reference}"
            response.image.CopyFrom(pb.ImageMeta(digest=image.digest, config=image.config))
        elif kind in REMOTE:
            response = remote_meta(
                source, await self._dependencies.frontend.pin(self._build, source, request.name), request
            )
        return encode(response)

    async def _image(
        self, name: str, platform: Platform | None, mode: str, title: str, layout: tuple[str, str] | None
    ) -> ResolvedImage:
        if layout:
            self._admit_sessions([layout[0]])
        query = ImageQuery(
            reference=name,
            platform=platform or self._dependencies.worker.platform,
            mode=mode or "default",
            name=title or f"resolve image config for {name}",
            layout=layout,
        )
        image = await self._dependencies.frontend.resolve(self._build, query)
        if isinstance(image, Unresolved) and image.converted:
            raise NotAnImageError(name, image.converted)
        if isinstance(image, Unresolved):
            raise Status(grpc.NOT_FOUND, image.message)
        return image

    async def _read_file(self, call: Call) -> None:
        request = await read_request(call, pb.ReadFileRequest)
        tree = await self._tree(request.ref)
        byte_range = request.range
        if byte_range.offset < 0 or byte_range.length < 0:
            raise invalid(f"invalid range of {request.path}")
        length = min(byte_range.length or grpc.MESSAGE_BYTES_MAX, grpc.MESSAGE_BYTES_MAX)
        async with self._reading:  # until it is sent, so that a caller that does not read cannot fill the memory
            files = await self._dependencies.trees.read(tree, (request.path,), byte_range.offset, length)
            if request.path not in files:
                raise Status(grpc.UNKNOWN, f"open {request.path}: no such file or directory")
            if len(files[request.path]) == grpc.MESSAGE_BYTES_MAX:
                raise Status(grpc.EXHAUSTED, f"{request.path} is too large for one message")
            await call.send(encode(pb.Data(data=files[request.path])))

    async def _read_directory(self, call: Call) -> None:
        request = await read_request(call, pb.ReadDirectoryRequest)
        tree = await self._tree(request.ref)
        async with self._reading:
            entries = await self._dependencies.trees.entries(tree, request.path, inside=True, pattern=request.pattern)
            await call.send(await trio.to_thread.run_sync(_encode_directory, entries))

    async def _stat(self, call: Call) -> bytes:
        request = await read_request(call, pb.StatRequest)
        (entry,) = await self._dependencies.trees.entries(await self._tree(request.ref), request.path, inside=False)
        return encode(pb.StatResponse(stat=to_message(entry, llb_pb2.Stat)))

    async def _evaluate(self, call: Call) -> bytes:
        await self._tree((await read_request(call, pb.EvaluateRequest)).ref)
        return b""

    async def _new_container(self, call: Call) -> bytes:
        if self._is_image:
            raise Rejected(Reason.FORBIDDEN, "only the client may start a container in a build")
        return await self._containers.create(call)

    async def _release_container(self, call: Call) -> bytes:
        return await self._containers.release(call)

    async def _exec_process(self, call: Call) -> None:
        await self._containers.serve_processes(call)

    async def _warn(self, call: Call) -> bytes:
        request = await read_request(call, pb.WarnRequest)
        warning = LintWarning(
            short=request.short.decode(errors="replace"),
            detail="\n".join(line.decode(errors="replace") for line in request.detail),
            url=request.url,
            ranges=tuple(to_value(span, Range) for span in request.ranges),
            file=to_value(request.info, SourceFile) if request.HasField("info") else None,
        )
        self._build.progress.show(VertexWarning(vertex=Digest(request.digest), warning=warning, level=request.level))
        return b""


NewBridge = Callable[[Build, Mapping[str, bytes]], Bridge]
"""Creates the bridge for the client of a build, from the build and its inputs."""

SERVICE = "/moby.buildkit.v1.frontend.LLBBridge"
METHODS: Mapping[str, Callable[[Bridge, Call], Awaitable[bytes | None]]] = {
    f"{SERVICE}/Ping": Bridge._ping,
    f"{SERVICE}/Solve": Bridge._solve,
    f"{SERVICE}/Return": Bridge._return,
    f"{SERVICE}/Inputs": Bridge._list_inputs,
    f"{SERVICE}/ResolveImageConfig": Bridge._resolve_config,
    f"{SERVICE}/ResolveSourceMeta": Bridge._resolve_source,
    f"{SERVICE}/ReadFile": Bridge._read_file,
    f"{SERVICE}/ReadDir": Bridge._read_directory,
    f"{SERVICE}/StatFile": Bridge._stat,
    f"{SERVICE}/Evaluate": Bridge._evaluate,
    f"{SERVICE}/Warn": Bridge._warn,
    f"{SERVICE}/NewContainer": Bridge._new_container,
    f"{SERVICE}/ReleaseContainer": Bridge._release_container,
    f"{SERVICE}/ExecProcess": Bridge._exec_process,
}
_CAPABILITIES = encode(
    pb.Pong(
        frontend=tuple(pb.Capability(id=name, enabled=True) for name in FRONTEND_CAPABILITIES),
        graph=tuple(pb.Capability(id=name, enabled=True) for name in GRAPH_CAPABILITIES),
    )
)


def pong(worker: Worker) -> bytes:
    """Return the capabilities and the worker. Two protobuf messages after each other are read as one."""
    return _CAPABILITIES + encode(pb.Pong(workers=(worker.describe(),)))


def status_of(error: Exception) -> Status:
    """Return the status with which a call ends after an error."""
    if isinstance(error, SolveError):
        return status_of_failure(error.error, error.excerpts)
    if isinstance(error, Rejected | DriverError):
        return status_of_failure(error)
    _bugs.report(error)
    return Status(grpc.INTERNAL, describe_unexpected(error))


def _read_policies(policies: Sequence[pb.Policy]) -> tuple[Policy, ...]:
    if sum(policy.ByteSize() for policy in policies) > REQUEST_BYTES_MAX:
        raise invalid(f"the source policies are larger than {REQUEST_BYTES_MAX} bytes")
    return read_policies(policies)


async def _allowed_sources(graph: Graph, policies: Sequence[Policy]) -> dict[Digest, Source]:
    """Return what the policies make of each source of a graph. Raises Rejected if they deny one."""
    sources = {}
    for digest, vertex in graph.vertices.items():
        if isinstance(vertex.operation, Source):
            sources[digest] = checked(vertex.operation, *policies)
            await trio.lowlevel.checkpoint()
    return sources


def _returned(request: pb.ReturnRequest) -> pb.Result:
    """Return the caller's result, or raise the Status that it has returned instead."""
    if request.error.code or request.error.message:
        request.error.message = printable_lines(request.error.message)  # Clients print the one in the details.
        raise Status(request.error.code or grpc.UNKNOWN, request.error.message, encode(request.error))
    return request.result


def _platform(request: pb.ResolveConfigRequest | pb.SourceMetaRequest) -> Platform | None:
    return to_value(request.platform, Platform) if request.HasField("platform") else None


def _encode_directory(entries: Sequence[Stat]) -> bytes:
    return encode(pb.ReadDirectoryResponse(entries=[to_message(entry, llb_pb2.Stat) for entry in entries]))
