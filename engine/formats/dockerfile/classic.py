"""What Docker's classic builder (`POST /build`) shows of a Dockerfile: its numbered instructions, and warnings.

Source: moby daemon/builder/dockerfile/builder.go, buildargs.go.
"""

from collections.abc import Iterator

from engine.aggregates.values.ids import Digest
from engine.formats.dockerfile.interface import ListedInstruction, Listing
from engine.formats.dockerfile.options import PROXIES
from engine.formats.dockerfile.stages import Conversion, StageState
from engine.formats.dockerfile.steps import assemble_all
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.instructions import Instruction, Stage
from engine.formats.llb.graph import Graph, SourceFile

_FOR_THE_BUILDER = ("BUILDKIT_", "SOURCE_DATE_EPOCH")


class InstructionSyntaxError(DockerfileSyntaxError):
    """A well-formed instruction that cannot be applied, with its heading (`Step 2/3 : RUN make`)."""

    def __init__(self, error: DockerfileSyntaxError, heading: str) -> None:
        super().__init__(error.message, *error.places)
        self.heading = heading


def with_heading(error: DockerfileSyntaxError, conversion: Conversion) -> DockerfileSyntaxError:
    """Return an error of the conversion as that of its instruction, if it has one."""
    for instruction, heading in _headings(conversion):
        if instruction.ranges in error.places:
            return InstructionSyntaxError(error, heading)
    return error


def listed_graph(conversion: Conversion, target: StageState, file: SourceFile) -> tuple[Graph, Listing]:
    """Return the graph of all stages up to the target, and its listing. Raises DockerfileSyntaxError."""
    if target.output is None and not (target.base_config or target.base or target.commands or target.image.labels):
        raise with_heading(
            DockerfileSyntaxError("No image was generated. Is your Dockerfile empty?", target.ranges), conversion
        )
    stages = [*conversion.before(target), target]
    graph, results = assemble_all([state.output for state in stages], file)
    by_line: dict[int, list[Digest]] = {}
    for digest, locations in graph.locations.items():
        for location in locations:
            by_line.setdefault(location.ranges[0].start.line, []).append(digest)
    triggers = {state.ranges[0].start.line: sum(command.is_trigger for command in state.commands) for state in stages}
    instructions = tuple(
        ListedInstruction(
            heading=heading,
            vertices=tuple(by_line.get(instruction.line.start, ())),
            is_from=isinstance(instruction, Stage),
            triggers=triggers.get(instruction.line.start, 0),
        )
        for instruction, heading in _headings(conversion)
    )
    unused = set(conversion.options.arguments).difference(conversion.declared, *(state.arguments for state in stages))
    names = sorted(name for name in unused if name.lower() not in PROXIES and not name.startswith(_FOR_THE_BUILDER))
    return graph, Listing(instructions=instructions, earlier=tuple(filter(None, results[:-1])), unused=tuple(names))


def _headings(conversion: Conversion) -> Iterator[tuple[Instruction, str]]:
    instructions: list[Instruction] = [*conversion.dockerfile.arguments]
    for stage in conversion.dockerfile.stages:
        instructions += (stage, *stage.instructions)
        if stage.name and stage.name == conversion.options.target.lower():
            break
    for number, instruction in enumerate(instructions, 1):
        yield instruction, f"Step {number}/{len(instructions)} : {instruction.code.encode(errors='replace').decode()}"
