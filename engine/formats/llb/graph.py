"""The build graph: vertices by the digest of their bytes, inputs before the vertices that use them.

Owns: creating a graph from operations, reading and writing BuildKit's `Definition`, and checks of a client's graph on
which the solver relies. Does not know how an operation is executed, and the parts of a step's key (keys.py).

A vertex has numbered outputs. `Graph.result` is the result of the graph; None is an empty tree.
"""

import enum
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.formats.llb.operations import (
    NONE,
    Build,
    Diff,
    Exec,
    File,
    FileAction,
    Input,
    Merge,
    MountType,
    Network,
    Op,
    Operation,
    Passthrough,
    Platform,
    Security,
    Sharing,
    Source,
    WorkerConstraints,
)
from engine.lib.errors import Reason, Rejected
from engine.lib.rpc.messages import Budget, decode, encode, to_message, to_value
from engine.lib.rpc.proto import llb_pb2

VERTICES_MAX = 100_000
MOUNTS_MAX = 1_000
"""The most mounts of one vertex; also the most file actions and inputs."""
NAME_LENGTH_MAX = 4_096
CUSTOM_NAME = "llb.customname"


# -- data about vertices outside their digest --------------------------------------------------------------------------


class Position(msgspec.Struct, frozen=True):
    """A place in a file. Lines count from 1, characters from 0."""

    line: int = 0
    character: int = 0


class Range(msgspec.Struct, frozen=True):
    """A span of a file. Both ends are included."""

    start: Position = Position()
    end: Position = Position()


class Location(msgspec.Struct, frozen=True):
    """Ranges of one source file, `Graph.files[source]`."""

    source: int = 0
    ranges: tuple[Range, ...] = ()


class Locations(msgspec.Struct, frozen=True):
    """All places from which one vertex was created."""

    locations: tuple[Location, ...] = ()


class SourceFile(msgspec.Struct, frozen=True):
    """A file from which vertices were created. `definition` is the graph from which it was read."""

    filename: str = ""
    data: bytes = b""
    definition: bytes = b""
    language: str = ""


class Excerpt(msgspec.Struct, frozen=True):
    """A position that clients show with an error."""

    file: SourceFile
    ranges: tuple[Range, ...]


class ProgressGroup(msgspec.Struct, frozen=True):
    """Vertices that are shown as one. A `weak` group is only shown if one of its members has output."""

    id: str = ""
    name: str = ""
    weak: bool = False


class Resources(msgspec.Struct, frozen=True):
    """The limits of a process; 0 means none. Memory is in bytes, period and quota in microseconds."""

    memory: int = 0
    memory_swap: int = 0
    cpu_shares: int = 0
    cpu_period: int = 0
    cpu_quota: int = 0
    cpuset_cpus: str = ""
    cpuset_mems: str = ""


class ExportCache(msgspec.Struct, frozen=True):
    """Whether the client wants a vertex in exported caches."""

    value: bool = False


class Metadata(msgspec.Struct, frozen=True):
    """The data of a vertex that does not enter its digest.

    Attributes:
        ignore_cache: Run it even if its key is known (`--no-cache`).
        description: `llb.customname` is the name for users.
        capabilities: What the solver must support.
    """

    ignore_cache: bool = False
    description: Mapping[str, str] = {}
    export_cache: ExportCache | None = None
    capabilities: Mapping[str, bool] = {}
    progress_group: ProgressGroup | None = None
    resources: Resources | None = None


class _SourceMap(msgspec.Struct, frozen=True):
    locations: Mapping[str, Locations] = {}
    files: tuple[SourceFile, ...] = ()


class _Definition(msgspec.Struct, frozen=True):
    operations: tuple[bytes, ...] = ()
    metadata: Mapping[str, Metadata] = {}
    source: _SourceMap | None = None


# -- the graph ---------------------------------------------------------------------------------------------------------


class Vertex(msgspec.Struct, frozen=True, kw_only=True):
    """One operation with its inputs. `encoded` are the bytes of its digest, kept as received."""

    digest: Digest
    operation: Operation
    inputs: tuple[Input, ...] = ()
    platform: Platform | None = None
    encoded: bytes = b""


