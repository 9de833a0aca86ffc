"""The stages of a build during the conversion: their dependencies, and their base images.

`Conversion` contains the common data of all stages; `StageState` is one stage. A `COPY --from=IMAGE` creates a separate
stage without a name and instructions. Source: BuildKit's frontend/dockerfile/dockerfile2llb/convert.go.
"""

import math
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.values.image import reference as references
from engine.formats.dockerfile import platforms
from engine.formats.dockerfile.contexts import SCRATCH, Contexts, NamedContext
from engine.formats.dockerfile.image import ImageDraft
from engine.formats.dockerfile.interface import ImageQuery, Question, Unresolved
from engine.formats.dockerfile.options import DISABLE_ONBUILD, Options
from engine.formats.dockerfile.steps import LazyTree, Output, StepDraft, named
from engine.formats.dockerfile.syntax import lint
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.formats.dockerfile.syntax.instructions import (
    Arg,
    Argument,
    Dockerfile,
    Instruction,
    OnBuild,
    Run,
    Stage,
    Transfer,
    Workdir,
    parse_instruction,
)
from engine.formats.dockerfile.syntax.lines import parse
from engine.formats.dockerfile.syntax.lint import LintConfig, Linter
from engine.formats.dockerfile.syntax.shell_words import Expansion, Rules, expand
from engine.formats.llb.graph import Metadata
from engine.formats.llb.operations import Platform, Source
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.strconv import boolean
from engine.lib.gocompat.text import nearest, quoted, suggestion

_COMMON_IMAGES = "alpine busybox centos debian golang ubuntu fedora".split()
_EVERYTHING = "/"


class DeclaredArgument(msgspec.Struct, frozen=True, kw_only=True):
    """An ARG, for `--call=outline`. `needs` are the arguments in its default."""

    argument: Argument
    value: str = ""
    needs: tuple[str, ...] = ()
    ranges: Ranges = ()


class SecretUse(msgspec.Struct, frozen=True, kw_only=True):
    """A secret or an ssh agent that a RUN requests."""

    is_required: bool
    ranges: Ranges


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """An instruction with the stages that it reads. `is_trigger` is set if it came from an ONBUILD."""

    instruction: Instruction
    sources: tuple[StageState, ...] = ()
    is_trigger: bool = False


class StageState:
    """One stage, which its instructions change one after the other."""

    def __init__(self, base_name: str, ranges: Ranges, stage: Stage | None = None) -> None:
        self.stage = stage
        self.base_name = base_name
        self.ranges = ranges
        self.display_name = stage.name if stage else ""
        self.base: StageState | None = None
        self.context: NamedContext | None = None
        self.needs: dict[StageState, Ranges] = {}
        self.commands: list[Command] = []
        self.platform: Platform | None = None
        self.is_ready = False  # whether other stages can copy from it
        self.is_resolved = False
        self.has_triggers = False
        self.is_uncached = False
        # the parts that instructions change
        self.output: Output | None = None
        self.image = ImageDraft(Platform())
        self.base_config = b""
        self.environment: dict[str, str] = {}
        self.directory = "/"
        self.arguments: dict[str, Argument] = {}
        self.has_directory = False
        self.paths: dict[str, None] = {}  # the paths that are read from its first layer
        self.context_paths: dict[str, None] = {}
        self.single: dict[str, Ranges] = {}  # CMD, ENTRYPOINT, HEALTHCHECK: only the last counts
        # for names and the outline
        self.index = 0
        self.total = 0
        self.declared: dict[str, DeclaredArgument] = {}
        self.used: dict[str, None] = {}
        self.secrets: dict[str, SecretUse] = {}
        self.agents: dict[str, SecretUse] = {}

    @property
    def name(self) -> str:
        return self.stage.name if self.stage else ""

    def inherit(self) -> None:
        """Continue with the result of the base stage."""
        below = self.base
        if below is None:
            return
        self.output = below.output
        self.platform = below.platform
        self.base_config = below.base_config
        self.image = below.image.copy()
        self.environment = dict(below.environment)
        self.directory = below.directory
        self.paths = below.paths
        self.has_directory = below.has_directory
        self.arguments = {**self.arguments, **below.arguments}

    def set_variable(self, name: str, value: str) -> None:
        """Set an environment variable.

        The newest variable is the last one.
        """
        self.environment.pop(name, None)
        self.environment[name] = value

    def unset_variable(self, name: str) -> None:
        """Remove an environment variable, and the argument with that name."""
        self.environment.pop(name, None)
        self.image.environment.pop(name, None)
        self.arguments.pop(name, None)

    @property
    def reset_keys(self) -> frozenset[str]:
        return self.stage.reset if self.stage else frozenset()

    def reset(self) -> None:
        """Clear the settings of the base that `FROM --reset` names."""
        if "env" in self.reset_keys:
            for name in list(self.image.environment):
                self.unset_variable(name)
        if "workdir" in self.reset_keys:
            self.has_directory = True  # It no longer depends on the base.
        self.image.reset(self.reset_keys)

    def reachable(self) -> dict[StageState, None]:
        """Return this stage and all that it needs."""
        stages: dict[StageState, None] = {}
        stack = [self]
        while stack:
            stage = stack.pop()
            if stage not in stages:
                stages[stage] = None
                stack += [*reversed(stage.needs), *((stage.base,) if stage.base else ())]
        return stages


