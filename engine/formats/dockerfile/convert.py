"""Applies instructions to their stage, with one function for each.

An instruction adds steps to the graph, changes the image's configuration, and adds a line to its history. RUN is in
run.py, ADD and COPY are in transfer.py. Source: BuildKit's frontend/dockerfile/dockerfile2llb/convert.go.
"""

from collections.abc import Callable, Generator, Mapping
from typing import Any

import msgspec

from engine.aggregates.values.container.config import HealthConfig
from engine.aggregates.values.container.signals import parse_signal
from engine.formats.dockerfile import platforms
from engine.formats.dockerfile.image import PATH
from engine.formats.dockerfile.instruction_context import SCAN_ARGUMENTS, InstructionContext
from engine.formats.dockerfile.interface import Question
from engine.formats.dockerfile.ports import exposed_ports
from engine.formats.dockerfile.run import apply_run
from engine.formats.dockerfile.stages import Conversion, StageState, declare
from engine.formats.dockerfile.steps import Output, StepDraft, owner
from engine.formats.dockerfile.syntax import lint
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.instructions import (
    Arg,
    Env,
    Expose,
    Healthcheck,
    Instruction,
    Label,
    Maintainer,
    OnBuild,
    Pair,
    Run,
    Shell,
    StopSignal,
    Transfer,
    Unset,
    User,
    Volume,
    Workdir,
)
from engine.formats.dockerfile.syntax.instructions import Command as CommandLine
from engine.formats.dockerfile.transfer import apply_transfer
from engine.formats.llb.ignore import Matcher
from engine.formats.llb.operations import NONE, File, FileAction, MakeDirectory
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.duration import format_duration
from engine.lib.gocompat.slash_paths import clean, join
from engine.lib.gocompat.text import quoted, quoted_all

_SECRET = regexp.compile(
    r"(?i)(?:_|^)(?:apikey|auth|credential|credentials|key|password|pword|passwd|psw|secret|token)(?:_|$)"
)
_HARMLESS = regexp.compile(r"(?i)(?:_|^)(?:public|file|version)(?:_|$)")


def convert(conversion: Conversion, is_all: bool = False) -> Generator[Question, Any, StageState]:
    """Convert the target and the stages that it needs, or all stages, and return the target.

    Raises:
        DockerfileSyntaxError: An instruction cannot be applied.
    """
    conversion.make_stages()
    target = conversion.target()
    conversion.connect()
    if conversion.options.is_classic:  # it builds every stage, so users have stages that only run tests
        target.needs |= dict.fromkeys(conversion.before(target), target.ranges)
    needed = yield from conversion.resolve(target, is_all)
    patterns = yield from conversion.contexts.ignored()
    try:
        ignored = Matcher(patterns)
    except Rejected as error:
        raise DockerfileSyntaxError(str(error)) from error
    for state in conversion.stages:
        if state in needed and (is_all or not state.is_ready):
            _convert_stage(conversion, state, ignored)
    target.paths["/"] = None
    if conversion.options.labels:
        target.image.labels = {**(target.image.labels or {}), **conversion.options.labels}
    conversion.linter.raise_if_fatal()
    _set_platform(conversion, target)
    return target


def _set_platform(conversion: Conversion, target: StageState) -> None:
    # The image has the requested platform, whatever its base has.
    image = target.image.platform
    requested = conversion.target_platform
    if conversion.options.platforms:
        is_same = (image.os, image.architecture) == (requested.os, requested.architecture)
        image = msgspec.structs.replace(
            image,
            os=requested.os,
            architecture=requested.architecture,
            variant=requested.variant or (image.variant if is_same else ""),
            os_version=requested.os_version or (image.os_version if is_same else ""),
        )
    target.image.platform = platforms.normalized(image)


def _convert_stage(conversion: Conversion, state: StageState, ignored: Matcher) -> None:
    state.inherit()
    if conversion.options.is_classic:  # arguments end with their stage
        state.environment = {}
        state.arguments = {}
    state.is_ready = True
    state.platform = state.platform or conversion.target_platform
    state.reset()
    if "PATH" not in state.image.environment and state.platform.os != "windows":
        state.image.environment["PATH"] = PATH
    conversion.take_image(state)
    for command in state.commands:
        instruction = command.instruction
        linter = conversion.linter.within(instruction.line.comments)
        context = InstructionContext(
            conversion=conversion, state=state, command=command, linter=linter, ignored=ignored
        )
        try:
            _APPLY[type(instruction)](context, instruction)
        except DockerfileSyntaxError as error:
            raise error.at(instruction.ranges) from None
    conversion.context_paths |= state.context_paths


