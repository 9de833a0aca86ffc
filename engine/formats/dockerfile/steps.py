"""The graph during its construction: steps that refer to each other are converted to vertices at the end.

A vertex's digest covers those of its inputs, so a vertex can only be created when all its inputs are final. The build
context is final only after the last COPY, when all requested files are known. `LazyTree` represents it until then.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.formats.llb.graph import CUSTOM_NAME, MOUNTS_MAX, Graph, Location, Metadata, SourceFile, Vertex, vertex
from engine.formats.llb.operations import (
    NONE,
    Copy,
    Exec,
    File,
    FileAction,
    Input,
    MakeDirectory,
    MakeFile,
    NamedUser,
    Operation,
    Owner,
    Platform,
    User,
)


class StepDraft(msgspec.Struct, frozen=True, eq=False, kw_only=True):
    """A step whose vertex does not exist yet.

    Attributes:
        operation: The operation, whose indexes refer to `sources`.
        sources: None among them is an empty tree.
        ranges: The step's lines in the Dockerfile.
    """

    operation: Operation
    sources: tuple[Output | None, ...] = ()
    platform: Platform | None = None
    metadata: Metadata = Metadata()
    ranges: Ranges = ()


class LazyTree(msgspec.Struct, frozen=True, eq=False):
    """A tree that is known after the whole Dockerfile was read."""

    make: Callable[[], Output | None]


class GraphResult(msgspec.Struct, frozen=True, eq=False):
    """The result of an existing graph."""

    graph: Graph


class Output(msgspec.Struct, frozen=True, eq=False):
    """One result of a step."""

    step: StepDraft | LazyTree | GraphResult
    index: int = 0


def named(name: str, **description: str) -> Metadata:
    """Return a step's name for users."""
    return Metadata(description={CUSTOM_NAME: name, **description})


def owner(text: str) -> Owner | None:
    """`user[:group]`, each a name or a number; None for "". Names are looked up in source 0.

    `user:` means the same as `user`, so the files get the user's own group.
    """
    if not text:
        return None
    user, _, group = text.partition(":")
    return Owner(user=_user(user), group=_user(group) if group else None)


def _user(name: str) -> User:
    if name == "root":
        return User(by_id=0)
    bare = name[1:] if name[:1] in ("+", "-") else name
    if bare.isascii() and bare.isdecimal() and len(bare) < 11 and int(name) < 0xFFFF_FFFF:
        return User(by_id=int(name) & 0xFFFF_FFFF)
    return User(by_name=NamedUser(name=name)) if name else User(by_id=0)


# -- assembly ----------------------------------------------------------------------------------------------------------


def assemble(root: Output | None, file: SourceFile | None = None) -> Graph:
    """Create the graph of everything that the root needs. Raises DockerfileSyntaxError if it would be too large."""
    return assemble_all((root,), file)[0]


def assemble_all(roots: Sequence[Output | None], file: SourceFile | None) -> tuple[Graph, list[Input | None]]:
    """Create one graph with the vertices of each root in turn; the last root is its result. Also return all results."""
    assembly = _Assembly()
    results = [assembly.input_of(root) for root in roots]
    graph = Graph(
        vertices=assembly.vertices,
        result=results[-1],
        metadata=assembly.metadata,
        locations=assembly.locations,
        files=(file,) if file and assembly.locations else (),
    )
    return graph, results