class Graph(msgspec.Struct, frozen=True, kw_only=True):
    """A build graph.

    Attributes:
        vertices: The vertices by digest; inputs come before the vertices that use them.
        result: None for an empty tree.
        metadata: The metadata, only for the vertices that have any, like `locations`.
    """

    vertices: Mapping[Digest, Vertex] = {}
    result: Input | None = None
    metadata: Mapping[Digest, Metadata] = {}
    locations: Mapping[Digest, tuple[Location, ...]] = {}
    files: tuple[SourceFile, ...] = ()

    def name(self, digest: Digest) -> str:
        """Return a vertex's name for users."""
        metadata = self.metadata.get(digest)
        custom_name = metadata.description.get(CUSTOM_NAME) if metadata else None
        return custom_name or _default_name(self, self.vertices[digest])


def digest_of(encoded: bytes) -> Digest:
    return Digest("sha256:" + hashlib.sha256(encoded).hexdigest())


def encode_op(op: Op) -> bytes:
    """Return the bytes that Go writes, which puts the member of a `oneof` last, whatever its number.

    Raises:
        ValueError: A number is out of range, or a string is not valid Unicode.
    """
    rest = Op(inputs=op.inputs, platform=op.platform, constraints=op.constraints)
    operation = replace(op, inputs=(), platform=None, constraints=None)
    return encode(to_message(rest, llb_pb2.Op)) + encode(to_message(operation, llb_pb2.Op))


def vertex(operation: Operation, inputs: Sequence[Input] = (), platform: Platform | None = None) -> Vertex:
    """Create a vertex, with the same bytes and digest as in BuildKit."""
    fields: dict[str, Any] = {type(operation).__name__.lower(): operation}
    op = Op(**fields, inputs=tuple(inputs), platform=platform, constraints=WorkerConstraints())
    encoded = encode_op(op)
    return Vertex(digest=digest_of(encoded), operation=operation, inputs=op.inputs, platform=platform, encoded=encoded)


def with_sources(graph: Graph, sources: Mapping[Digest, Source]) -> Graph:
    """Replace the sources with these digests. They get new digests, and so do all vertices that depend on them."""
    digests: dict[str, Digest] = {}
    vertices: dict[Digest, Vertex] = {}
    for digest, old in graph.vertices.items():
        inputs = tuple(Input(digests[edge.digest], edge.index) for edge in old.inputs)
        operation = sources.get(digest, old.operation)
        is_same = operation == old.operation and inputs == old.inputs
        new = old if is_same else vertex(operation, inputs, old.platform)
        digests[digest] = new.digest
        vertices[new.digest] = new
    return Graph(
        vertices=vertices,
        result=graph.result and Input(digests[graph.result.digest], graph.result.index),
        metadata={digests[digest]: metadata for digest, metadata in graph.metadata.items()},
        locations={digests[digest]: locations for digest, locations in graph.locations.items()},
        files=graph.files,
    )


def to_definition(graph: Graph) -> bytes:
    """Return BuildKit's `Definition`."""
    operations = [node.encoded for node in graph.vertices.values()]
    if graph.result is not None:
        operations.append(encode_op(Op(inputs=(graph.result,))))
    locations = {str(digest): Locations(locations=places) for digest, places in graph.locations.items()}
    source = _SourceMap(locations=locations, files=graph.files) if locations or graph.files else None
    metadata = {str(digest): entry for digest, entry in graph.metadata.items()}
    definition = _Definition(operations=tuple(operations), metadata=metadata, source=source)
    return encode(to_message(definition, llb_pb2.Definition))