# -- variables ---------------------------------------------------------------------------------------------------------


def _report_secret(context: InstructionContext, keyword: str, name: str) -> None:
    if _SECRET.search(name) and not _HARMLESS.search(name):
        context.linter.report(lint.SECRETS_USED_IN_ARG_OR_ENV, context.ranges, keyword, quoted(name))


def _expanded_pairs(context: InstructionContext, pairs: tuple[Pair, ...]) -> list[tuple[str, str]]:
    expanded = [(context.expand(pair.name), context.expand(pair.value)) for pair in pairs]
    for pair in pairs:
        if pair.is_legacy:
            context.linter.report(lint.LEGACY_KEY_VALUE_FORMAT, context.ranges, context.keyword)
    return expanded


def _arg(context: InstructionContext, instruction: Arg) -> None:
    conversion = context.conversion
    state = context.state
    entries = []
    for argument in instruction.arguments:
        _report_secret(context, "ARG", argument.name)
        override = conversion.options.arguments.get(argument.name)
        has_own_value = override is not None or argument.value is not None
        value = override
        if not has_own_value:
            value = conversion.globals.get(argument.name)
        elif override is None:
            value = context.expand(argument.value or "")
        is_hidden = conversion.options.is_classic and argument.name in state.image.environment
        if value is not None and argument.name not in SCAN_ARGUMENTS and not is_hidden:
            state.set_variable(argument.name, value)
        declare(state, instruction, argument, value, has_own_value or value is None)
        state.arguments[argument.name] = msgspec.structs.replace(argument, value=value)
        recorded = argument.value if conversion.options.is_classic else value
        entries.append(argument.name if recorded is None else f"{argument.name}={recorded}")
    context.record(f"ARG {' '.join(entries)}")


def _env(context: InstructionContext, instruction: Env) -> None:
    pairs = _expanded_pairs(context, instruction.pairs)
    for name, value in pairs:
        _report_secret(context, "ENV", name)
        context.state.set_variable(name, value)
        context.state.image.environment[name] = value
    context.record(" ".join(("ENV", *(f"{name}={value}" for name, value in pairs))))


def _label(context: InstructionContext, instruction: Label) -> None:
    pairs = _expanded_pairs(context, instruction.pairs)
    image = context.state.image
    image.labels = image.labels if image.labels is not None else {}
    image.labels.update(pairs)
    context.record(" ".join(("LABEL", *(f"{name}={value}" for name, value in pairs))))


def _unset(context: InstructionContext, instruction: Unset) -> None:
    keyword = context.keyword.upper()
    image = context.state.image
    names = [context.expand(name) for name in instruction.names]
    if keyword == "VOLUME":
        _check_volumes(names)
        unwanted = set(map(clean, names))
        image.volumes = {path: None for path in image.volumes if clean(path) not in unwanted}
        context.record(f"VOLUME --unset [{' '.join(names)}]")
        return
    if not all(names):
        raise DockerfileSyntaxError(f"{keyword} --unset names can not be blank")
    for name in names:
        if keyword == "ENV":
            context.state.unset_variable(name)
        elif image.labels:
            image.labels.pop(name, None)
    context.record(f"{keyword} --unset {' '.join(names)}")


# -- instructions that change only the configuration -------------------------------------------------------------------


def _maintainer(context: InstructionContext, instruction: Maintainer) -> None:
    context.state.image.author = instruction.name
    context.record(f"MAINTAINER {instruction.name}")


def _command(context: InstructionContext, instruction: CommandLine) -> None:
    image = context.state.image
    keyword = "ENTRYPOINT" if instruction.is_entrypoint else "CMD"
    context.report_repeated(keyword)
    command = instruction.command
    if instruction.is_shell:
        if not image.shell:
            context.linter.report(lint.JSON_ARGS_RECOMMENDED, context.ranges, context.keyword)
        command = context.with_shell(" ".join(command))
    if instruction.is_entrypoint:
        image.entrypoint = command
        if "CMD" not in context.state.single:
            image.command = None  # the base image's command was for its own entrypoint
    else:
        image.command = command
        image.args_escaped = True
    context.record(f"{keyword} {quoted_all(command)}")


def _healthcheck(context: InstructionContext, instruction: Healthcheck) -> None:
    context.report_repeated("HEALTHCHECK")
    context.state.image.health = instruction.health
    context.record(f"HEALTHCHECK {_as_go_prints(instruction.health)}")