class _Assembly:
    def __init__(self) -> None:
        self.vertices: dict[Digest, Vertex] = {}
        self.metadata: dict[Digest, Metadata] = {}
        self.locations: dict[Digest, tuple[Location, ...]] = {}
        self._digests: dict[int, Digest] = {}
        self._resolved: dict[int, Output | None] = {}

    def input_of(self, root: Output | None) -> Input | None:
        """Convert depth-first without recursion, because a Dockerfile may have thousands of successive steps."""
        stack = [self._resolve(root)]
        while stack:
            output = stack.pop()
            if output is None or isinstance(output.step, GraphResult) or id(output.step) in self._digests:
                continue
            assert isinstance(output.step, StepDraft)
            missing = [source for source in map(self._resolve, output.step.sources) if not self._is_converted(source)]
            if missing:
                stack += (output, *reversed(missing))
            else:
                self._add(output.step)
        return self._input(root)

    def _resolve(self, output: Output | None) -> Output | None:
        """Return the tree of a `LazyTree`, which is computed once."""
        while output is not None and isinstance(output.step, LazyTree):
            if id(output.step) not in self._resolved:
                self._resolved[id(output.step)] = output.step.make()
            output = self._resolved[id(output.step)]
        return output

    def _is_converted(self, output: Output | None) -> bool:
        return output is None or isinstance(output.step, GraphResult) or id(output.step) in self._digests

    def _input(self, output: Output | None) -> Input | None:
        output = self._resolve(output)
        if output is None:
            return None
        if isinstance(output.step, GraphResult):
            graph = output.step.graph
            self.vertices |= graph.vertices
            self.metadata |= graph.metadata
            return graph.result
        return Input(digest=self._digests[id(output.step)], index=output.index)

    def _add(self, step: StepDraft) -> None:
        _check_size(step)
        source_inputs = [self._input(source) for source in step.sources]
        inputs = list(dict.fromkeys((edge.digest, edge.index) for edge in source_inputs if edge is not None))
        numbers = [NONE if edge is None else inputs.index((edge.digest, edge.index)) for edge in source_inputs]
        operation = _renumbered(step.operation, numbers, len(inputs))
        try:
            new_vertex = vertex(
                operation, [Input(digest=digest, index=index) for digest, index in inputs], step.platform
            )
        except UnicodeEncodeError:
            raise DockerfileSyntaxError("string field contains invalid UTF-8", step.ranges) from None
        except ValueError as error:
            raise DockerfileSyntaxError(f"invalid value in the instruction: {error}", step.ranges) from None
        self._digests[id(step)] = new_vertex.digest
        self.vertices[new_vertex.digest] = new_vertex
        self.metadata[new_vertex.digest] = step.metadata
        if step.ranges:
            self.locations[new_vertex.digest] = (
                *self.locations.get(new_vertex.digest, ()),
                Location(ranges=step.ranges),
            )


def _check_size(step: StepDraft) -> None:
    """Raise DockerfileSyntaxError for a step that `from_definition` would refuse when a client sends the graph back."""
    match step.operation:
        case Exec(mounts=mounts) if len(mounts) > MOUNTS_MAX:
            raise DockerfileSyntaxError(
                f"too many mounts in one instruction: the limit is {MOUNTS_MAX - 1}", step.ranges
            )
        case File(actions=actions) if max(len(actions), len(step.sources)) > MOUNTS_MAX:
            raise DockerfileSyntaxError(f"too many sources in one instruction: the limit is {MOUNTS_MAX}", step.ranges)


def _renumbered(operation: Operation, numbers: Sequence[int], inputs: int) -> Operation:
    """Replace the indexes of sources by those of inputs, each of which occurs once."""
    if isinstance(operation, Exec):
        mounts = (
            replace(item, input=item.input if item.input == NONE else numbers[item.input]) for item in operation.mounts
        )
        return replace(operation, mounts=tuple(mounts))
    if isinstance(operation, File):
        return replace(operation, actions=tuple(_action(item, numbers, inputs) for item in operation.actions))
    return operation


def _action(action: FileAction, numbers: Sequence[int], inputs: int) -> FileAction:
    def number(index: int) -> int:
        if index == NONE:
            return NONE
        return numbers[index] if index < len(numbers) else index - len(numbers) + inputs

    changes: dict[str, object] = {"input": number(action.input), "secondary_input": number(action.secondary_input)}
    for kind, change in _owned(action):
        changes[kind] = replace(change, owner=_looked_up_in(change.owner, numbers[0] if numbers else NONE))
    return replace(action, **changes)


def _owned(action: FileAction) -> Iterator[tuple[str, Copy | MakeFile | MakeDirectory]]:
    kinds: Mapping[str, Copy | MakeFile | MakeDirectory | None] = {
        "copy": action.copy,
        "mkfile": action.mkfile,
        "mkdir": action.mkdir,
    }
    return ((kind, change) for kind, change in kinds.items() if change is not None and change.owner is not None)


def _looked_up_in(file_owner: Owner | None, index: int) -> Owner | None:
    if file_owner is None:
        return None

    def with_input(user: User | None) -> User | None:
        return replace(user, by_name=replace(user.by_name, input=index)) if user and user.by_name else user

    return Owner(user=with_input(file_owner.user), group=with_input(file_owner.group))