def from_definition(definition: bytes, other_roots: Sequence[Input] = ()) -> Graph:
    """Read and check a `Definition`. One without operations is an empty tree.

    Args:
        definition: The encoded `Definition`, from a client or a frontend.
        other_roots: Outputs whose vertices are kept, in this order, although the result does not need them.

    Raises:
        Rejected: INVALID.
    """
    try:
        budget = Budget()
        decoded = to_value(decode(definition, llb_pb2.Definition), _Definition, budget)
        ops = {
            digest_of(encoded): (to_value(decode(encoded, llb_pb2.Op), Op, budget), encoded)
            for encoded in decoded.operations
        }
    except ValueError as error:
        raise _invalid(f"failed to parse llb proto op: {error}") from error
    if not ops:
        return Graph()
    if len(ops) > VERTICES_MAX:
        raise _invalid(f"invalid LLB with more than {VERTICES_MAX} vertexes")
    has_result = not other_roots or ops[digest_of(decoded.operations[-1])][0].operation is None
    if has_result and len(ops) < 2:
        raise _invalid(f"invalid LLB with {len(ops)} vertexes")
    last = ops.pop(digest_of(decoded.operations[-1]))[0] if has_result else None
    if last is not None and not last.inputs:
        raise _invalid("invalid LLB with no inputs on last vertex")
    result = last.inputs[0] if last else None
    roots = [Digest(root.digest) for root in (*other_roots, result) if root is not None]
    vertices = {digest: _validated_vertex(digest, *ops[digest]) for digest in _in_order(ops, roots)}
    source = decoded.source or _SourceMap()
    return Graph(
        vertices=vertices,
        result=result,
        metadata={Digest(digest): entry for digest, entry in decoded.metadata.items() if digest in vertices},
        locations={Digest(digest): entry.locations for digest, entry in source.locations.items() if digest in vertices},
        files=source.files,
    )


def _in_order(ops: Mapping[Digest, tuple[Op, bytes]], roots: Sequence[Digest]) -> Iterator[Digest]:
    """Yield the vertices that the roots need, inputs first.

    There are no cycles, because vertices contain the digests of their inputs.
    """
    done: set[Digest] = set()
    stack = [(root, False) for root in reversed(roots)]
    while stack:
        digest, ready = stack.pop()
        if digest in done:
            continue
        if digest not in ops:
            raise _invalid(f"invalid missing input digest {digest}")
        if ready:
            done.add(digest)
            yield digest
            continue
        stack.append((digest, True))
        stack.extend((Digest(edge.digest), False) for edge in reversed(ops[digest][0].inputs))


# -- checks ------------------------------------------------------------------------------------------------------------


def _validated_vertex(digest: Digest, op: Op, encoded: bytes) -> Vertex:
    operation = op.operation
    if operation is None:
        raise _invalid("invalid nil op")
    if len(op.inputs) > MOUNTS_MAX:
        raise _invalid(f"invalid op with more than {MOUNTS_MAX} inputs")
    for number, edge in enumerate(op.inputs):
        if edge.index < 0:
            raise _invalid(f"invalid input {number} output index {edge.index}")
    for index in _used_inputs(operation, len(op.inputs)):
        if not NONE <= index < len(op.inputs):
            raise _invalid(f"invalid input index {index} of {type(operation).__name__.lower()} op")
    return Vertex(digest=digest, operation=operation, inputs=op.inputs, platform=op.platform, encoded=encoded)


def _used_inputs(operation: Operation, inputs: int) -> Iterator[int]:
    """Yield the indexes of inputs that an operation uses. Raises Rejected for an incomplete operation."""
    match operation:
        case Exec():
            check_exec(operation)
            yield from (mount.input for mount in operation.mounts)
        case File():
            yield from _inputs_of_actions(operation.actions, inputs)
        case Merge():
            yield from (reference.input for reference in operation.inputs)
        case Diff():
            if operation.lower is None or operation.upper is None:
                raise _invalid("invalid diff op with nil lower or upper input")
            yield from (operation.lower.input, operation.upper.input)
        case Build():
            yield from (operation.builder, *(reference.input for reference in operation.inputs.values()))
        case Passthrough():
            if not operation.id or not 0 < len(operation.outputs) <= MOUNTS_MAX:
                raise _invalid(f"invalid passthrough op: it needs an id and 1 to {MOUNTS_MAX} outputs")
            yield from operation.outputs
        case Source():
            if not operation.identifier:
                raise _invalid("source identifier can't be empty")