def _as_go_prints(health: HealthConfig) -> str:
    names = ("Interval", "Timeout", "StartPeriod", "StartInterval")
    times = (health.interval, health.timeout, health.start_period, health.start_interval)
    durations = " ".join(f"{name}:{format_duration(time)}" for name, time in zip(names, times, strict=True))
    return f"{{Test:[{' '.join(health.test or ())}] {durations} Retries:{health.retries}}}"


def _expose(context: InstructionContext, instruction: Expose) -> None:
    specs: list[str] = []
    for port in instruction.ports:
        specs += context.conversion.expand(port, context.state.environment).words
    ports = exposed_ports(specs, context.linter, context.ranges)
    context.state.image.ports |= dict.fromkeys(ports)
    context.record(f"EXPOSE {' '.join(ports)}")


def _user(context: InstructionContext, instruction: User) -> None:
    context.state.image.user = context.expand(instruction.name)
    context.record(f"USER {context.state.image.user}")


def _check_volumes(paths: list[str]) -> None:
    if not all(paths):
        raise DockerfileSyntaxError("VOLUME specified can not be an empty string")


def _volume(context: InstructionContext, instruction: Volume) -> None:
    paths = [context.expand(path) for path in instruction.paths]
    _check_volumes(paths)
    context.state.image.volumes |= dict.fromkeys(paths)
    # The classic builder's containers mount the volumes, so a later RUN finds the folders.
    later = (
        other.instruction for other in context.state.commands if other.instruction.line.start > instruction.line.start
    )
    if context.conversion.options.is_classic and any(isinstance(other, Run) for other in later):
        for path in paths:
            _make_directory(context, path, "", instruction.code)
            context.record(f"VOLUME [{path}]", has_layer=True)
    else:
        context.record(f"VOLUME [{' '.join(paths)}]")


def _stop_signal(context: InstructionContext, instruction: StopSignal) -> None:
    name = context.expand(instruction.signal)
    try:
        parse_signal(name)
    except Rejected as error:
        raise DockerfileSyntaxError(str(error)) from error
    context.state.image.stop_signal = name
    context.record(f"STOPSIGNAL {name}")


def _shell(context: InstructionContext, instruction: Shell) -> None:
    context.state.image.shell = instruction.command
    context.record(f"SHELL [{' '.join(instruction.command)}]")


def _on_build(context: InstructionContext, instruction: OnBuild) -> None:
    context.state.image.triggers += (instruction.trigger,)


# -- WORKDIR -----------------------------------------------------------------------------------------------------------


def _workdir(context: InstructionContext, instruction: Workdir) -> None:
    # A folder other than the root is created, in a separate layer.
    state = context.state
    path = context.expand(instruction.path)
    if not state.has_directory and not path.startswith("/"):
        context.linter.report(lint.WORKDIR_RELATIVE_PATH, context.ranges, quoted(path))
    state.has_directory = True
    directory = path if path.startswith("/") else join(state.image.directory or "/", path)
    state.image.directory = state.directory = directory
    if directory != "/":
        _make_directory(context, directory, state.image.user, instruction.code)
    context.record(f"WORKDIR {directory}", has_layer=directory != "/")


def _make_directory(context: InstructionContext, directory: str, user: str, code: str) -> None:
    state = context.state
    epoch = context.conversion.epoch_s
    mkdir = MakeDirectory(
        path=join("/", directory),
        mode=0o755,
        parents=True,
        owner=owner(user),
        timestamp=NONE if epoch is None else epoch * 1_000_000_000,
    )
    state.output = Output(
        StepDraft(
            operation=File(actions=(FileAction(input=0, secondary_input=NONE, mkdir=mkdir),)),
            sources=(state.output,),
            metadata=context.conversion.described(context.name(context.for_display(code)), ""),
            ranges=context.ranges,
        )
    )


_APPLY: Mapping[type[Instruction], Callable[[InstructionContext, Any], None]] = {
    Arg: _arg,
    CommandLine: _command,
    Env: _env,
    Expose: _expose,
    Healthcheck: _healthcheck,
    Label: _label,
    Maintainer: _maintainer,
    OnBuild: _on_build,
    Run: apply_run,
    Shell: _shell,
    StopSignal: _stop_signal,
    Transfer: apply_transfer,
    Unset: _unset,
    User: _user,
    Volume: _volume,
    Workdir: _workdir,
}
