"""Resolves SOURCE_DATE_EPOCH.

It is a time, or the name of a source with a time: the main context, a named one, or a stage with a single ADD.
"""

from collections.abc import Generator
from typing import Any

from engine.formats.dockerfile.git import parse_git
from engine.formats.dockerfile.interface import Question, ReadTime
from engine.formats.dockerfile.stages import Conversion
from engine.formats.dockerfile.steps import Output, assemble
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.instructions import Arg, Stage, Transfer
from engine.formats.llb.operations import Source
from engine.lib.gocompat import regexp

_NAME = "SOURCE_DATE_EPOCH"
_SECONDS_MAX = 253_402_300_799  # the last second of the year 9999, the limit of most formats


def resolve_epoch(conversion: Conversion) -> Generator[Question, Any, int | None]:
    """Return Unix seconds, or None. The arguments then contain the number. Raises DockerfileSyntaxError."""
    text = conversion.options.arguments.get(_NAME, conversion.globals.get(_NAME, ""))
    if not text:
        return None
    if regexp.fullmatch(r"[+-]?[0-9]{1,12}", text) and 0 <= int(text) <= _SECONDS_MAX:
        return int(text)
    source, name = yield from _source(conversion, text)
    epoch = (yield ReadTime(source=source, name=name)) if source is not None else None
    conversion.set_argument(_NAME, "" if epoch is None else str(epoch))
    return epoch


def _source(conversion: Conversion, text: str) -> Generator[Question, Any, tuple[Source | None, str]]:
    if text == "context":
        return _only_source(conversion.contexts.main(())), "[internal] resolve main build context metadata"
    context = conversion.contexts.find(text, conversion.target_platform)
    if context is not None:
        loaded = yield from conversion.contexts.load(context, conversion.target_platform, "default", ())
        return _only_source(loaded.output), f"[internal] resolve SOURCE_DATE_EPOCH named context {text}"
    for stage in conversion.dockerfile.stages:
        if stage.name and stage.name == text.lower():
            try:
                source = _source_of_add(conversion, stage)
            except DockerfileSyntaxError as error:
                raise error.at(stage.ranges) from None
            return source, f"[internal] resolve SOURCE_DATE_EPOCH source stage {stage.name}"
    raise DockerfileSyntaxError(f"invalid SOURCE_DATE_EPOCH: {text}")


def _only_source(output: Output | None) -> Source | None:
    """Return the only source of a tree, if it has a time; files of a client have none."""
    sources = [
        vertex.operation for vertex in assemble(output).vertices.values() if isinstance(vertex.operation, Source)
    ]
    return sources[0] if len(sources) == 1 and not sources[0].identifier.startswith("local://") else None


def _source_of_add(conversion: Conversion, stage: Stage) -> Source:
    """Return the source of the stage's only ADD."""
    if conversion.expand(stage.base, conversion.globals).text != "scratch":
        raise DockerfileSyntaxError("SOURCE_DATE_EPOCH stage must use FROM scratch")
    values = {name: value for name, value in conversion.globals.items() if name != _NAME}
    adds = []
    for instruction in stage.instructions:
        if isinstance(instruction, Arg):
            for argument in instruction.arguments:
                argument_value = conversion.options.arguments.get(argument.name)
                if argument_value is None and argument.value is not None:
                    argument_value = conversion.expand(argument.value, values).text
                values |= {argument.name: argument_value} if argument_value is not None else {}
        elif isinstance(instruction, Transfer) and instruction.is_add:
            adds.append(instruction)
        else:
            keyword = instruction.line.keyword
            raise DockerfileSyntaxError(
                f"SOURCE_DATE_EPOCH stage does not meet source-only requirements: unsupported {keyword} instruction"
            )
    if len(adds) != 1:
        raise DockerfileSyntaxError("SOURCE_DATE_EPOCH stage must contain exactly one remote ADD")
    if adds[0].contents or len(adds[0].sources) != 1:
        raise DockerfileSyntaxError("SOURCE_DATE_EPOCH stage must contain exactly one remote ADD source")
    address = conversion.expand(adds[0].sources[0], values).text
    git = parse_git(address)
    if git is not None and not git.is_path:
        return git.source(keep_git=bool(adds[0].keep_git), checksum=conversion.expand(adds[0].checksum, values).text)
    if not address.startswith(("http://", "https://")):
        raise DockerfileSyntaxError("SOURCE_DATE_EPOCH stage source must be a single HTTP(S) or Git ADD")
    return Source(identifier=address, attributes={"http.filename": address.rpartition("/")[2] or "__unnamed__"})
