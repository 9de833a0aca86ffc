"""The frontend's interface for the engine: takes options, yields questions, and returns a graph for each platform."""

from collections.abc import Generator, Iterator, Mapping
from typing import Any

import msgspec

from engine.formats.dockerfile import classic, outline, platforms
from engine.formats.dockerfile.contexts import Contexts
from engine.formats.dockerfile.convert import convert
from engine.formats.dockerfile.epoch import resolve_epoch
from engine.formats.dockerfile.interface import (
    DOCKERFILE_VERSION,
    BuiltImage,
    DockerfileError,
    ExternalFrontend,
    Frontend,
    InstructionError,
    LintWarning,
    Listing,
    Outcome,
    Question,
    Request,
    UnsupportedError,
    Warn,
)
from engine.formats.dockerfile.options import BUILDER_ARGUMENTS, Options, parse_options
from engine.formats.dockerfile.stages import Conversion, StageState
from engine.formats.dockerfile.steps import Output, assemble
from engine.formats.dockerfile.syntax import directives, lines
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.errors import lines as line_ranges
from engine.formats.dockerfile.syntax.instructions import Arg, Dockerfile, read
from engine.formats.dockerfile.syntax.lint import NO_EMPTY_CONTINUATION, LintConfig, Linter, parse_lint_config
from engine.formats.dockerfile.validate import validate_base_images, validate_casing, validate_stage_names
from engine.formats.llb.graph import Excerpt, SourceFile
from engine.formats.llb.operations import Platform
from engine.lib.gocompat import regexp

SIZE_MAX = 16 << 20
BUILTIN_IMAGES = ("docker/dockerfile", "docker/dockerfile-upstream")
_CAPABILITIES = frozenset(
    f"moby.buildkit.frontend.{name}" for name in ("inputs", "subrequests", "contexts", "gitquerystring")
)


def build(request: Request) -> Frontend:
    """Convert a Dockerfile. Raises DockerfileError, InstructionError, and Rejected for invalid options."""
    capabilities = request.options.get("frontend.caps", "").split(",")
    _check_capabilities(
        [capability for capability in capabilities if "+forward" not in capability]
    )  # another frontend may have the others
    contexts = Contexts(request)
    file = None
    try:
        options = parse_options(request.options, platforms.normalized(request.platform), is_classic=request.is_classic)
        yield from contexts.open()
        file, vertex = yield from contexts.read_dockerfile()
        external = None if request.is_classic else _external(request.options, file)
        if external is not None:
            return external
        _check_capabilities(capabilities)
        return (yield from _answer(request, options, contexts, file, vertex))
    except classic.InstructionSyntaxError as error:
        raise InstructionError(error.message, error.heading) from error
    except DockerfileSyntaxError as error:
        raise DockerfileError(error.message, error.places, file) from error


def _check_capabilities(requested: list[str]) -> None:
    for name in filter(None, (capability.partition("+")[0] for capability in requested)):
        if name not in _CAPABILITIES:
            raise UnsupportedError("unsupported frontend capability", "FrontendCap", name)


def is_builtin(image: str) -> bool:
    """Whether this frontend replaces an image.

    With a digest, the user wants exactly that image. A later version may have features that this frontend lacks.
    """
    name, _, tag = image.removeprefix("docker.io/").partition(":")
    return name in BUILTIN_IMAGES and "@" not in image and _version(tag) <= _version(DOCKERFILE_VERSION)


def _version(tag: str) -> tuple[int, ...]:
    """Return the numbers with which a tag such as `1.29-labs` begins; none for `latest`."""
    match = regexp.match(r"[0-9]{1,9}(?:\.[0-9]{1,9})*", tag)
    return tuple(map(int, match[0].split("."))) if match else ()


def _external(options: Mapping[str, str], file: SourceFile) -> ExternalFrontend | None:
    """Return the frontend that the file or the user requests, unless it is this one."""
    command = options.get("build-arg:BUILDKIT_SYNTAX", "").strip()
    position = None
    if not command and (directive := directives.syntax(file.data)):
        command = directive.value
        position = Excerpt(file, directive.ranges)
    image = command.partition(" ")[0]
    if not image or "cmdline" in options or is_builtin(image):
        return None
    return ExternalFrontend(image=image, options={**options, "cmdline": command, "source": image}, directive=position)


def _answer(
    request: Request, options: Options, contexts: Contexts, file: SourceFile, vertex: str
) -> Generator[Question, Any, Outcome]:
    subrequest = request.options.get("requestid")
    if subrequest is not None:
        options = msgspec.structs.replace(options, platforms=())
    match subrequest:
        case None:
            return (yield from _images(request, options, contexts, file, vertex))
        case outline.DESCRIBE:
            return Outcome(metadata=outline.describe())
        case outline.TARGETS:
            return Outcome(metadata=outline.targets(_read(file.data, Linter(LintConfig(skips_all=True))), file))
        case outline.OUTLINE:
            linter = Linter(_lint_config(options, file.data))
            target, _ = yield from _with_warnings(
                _convert(request, options, contexts, file.data, linter), linter, vertex
            )
            return Outcome(metadata=outline.outline(target, file))
        case outline.LINT:
            linter = Linter(LintConfig())
            failure = None
            try:
                linter = Linter(_lint_config(options, file.data))
                yield from _convert(request, options, contexts, file.data, linter, is_all=not options.target)
            except DockerfileSyntaxError as error:
                failure = error
            return Outcome(metadata=outline.check(linter.findings, failure, file))
    raise UnsupportedError("unsupported request", "Subrequest", subrequest)


