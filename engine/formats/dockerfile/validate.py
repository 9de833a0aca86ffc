"""Rules for the whole file, checked before the conversion."""

from engine.aggregates.values.image import reference as references
from engine.formats.dockerfile.stages import Conversion
from engine.formats.dockerfile.syntax import lint
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.instructions import Dockerfile
from engine.formats.dockerfile.syntax.lint import Linter
from engine.lib.errors import Rejected
from engine.lib.gocompat.text import quoted

_RESERVED = frozenset({"context", "scratch"})


def validate_stage_names(dockerfile: Dockerfile, linter: Linter) -> None:
    seen: set[str] = set()
    for stage in dockerfile.stages:
        if stage.name in _RESERVED:
            linter.report(lint.RESERVED_STAGE_NAME, stage.ranges, quoted(stage.name))
        if stage.name in seen:
            linter.report(lint.DUPLICATE_STAGE_NAME, stage.ranges, quoted(stage.name))
        seen |= {stage.name} if stage.name else set()


def validate_casing(dockerfile: Dockerfile, linter: Linter) -> None:
    """Keywords should be written like the majority of them; if both spellings are equally frequent, in capitals."""
    instructions = [instruction for stage in dockerfile.stages for instruction in (stage, *stage.instructions)]
    lower = sum(instruction.line.keyword == instruction.line.keyword.lower() for instruction in instructions)
    upper = sum(instruction.line.keyword == instruction.line.keyword.upper() for instruction in instructions)
    for instruction in instructions:
        keyword = instruction.line.keyword
        expected, casing = (keyword.lower(), "lowercase") if lower > upper else (keyword.upper(), "uppercase")
        if keyword != expected:
            linter.report(lint.CONSISTENT_INSTRUCTION_CASING, instruction.ranges, keyword, casing)


def validate_base_images(conversion: Conversion) -> None:
    """Every FROM should name an image without arguments of the user."""
    try:
        values, _ = conversion.read_globals({})
        for stage in conversion.dockerfile.stages:
            name = conversion.expand(stage.base, values).text
            try:
                references.parse(name)
            except Rejected:
                conversion.linter.report(lint.INVALID_DEFAULT_ARG_IN_FROM, stage.ranges, stage.base)
    except DockerfileSyntaxError:
        return  # the same error occurs again with the user's arguments, and is reported then