def check_exec(operation: Exec) -> None:
    """Raise Rejected(INVALID) for a malformed process. The indexes of its inputs are not checked."""
    if operation.process is None:
        raise _invalid("invalid exec op with no meta")
    if not operation.process.args:
        raise _invalid("invalid exec op with no args")
    if not operation.mounts:
        raise _invalid("invalid exec op with no mounts")
    if not any(mount.dest == "/" for mount in operation.mounts):
        raise _invalid("invalid exec op with no rootfs")
    _check_outputs([mount.output for mount in operation.mounts])
    _check_enum("security mode", operation.security, Security)
    _check_enum("network mode", operation.network, Network)
    for mount in operation.mounts:
        _check_enum("mount type", mount.type, MountType)
        _check_enum("cache sharing mode", mount.cache.sharing if mount.cache else Sharing.SHARED, Sharing)


def _check_enum(name: str, number: int, kind: type[enum.IntEnum]) -> None:
    if number not in list(kind):
        raise _invalid(f"invalid {name} {number}")


def _check_outputs(numbers: Sequence[int]) -> None:
    if len(numbers) > MOUNTS_MAX:
        raise _invalid(f"invalid op with more than {MOUNTS_MAX} mounts or actions")
    for number in numbers:
        if not NONE <= number < len(numbers):
            raise _invalid(f"invalid output index {number}")


def _inputs_of_actions(actions: Sequence[FileAction], inputs: int) -> Iterator[int]:
    """Indexes from `inputs` on are results of earlier actions, which are checked here."""
    if not actions:
        raise _invalid("invalid file op with no actions")
    _check_outputs([action.output for action in actions])
    for number, action in enumerate(actions):
        if not (action.copy or action.mkfile or action.mkdir or action.rm or action.symlink):
            raise _invalid("invalid file op with an empty action")
        for index in (action.input, action.secondary_input):
            if index >= inputs + number:
                raise _invalid(f"invalid input index {index} of file op")
            if index < inputs:
                yield index


# -- names -------------------------------------------------------------------------------------------------------------


def _default_name(graph: Graph, node: Vertex) -> str:
    """Return the name of a vertex without a given name."""
    operation = node.operation
    match operation:
        case Source():
            name = operation.identifier
        case Exec():
            name = " ".join(operation.process.args if operation.process else ())
        case File():
            name = ", ".join(_action_name(action) for action in operation.actions)
        case Merge():
            name = f"merge ({', '.join(_input_name(graph, node, index) for index in range(len(node.inputs)))})"
        case Diff(lower=lower, upper=upper):
            sides = [_input_name(graph, node, side.input if side else NONE) for side in (lower, upper)]
            name = " -> ".join(side if side == "scratch" else f"({side})" for side in sides)
            name = f"diff {name}"
        case Build():
            name = "build"
        case Passthrough():
            name = f"passthrough {operation.id}"
    return name[:NAME_LENGTH_MAX]


def _input_name(graph: Graph, node: Vertex, index: int) -> str:
    """Return an input's given name, or its kind: with the names of its own inputs, names would grow without limit."""
    if index == NONE:
        return "scratch"
    digest = Digest(node.inputs[index].digest)
    other = graph.vertices[digest]
    return type(other.operation).__name__.lower() if isinstance(other.operation, Merge | Diff) else graph.name(digest)


def _action_name(action: FileAction) -> str:
    if action.copy:
        return f"copy {action.copy.src} {action.copy.dest}"
    if action.mkfile:
        return f"mkfile {action.mkfile.path}"
    if action.mkdir:
        return f"mkdir {action.mkdir.path}"
    if action.rm:
        return f"rm {action.rm.path}"
    return f"symlink {action.symlink.new_path} -> {action.symlink.old_path}" if action.symlink else ""


def _invalid(message: str) -> Rejected:
    return Rejected(Reason.INVALID, message)