class Conversion:
    """The common data of all stages of one build for one platform."""

    def __init__(
        self, dockerfile: Dockerfile, options: Options, contexts: Contexts, linter: Linter, host: Platform
    ) -> None:
        self.dockerfile = dockerfile
        self.options = options
        self.contexts = contexts
        self.linter = linter
        self.target_platform = options.platforms[0] if options.platforms else host
        self.host = host
        self.rules = Rules(escape=dockerfile.escape)
        self.stages: list[StageState] = []
        self.by_name: dict[str, StageState] = {}
        self.globals: dict[str, str] = {}
        self.declared: dict[str, DeclaredArgument] = {}
        self.context_paths: dict[str, None] = {}
        self.epoch_s: int | None = None
        self.main_context = Output(LazyTree(lambda: contexts.main(self.context_paths)))

    def expand(self, text: str, environment: Mapping[str, str]) -> Expansion:
        return expand(text, environment, self.rules)

    # -- arguments before the first stage ------------------------------------------------------------------------------

    def builtin_arguments(self) -> dict[str, str]:
        """Return the arguments that every Dockerfile has."""
        values: dict[str, str] = {}
        for kind, platform in (("BUILD", self.host), ("TARGET", self.target_platform)):
            values |= {
                f"{kind}PLATFORM": platforms.format_platform(platform),
                f"{kind}OS": platform.os,
                f"{kind}OSVERSION": platform.os_version,
                f"{kind}ARCH": platform.architecture,
                f"{kind}VARIANT": platform.variant,
            }
        values["TARGETSTAGE"] = self.options.target or self.dockerfile.stages[-1].name or "default"
        return {name: self.options.arguments.get(name, value) for name, value in values.items()}

    def read_globals(self, overrides: Mapping[str, str]) -> tuple[dict[str, str], dict[str, DeclaredArgument]]:
        """Return the values of global ARGs, with those of the user. Raises DockerfileSyntaxError."""
        values = self.builtin_arguments()
        declared: dict[str, DeclaredArgument] = {}
        for instruction in self.dockerfile.arguments:
            for argument in instruction.arguments:
                name = argument.name
                value = overrides.get(name)
                needs: tuple[str, ...] = ()
                if value is None and argument.value is not None:
                    try:
                        expansion = self.expand(argument.value, values)
                    except DockerfileSyntaxError as error:
                        raise error.at(instruction.ranges) from None
                    value = expansion.text
                    needs = tuple(variable for variable in expansion.matched if variable != name)
                    if name in expansion.matched and name in declared:
                        needs += declared[name].needs
                if value is not None:
                    values.pop(name, None)
                    values[name] = value
                declared[name] = DeclaredArgument(
                    argument=argument, value=value or "", needs=needs, ranges=instruction.ranges
                )
        return values, declared

    def set_argument(self, name: str, value: str) -> None:
        """Replace an argument wherever it is set; "" removes it."""
        changed = {
            **self.options.arguments,
            **({name: value} if name in self.options.arguments else {}),
        }
        if not value:
            changed.pop(name, None)
            self.globals.pop(name, None)
        elif name in self.globals:
            self.globals[name] = value
        self.options = msgspec.structs.replace(self.options, arguments=changed)

    # -- the table of stages -------------------------------------------------------------------------------------------

    def add(self, state: StageState) -> None:
        self.stages.append(state)
        below = self.by_name.get(state.base_name)
        if below is not None:
            state.base = below
            state.declared = dict(below.declared)
            state.used = dict(below.used)
            state.secrets = dict(below.secrets)
            state.agents = dict(below.agents)
        if state.name:
            self.by_name[state.name.lower()] = state

    def names(self) -> list[str]:
        return [state.display_name for state in self.stages if state.display_name]

    def make_stages(self) -> None:
        for number, stage in enumerate(self.dockerfile.stages):
            linter = self.linter.within(stage.line.comments)
            used = self._base_name(stage, linter)
            state = StageState(used.text, stage.ranges, stage)
            state.declared = dict(self.declared)
            state.platform, platform_used = self._platform(stage, linter)
            if stage.name:
                state.context = self.contexts.find(stage.name, state.platform or self.target_platform)
                if state.context is not None:
                    self.add(state)
                    state.base = None
                    continue
            state.display_name = stage.name or f"stage-{number}"
            self.add(state)
            state.used |= dict.fromkeys((*used.matched, *platform_used))
            counted = sum(isinstance(instruction, Transfer | Run | Workdir) for instruction in stage.instructions)
            state.total = counted + (state.base_name != SCRATCH and state.base is None)
            state.is_uncached = self.options.is_uncached(stage.name)

    def _base_name(self, stage: Stage, linter: Linter) -> Expansion:
        expansion = self._expanded(stage.base, stage, linter)
        if not expansion.text:
            raise DockerfileSyntaxError(f"base name ({stage.base}) should not be blank", stage.ranges)
        return expansion

    def _expanded(self, text: str, stage: Stage, linter: Linter, context: str = "") -> Expansion:
        """Replace global arguments; unknown ones are reported."""
        try:
            expansion = self.expand(text, self.globals)
        except DockerfileSyntaxError as error:
            self._report_undeclared(error.unmatched, stage, linter)
            raise (error.within(context) if context else error).at(stage.ranges) from None
        self._report_undeclared(expansion.unmatched, stage, linter)
        return expansion

    def _report_undeclared(self, names: Sequence[str], stage: Stage, linter: Linter) -> None:
        declared = [*self.globals, *self.declared]
        for name in names:
            if name not in declared:
                linter.report(lint.UNDEFINED_ARG_IN_FROM, stage.ranges, name, suggestion(name, declared))

    def _platform(self, stage: Stage, linter: Linter) -> tuple[Platform | None, tuple[str, ...]]:
        """Return `FROM --platform`, and the arguments in it."""
        if not stage.platform:
            return None, ()
        expansion = self._expanded(stage.platform, stage, linter, "failed to process arguments for platform ")
        target = self.globals.get("TARGETPLATFORM")
        if expansion.matched == ("TARGETPLATFORM",) and not expansion.unmatched and expansion.text == target:
            linter.report(lint.REDUNDANT_TARGET_PLATFORM, stage.ranges, stage.platform)
        hint = next(filter(None, (nearest(name, self.globals) for name in expansion.unmatched)), "")
        hint = f" (did you mean {hint}?)" if hint else ""
        if not expansion.text:
            raise DockerfileSyntaxError(f"empty platform value from expression {stage.platform}{hint}", stage.ranges)
        try:
            platform = platforms.parse(expansion.text, self.host)
        except Rejected as error:
            message = f"failed to parse platform {stage.platform}: {error}{hint}"
            raise DockerfileSyntaxError(message, stage.ranges, stage.ranges) from error
        if not (
            expansion.matched or expansion.unmatched or platform.os in stage.name or platform.architecture in stage.name
        ):
            linter.report(lint.FROM_PLATFORM_FLAG_CONST_DISALLOWED, stage.ranges, quoted(expansion.text))
        return platform, expansion.matched

    def target(self) -> StageState:
        if not self.options.target:
            return self.stages[-1]
        state = self.by_name.get(self.options.target.lower())
        if state is None:
            message = f"target stage {quoted(self.options.target)} could not be found"
            raise DockerfileSyntaxError(message + suggestion(self.options.target, self.names()))
        return state

    def before(self, state: StageState) -> list[StageState]:
        return self.stages[: self.stages.index(state)]

    # -- dependencies --------------------------------------------------------------------------------------------------

    def connect(self) -> None:
        """Find the stages that instructions read. Raises DockerfileSyntaxError for cycles."""
        for state in list(self.stages):
            for instruction in state.stage.instructions if state.stage else ():
                state.commands.append(self._command(state, instruction))
        self._refuse_cycles()
        if len(self.stages) == 1:
            self.stages[0].display_name = ""

    def _command(self, state: StageState, instruction: Instruction, is_trigger: bool = False) -> Command:
        names: Sequence[str] = ()
        if isinstance(instruction, Transfer) and instruction.stage:
            if self.expand(instruction.stage, {}).text != instruction.stage:
                raise DockerfileSyntaxError(
                    "variable expansion is not supported for --from, define a new stage with FROM using ARG from "
                    "global scope as a workaround"
                )
            names = (instruction.stage,)
        elif isinstance(instruction, Run):
            names = [name or SCRATCH for name in instruction.stages]
        sources = tuple(self._source(name, instruction) for name in names)
        state.needs |= dict.fromkeys(sources, instruction.ranges)
        return Command(instruction=instruction, sources=sources, is_trigger=is_trigger)

    def _source(self, name: str, instruction: Instruction) -> StageState:
        """Return a stage by name, or by number for COPY; anything else is an image."""
        if isinstance(instruction, Transfer) and regexp.fullmatch(r"[+-]?[0-9]{1,18}", name):
            if not 0 <= int(name) < len(self.stages):
                raise DockerfileSyntaxError(f"invalid stage index {int(name)}")
            return self.stages[int(name)]
        stage = self.by_name.get(name.lower())
        if stage is not None:
            return stage
        image = StageState(name, instruction.ranges)
        self.add(image)
        return image

    def _refuse_cycles(self) -> None:
        """Search depth-first; a stage that occurs again on its own path closes a cycle."""
        done: set[StageState] = set()
        for start in self.stages:
            if start in done:
                continue
            path: dict[StageState, Iterator[tuple[StageState, Ranges]]] = {start: iter(start.needs.items())}
            places: list[Ranges] = []
            while path:
                state = next(reversed(path))
                following = next(path[state], None)
                if following is None:
                    done.add(state)
                    path.popitem()
                    places = places[:-1]
                    continue
                other, ranges = following
                if other in path:
                    message = f"circular dependency detected on stage: {start.display_name}"
                    raise DockerfileSyntaxError(message, *places, ranges)
                if other not in done:
                    path[other] = iter(other.needs.items())
                    places.append(ranges)

    # -- base images ---------------------------------------------------------------------------------------------------

    def resolve(self, target: StageState, is_all: bool) -> Generator[Question, Any, dict[StageState, None]]:
        """Request base images until their ONBUILD triggers need nothing new. Return the stages to convert."""
        skips_triggers = self._skips_triggers()
        while True:
            needed = dict.fromkeys(self.stages) if is_all else target.reachable()
            yield from self._resolve_bases(needed)
            has_more = False
            for state in target.reachable():
                triggers: tuple[str, ...] = () if state.base else state.image.triggers
                if state.base is not None and not state.has_triggers:
                    triggers = tuple(
                        command.instruction.trigger
                        for command in state.base.commands
                        if isinstance(command.instruction, OnBuild)
                    )
                    state.has_triggers = True
                state.image.triggers = ()
                if not skips_triggers and "onbuild" not in state.reset_keys:
                    has_more = self._add_triggers(state, triggers) or has_more
            if not has_more:
                return needed

    def _skips_triggers(self) -> bool:
        text = self.options.arguments.get(DISABLE_ONBUILD, self.globals.get(DISABLE_ONBUILD, ""))
        try:
            return bool(text) and boolean(text)
        except ValueError:
            raise DockerfileSyntaxError(f"invalid {DISABLE_ONBUILD} value: use 1 or 0") from None

    def _add_triggers(self, state: StageState, triggers: Sequence[str]) -> bool:
        """Return whether one of them reads another stage."""
        commands = []
        for trigger in triggers:
            try:
                commands.append(self._command(state, _inner_instruction(trigger, state.ranges), is_trigger=True))
            except DockerfileSyntaxError as error:
                raise DockerfileSyntaxError(error.message, state.ranges) from None
        state.commands[:0] = commands
        state.total += len(commands)
        return any(command.sources for command in commands)

    def _resolve_bases(self, needed: Mapping[StageState, None]) -> Generator[Question, Any]:
        """Request all images in one question, so that they are looked up concurrently."""
        queries: dict[StageState, ImageQuery] = {}
        for state in self.stages:
            if state.base is not None or state.is_ready or state.is_resolved:
                continue
            state.is_resolved = state in needed
            if state.base_name == SCRATCH and state.context is None:
                state.image = ImageDraft.empty(self.target_platform)
                if self.options.is_classic:
                    state.image.directory = ""
                state.platform = self.target_platform
            else:
                try:
                    query = yield from self._query(state, state in needed)
                except DockerfileSyntaxError as error:
                    raise error.at(state.ranges) from None
                if query is not None:
                    queries[state] = query
            state.is_ready = state.is_ready or state.stage is None
        answers = yield from self.contexts.resolve(queries.values())
        for state, query in queries.items():
            try:
                self._use_image(state, query, answers[query.reference, query.platform])
            except DockerfileSyntaxError as error:
                raise error.at(state.ranges) from None

    def _query(self, state: StageState, is_needed: bool) -> Generator[Question, Any, ImageQuery | None]:
        """Return the question about a stage's base image; None if a context replaces it, or if it is not needed."""
        try:
            reference = references.parse(state.base_name).with_default_tag()
        except Rejected as error:
            raise DockerfileSyntaxError(f"failed to parse stage name {quoted(state.base_name)}: {error}") from error
        if not is_needed:
            return None
        platform = state.platform or self.target_platform
        context = state.context or self.contexts.find(str(reference), platform)
        if context is not None:
            mode = self.options.resolve_mode
            loaded = yield from self.contexts.load(context, platform, mode, state.paths)
            state.output = loaded.output
            state.base_config = loaded.config
            if loaded.image is not None:
                state.image = loaded.image
            elif state.context is None:
                state.image = ImageDraft.empty(platform)
            if state.context is not None:
                state.is_ready = True
                platform = loaded.image.platform if loaded.image else platform
                self.take_image(state)
            state.platform = platform
            return None
        prefix = f"{platforms.format_platform(platform)} " if self.options.is_multi_platform else ""
        return ImageQuery(
            reference=str(reference),
            platform=platform,
            mode=self.options.resolve_mode,
            name=f"[{prefix}internal] load metadata for {reference}",
        )

    def _use_image(self, state: StageState, query: ImageQuery, answer: Any) -> None:
        base_name = state.base_name
        if isinstance(answer, Unresolved):
            common = [f"{name}{end}" for name in _COMMON_IMAGES for end in ("", ":latest")]
            raise DockerfileSyntaxError(
                f"{base_name}: {answer.message}" + suggestion(base_name, [*self.names(), *common])
            )
        try:
            state.image = ImageDraft.parse(answer.config)
            reference = references.parse(answer.reference)
        except Rejected as error:
            raise DockerfileSyntaxError(f"failed to parse image config: {error}") from error
        state.base_config = answer.config
        state.platform = query.platform
        if answer.digest:
            reference = msgspec.structs.replace(reference, digest=answer.digest)
        if state.image.is_scratch:
            return
        mode = {"image.resolvemode": query.mode} if query.mode != "default" else {}
        code = state.stage.code if state.stage else ""
        state.output = Output(
            StepDraft(
                operation=Source(identifier=f"docker-image://{reference}", attributes=mode),
                platform=query.platform,
                metadata=self.described(self.numbered(state, f"FROM {reference}", {}), code),
                ranges=state.ranges,
            )
        )
        actual = state.image.platform
        if (actual.os, actual.architecture) != (query.platform.os, query.platform.architecture):
            quoted_platforms = [
                quoted(platforms.format_platform(platforms.normalized(platform)))
                for platform in (actual, query.platform)
            ]
            self.linter.report(lint.INVALID_BASE_IMAGE_PLATFORM, state.ranges, base_name, *quoted_platforms)

    def take_image(self, state: StageState) -> None:
        """Apply the initial environment and working directory."""
        for name, value in state.image.environment.items():
            state.set_variable(name, value or "")
        state.directory = state.image.directory or "/"

    # -- names ---------------------------------------------------------------------------------------------------------

    def described(self, name: str, code: str) -> Metadata:
        return named(name, **({"com.docker.dockerfile.v1.command": code} if code else {}))

    def numbered(self, state: StageState, text: str, environment: Mapping[str, str], is_trigger: bool = False) -> str:
        """Return `[stage 2/5] text`, and increase the count."""
        if not state.total:
            return text
        prefix = ""
        if self.options.is_multi_platform and state.platform is not None:
            prefix = f"{platforms.format_platform(state.platform)}{self._cross_suffix(state.platform, environment)} "
        if state.display_name:
            prefix += f"{state.display_name} "
        state.index += 1
        width = int(1 + math.log10(state.total))
        return f"[{prefix}{state.index:{width}d}/{state.total}] {'ONBUILD ' if is_trigger else ''}{text}"

    def _cross_suffix(self, base: Platform, environment: Mapping[str, str]) -> str:
        """Return `->arm64` for a stage that compiles for another platform."""
        variables = [environment.get(name) for name in ("TARGETPLATFORM", "TARGETOS", "TARGETARCH", "TARGETVARIANT")]
        if variables == [None] * 4:
            return ""
        try:
            target = platforms.parse(variables[0], self.host) if variables[0] else None
        except Rejected:
            target = None
        target = platforms.normalized(
            target
            or Platform(
                os=variables[1] or base.os, architecture=variables[2] or base.architecture, variant=variables[3] or ""
            )
        )
        if target.os != base.os:
            return f"->{platforms.format_platform(target)}"
        if target.architecture != base.architecture:
            return f"->{target.architecture}" + (f"/{target.variant}" if target.variant else "")
        return ""


def _inner_instruction(trigger: str, ranges: Ranges) -> Instruction:
    """Return the instruction after an ONBUILD, with the position of the image's name. Raises DockerfileSyntaxError."""
    lines = parse(trigger.encode(errors="surrogateescape")).lines
    if len(lines) != 1:
        raise DockerfileSyntaxError("onbuild trigger should be a single expression")
    line = msgspec.structs.replace(lines[0], start=ranges[0].start.line, end=ranges[-1].end.line, comments=())
    instruction = parse_instruction(line, Linter(LintConfig(skips_all=True)))
    if isinstance(instruction, Stage):
        raise DockerfileSyntaxError("*instructions.Stage is not a command type")
    return instruction


def read_everything(state: StageState) -> None:
    """Note that all files of the stage are read.

    A process may read any file of the stage's first tree.
    """
    state.paths[_EVERYTHING] = None


def declare(state: StageState, instruction: Arg, argument: Argument, value: str | None, has_own_value: bool) -> None:
    """Add an ARG to the outline.

    Without a value of its own, it only repeats one from before the first stage.
    """
    if has_own_value:
        state.declared[argument.name] = DeclaredArgument(
            argument=argument, value=value or "", ranges=instruction.ranges
        )
    state.used[argument.name] = None