def _images(
    request: Request, options: Options, contexts: Contexts, file: SourceFile, vertex: str
) -> Generator[Question, Any, Outcome]:
    """Return a graph for each platform. Warnings are the same for all, so only the first one's are shown."""
    built: list[BuiltImage] = []
    for platform in options.platforms or (None,):
        linter = Linter(_lint_config(options, file.data))
        conversion = _image(request, options, platform, contexts, file, linter, "" if built else vertex)
        built.append((yield from (conversion if built else _with_warnings(conversion, linter, vertex))))
    return Outcome(images=tuple(built), multi_platform=options.is_multi_platform)


def _with_warnings[T](
    conversion: Generator[Question, Any, T], linter: Linter, vertex: str
) -> Generator[Question, Any, T]:
    """Run the work, and show the linter's findings, also if it fails."""
    failure = None
    try:
        result = yield from conversion
    except DockerfileSyntaxError as error:
        failure = error
    if linter.findings:
        warnings = (
            LintWarning(
                short=finding.short, detail=finding.rule.description, url=finding.rule.url, ranges=finding.ranges
            )
            for finding in linter.findings
        )
        yield Warn(vertex=vertex, warnings=tuple(warnings))
    if failure is not None:
        raise failure
    return result


def _image(
    request: Request,
    options: Options,
    platform: Platform | None,
    contexts: Contexts,
    file: SourceFile,
    linter: Linter,
    warned_vertex: str,
) -> Generator[Question, Any, BuiltImage]:
    options = msgspec.structs.replace(options, platforms=(platform,) if platform else ())
    target, conversion = yield from _convert(request, options, contexts, file.data, linter)
    if warned_vertex and not options.is_classic and (warnings := _ignored_arguments(conversion)):
        yield Warn(vertex=warned_vertex, warnings=warnings)
    image_platform = platform or platforms.normalized(request.platform)
    if options.is_classic:
        graph, listing = classic.listed_graph(conversion, target, file)
    else:
        graph = assemble(target.output, file)
        listing = Listing()
    return BuiltImage(
        id=platforms.format_platform(image_platform),
        platform=image_platform,
        graph=graph,
        listing=listing,
        config=target.image.render(),
        base_config=target.base_config,
        epoch_s=conversion.epoch_s,
        scanned={name: assemble(output, file) for name, output in _scanned(conversion, target)},
    )


def _ignored_arguments(conversion: Conversion) -> tuple[LintWarning, ...]:
    """Warn of each `BUILDKIT_*` argument that neither the builder nor an ARG of the Dockerfile uses."""
    instructions = (command.instruction for state in conversion.stages for command in state.commands)
    declarations = (instruction for instruction in instructions if isinstance(instruction, Arg))
    declared = {argument.name for declaration in declarations for argument in declaration.arguments}
    unused = conversion.options.arguments.keys() - declared - conversion.declared.keys()
    return tuple(
        LintWarning(short=f"The build argument {name} has no effect in this builder")
        for name in sorted(unused)
        if name.startswith("BUILDKIT_") and name.upper() not in BUILDER_ARGUMENTS
    )


def _scanned(conversion: Conversion, target: StageState) -> Iterator[tuple[str, Output | None]]:
    """Yield what `BUILDKIT_SBOM_SCAN_CONTEXT` and `_STAGE` select. Their values are true, or names of stages."""

    def is_selected(stage: StageState, name: str) -> bool:
        argument = stage.arguments.get(name)
        value = (
            argument.value if argument is not None and argument.value is not None else conversion.globals.get(name, "")
        )
        return value.lower() in ("1", "t", "true") or stage.display_name in filter(None, value.split(","))

    if is_selected(target, "BUILDKIT_SBOM_SCAN_CONTEXT"):
        yield "context", conversion.contexts.main(conversion.context_paths)
    for stage in target.reachable():
        if stage is not target and stage.stage is not None and is_selected(stage, "BUILDKIT_SBOM_SCAN_STAGE"):
            yield stage.display_name, stage.output


def _convert(
    request: Request, options: Options, contexts: Contexts, data: bytes, linter: Linter, is_all: bool = False
) -> Generator[Question, Any, tuple[StageState, Conversion]]:
    """Return the target stage, and its conversion."""
    dockerfile = _read(data, linter)
    validate_stage_names(dockerfile, linter)
    validate_casing(dockerfile, linter)
    conversion = Conversion(dockerfile, options, contexts, linter, platforms.normalized(request.platform))
    validate_base_images(conversion)
    conversion.globals, conversion.declared = conversion.read_globals(options.arguments)
    conversion.epoch_s = yield from resolve_epoch(conversion)
    try:
        target = yield from convert(conversion, is_all)
    except DockerfileSyntaxError as error:
        raise (classic.with_heading(error, conversion) if options.is_classic else error) from None
    return target, conversion


def _read(data: bytes, linter: Linter) -> Dockerfile:
    if not data:
        raise DockerfileSyntaxError("the Dockerfile cannot be empty")
    if len(data) > SIZE_MAX:
        raise DockerfileSyntaxError(f"the Dockerfile is larger than {SIZE_MAX} bytes")
    parsed = lines.parse(data)
    for number in parsed.empty_continuations:
        linter.report(NO_EMPTY_CONTINUATION, line_ranges(number, number))
    return read(parsed, linter)


def _lint_config(options: Options, data: bytes) -> LintConfig:
    """Return the active rules: from the user, else from the file."""
    if options.checks is not None:
        return options.checks
    directive = directives.directive("check", data)
    try:
        return parse_lint_config(directive.value.partition(" ")[0]) if directive else LintConfig()
    except DockerfileSyntaxError as error:
        raise error.within("failed to parse check options") from None
