"""The instructions of a Dockerfile as values, and the stages that they form.

Owns: the flags and the number of arguments of each instruction, and the error messages. Texts still contain variables;
convert.py replaces them when their values are known. Source: BuildKit's frontend/dockerfile/instructions.
"""

from collections.abc import Callable, Mapping, Sequence

import msgspec

from engine.aggregates.values.container.config import HealthConfig
from engine.formats.dockerfile.syntax import lint
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.formats.dockerfile.syntax.lines import Heredoc, Line, ParsedFile, parse_heredoc
from engine.formats.dockerfile.syntax.lint import Linter
from engine.formats.dockerfile.syntax.mounts import DeviceOptions, mounted_stage, parse_device
from engine.lib.gocompat import regexp
from engine.lib.gocompat.duration import parse_duration
from engine.lib.gocompat.text import SPACES, quoted, suggestion

MILLISECOND_NS = 1_000_000
RESET_KEYS = tuple("cmd entrypoint env expose healthcheck label onbuild shell stopsignal user volume workdir".split())
"""The settings that `FROM --reset` can clear, named after the instructions that set them."""
_STAGE_NAME = regexp.compile(r"[a-z][a-z0-9-_.]*")
_ONBUILD = regexp.compile(r"(?i)^[\t\n\f\r ]*ONBUILD[\t\n\f\r ]*")


class Instruction(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of instructions. `line` has the position and the text."""

    line: Line

    @property
    def code(self) -> str:
        return self.line.original.strip(SPACES)

    @property
    def ranges(self) -> Ranges:
        return self.line.ranges


class Pair(msgspec.Struct, frozen=True, kw_only=True):
    """A name and a value of ENV or LABEL. `is_legacy` is set for the form `ENV name value`."""

    name: str
    value: str
    is_legacy: bool = False


class Argument(msgspec.Struct, frozen=True, kw_only=True):
    """One argument of an ARG.

    Attributes:
        value: None without a default.
        description: The text of the comment above, after the name.
    """

    name: str
    value: str | None = None
    description: str = ""


class Arg(Instruction, frozen=True):
    """ARG."""

    arguments: tuple[Argument, ...]


class Env(Instruction, frozen=True):
    """ENV."""

    pairs: tuple[Pair, ...]


class Label(Instruction, frozen=True):
    """LABEL."""

    pairs: tuple[Pair, ...]


class Unset(Instruction, frozen=True):
    """ENV, LABEL or VOLUME with `--unset`. `names` are the variables, labels or paths to remove."""

    names: tuple[str, ...]


class Maintainer(Instruction, frozen=True):
    """MAINTAINER."""

    name: str


class Transfer(Instruction, frozen=True):
    """ADD and COPY.

    Attributes:
        contents: The heredocs among the sources.
        stage: `--from`.
        keep_git: None if not given.
        unpack: None if not given.
    """

    is_add: bool
    sources: tuple[str, ...]
    contents: tuple[Heredoc, ...]
    destination: str
    stage: str = ""
    owner: str = ""
    mode: str = ""
    is_linked: bool = False
    has_parents: bool = False
    excluded: tuple[str, ...] = ()
    checksum: str = ""
    keep_git: bool | None = None
    unpack: bool | None = None


class Run(Instruction, frozen=True):
    """RUN.

    Attributes:
        command: The arguments, or one text for the shell.
        mounts: The values of `--mount`, as written.
        stages: The `from` of each mount.
    """

    command: tuple[str, ...]
    is_shell: bool
    files: tuple[Heredoc, ...] = ()
    mounts: tuple[str, ...] = ()
    stages: tuple[str, ...] = ()
    network: str = "default"
    security: str = "sandbox"
    devices: tuple[DeviceOptions, ...] = ()


class Command(Instruction, frozen=True):
    """CMD and ENTRYPOINT."""

    is_entrypoint: bool
    command: tuple[str, ...]
    is_shell: bool


class Healthcheck(Instruction, frozen=True):
    """HEALTHCHECK."""

    health: HealthConfig


class Expose(Instruction, frozen=True):
    """EXPOSE, with its arguments sorted."""

    ports: tuple[str, ...]


class User(Instruction, frozen=True):
    """USER."""

    name: str


class Volume(Instruction, frozen=True):
    """VOLUME."""

    paths: tuple[str, ...]


class Workdir(Instruction, frozen=True):
    """WORKDIR."""

    path: str


class StopSignal(Instruction, frozen=True):
    """STOPSIGNAL."""

    signal: str


class Shell(Instruction, frozen=True):
    """SHELL."""

    command: tuple[str, ...]


class OnBuild(Instruction, frozen=True):
    """ONBUILD. `trigger` is the text of the inner instruction, with its heredocs."""

    trigger: str


class Stage(Instruction, frozen=True):
    """FROM and the instructions after it.

    Attributes:
        name: The stage's name, in lower case; "" without one.
        platform: The value of `--platform`, as written.
        reset: The settings of the base that `--reset` clears, out of RESET_KEYS.
    """

    base: str
    name: str = ""
    platform: str = ""
    reset: frozenset[str] = frozenset()
    description: str = ""
    instructions: tuple[Instruction, ...] = ()


class Dockerfile(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed Dockerfile. `arguments` are the ARGs before the first stage."""

    stages: tuple[Stage, ...]
    arguments: tuple[Arg, ...] = ()
    escape: str = "\\"


def read(parsed: ParsedFile, linter: Linter) -> Dockerfile:
    """Split the lines into stages. Raises DockerfileSyntaxError."""
    arguments: list[Arg] = []
    stages: list[Stage] = []
    inner: list[Instruction] = []
    for line in parsed.lines:
        try:
            instruction = parse_instruction(line, linter)
        except DockerfileSyntaxError as error:
            raise error.within(f"dockerfile parse error on line {line.start}") from None
        if isinstance(instruction, Stage):
            if stages:
                stages[-1] = msgspec.structs.replace(stages[-1], instructions=tuple(inner))
            stages.append(instruction)
            inner = []
        elif stages:
            inner.append(instruction)
        elif isinstance(instruction, Arg):
            arguments.append(instruction)
        else:
            raise DockerfileSyntaxError("no build stage in current context", line.ranges)
    if not stages:
        raise DockerfileSyntaxError("dockerfile contains no stages to build")
    stages[-1] = msgspec.structs.replace(stages[-1], instructions=tuple(inner))
    return Dockerfile(stages=tuple(stages), arguments=tuple(arguments), escape=parsed.escape)


def parse_instruction(line: Line, linter: Linter) -> Instruction:
    """Interpret one line. Raises DockerfileSyntaxError with the line's ranges."""
    parser = PARSERS.get(line.keyword.lower(), _unknown)
    try:
        return parser(line, linter.within(line.comments))
    except DockerfileSyntaxError as error:
        raise error.at(line.ranges) from None


def _unknown(line: Line, linter: Linter) -> Instruction:
    keywords = [name.upper() for name in PARSERS]
    raise DockerfileSyntaxError(f"unknown instruction: {line.keyword}" + suggestion(line.keyword, keywords, False))


def _description(comments: Sequence[str], name: str) -> str:
    """`# name text` above an ARG or a stage describes it."""
    return next(
        (comment.removeprefix(f"{name} ") for comment in comments if name and comment.startswith(f"{name} ")), ""
    )


def _check_description(keyword: str, names: Sequence[str], line: Line, linter: Linter) -> None:
    if line.comments and names and line.comments[-1].split(" ")[0] not in names:
        example = names[0] if len(names) == 1 else "<arg_key>"
        linter.report(lint.INVALID_DEFINITION_DESCRIPTION, line.ranges, keyword, example)


# -- flags -------------------------------------------------------------------------------------------------------------

_TEXT, _SWITCH, _LIST = "text", "switch", "list"


class _Flags(msgspec.Struct, frozen=True):
    """The given flags, by name."""

    values: Mapping[str, tuple[str, ...]]

    def text(self, name: str, default: str = "") -> str:
        return self.values.get(name, (default,))[0]

    def switch(self, name: str) -> bool | None:
        return self.values[name][0] == "true" if name in self.values else None

    def all(self, name: str) -> tuple[str, ...]:
        return self.values.get(name, ())


def _flags(line: Line, **flag_kinds: str) -> _Flags:
    """Compare the flags with those of the instruction. Raises DockerfileSyntaxError."""
    values: dict[str, tuple[str, ...]] = {}
    kinds = {name.replace("_", "-"): kind for name, kind in flag_kinds.items()}
    for flag in line.flags:
        written, equals, value = flag.partition("=")
        name = written[2:]
        kind = kinds.get(name)
        if kind is None:
            raise DockerfileSyntaxError(f"unknown flag: {written}" + suggestion(name, kinds))
        if name in values and kind != _LIST:
            raise DockerfileSyntaxError(f"duplicate flag specified: {written}")
        if (equals and not value and kind == _SWITCH) or (not equals and kind != _SWITCH):
            raise DockerfileSyntaxError(f"missing a value on flag: {written}")
        if kind == _SWITCH:
            if value.lower() not in ("true", "false", ""):
                raise DockerfileSyntaxError(f"expecting boolean value for flag {written}, not: {value}")
            value = value.lower() or "true"
        values[name] = (*values.get(name, ()), value)
    return _Flags(values)


def _single_argument(line: Line) -> str:
    if len(line.arguments.values) != 1:
        raise DockerfileSyntaxError(f"{line.keyword.upper()} requires exactly one argument")
    return line.arguments.values[0]


def _required_arguments(line: Line) -> tuple[str, ...]:
    if not line.arguments.values:
        raise DockerfileSyntaxError(f"{line.keyword.upper()} requires at least one argument")
    return line.arguments.values


# -- one parser for each -----------------------------------------------------------------------------------------------


def _from(line: Line, linter: Linter) -> Stage:
    values = line.arguments.values
    if len(values) == 3 and values[2] != values[2].lower():
        linter.report(lint.STAGE_NAME_CASING, line.ranges, values[2])
    if len(values) >= 3:
        keyword = line.keyword
        word = values[1]
        has_same_case = (keyword == keyword.lower() and word == word.lower()) or (
            keyword != keyword.lower() and (keyword != keyword.upper() or word == word.upper())
        )
        if not has_same_case:
            linter.report(lint.FROM_AS_CASING, line.ranges, word, keyword)
    name = ""
    if len(values) == 3 and values[1].lower() == "as":
        name = values[2].lower()
        if not _STAGE_NAME.fullmatch(name):
            raise DockerfileSyntaxError(
                f"invalid name for build stage: {quoted(values[2])}, name can't start with a number or contain symbols"
            )
    elif len(values) != 1:
        raise DockerfileSyntaxError("FROM requires either one or three arguments")
    flags = _flags(line, platform=_TEXT, reset=_LIST)
    reset = _reset_keys(flags.all("reset"))
    if name:
        _check_description("FROM", (name,), line, linter)
    description = _description(line.comments, name)
    return Stage(
        line=line, base=values[0], name=name, platform=flags.text("platform"), reset=reset, description=description
    )


def _reset_keys(values: Sequence[str]) -> frozenset[str]:
    keys = [key for value in values for key in value.split(",")]
    choices = ("all", *RESET_KEYS)
    for key in keys:
        if key not in choices:
            hint = f" (did you mean {key.lower()}?)" if key.lower() in choices else suggestion(key, choices)
            raise DockerfileSyntaxError(f"invalid FROM --reset value: {quoted(key)}{hint}")
    return frozenset(RESET_KEYS if "all" in keys else keys)


def _arg(line: Line, linter: Linter) -> Arg:
    words = _required_arguments(line)
    _flags(line)
    arguments = []
    for word in words:
        name, equals, value = word.partition("=")
        if equals and not name:
            raise DockerfileSyntaxError("ARG names can not be blank")
        description = _description(line.comments, name)
        arguments.append(Argument(name=name, value=value if equals else None, description=description))
    _check_description("ARG", [argument.name for argument in arguments], line, linter)
    return Arg(line=line, arguments=tuple(arguments))


def _pairs(line: Line) -> tuple[Pair, ...]:
    values = _required_arguments(line)
    if any(not name for name in values[::3]):
        raise DockerfileSyntaxError(f"{line.keyword.upper()} names can not be blank")
    threes = zip(values[::3], values[1::3], values[2::3], strict=True)
    return tuple(Pair(name=name, value=value, is_legacy=not equals) for name, value, equals in threes)


def _unset(line: Line) -> Unset:
    keyword = line.keyword.upper()
    names = line.arguments.values
    if not names:
        raise DockerfileSyntaxError(f"{keyword} --unset requires at least one argument")
    for name in names:
        if "=" in name:
            raise DockerfileSyntaxError(f"{keyword} --unset does not accept values: {name}")
    return Unset(line=line, names=names)


def _env(line: Line, linter: Linter) -> Env | Unset:
    if _flags(line, unset=_SWITCH).switch("unset"):
        return _unset(line)
    return Env(line=line, pairs=_pairs(line))


def _label(line: Line, linter: Linter) -> Label | Unset:
    if _flags(line, unset=_SWITCH).switch("unset"):
        return _unset(line)
    return Label(line=line, pairs=_pairs(line))


def _maintainer(line: Line, linter: Linter) -> Maintainer:
    linter.report(lint.MAINTAINER_DEPRECATED, line.ranges)
    name = _single_argument(line)
    _flags(line)
    return Maintainer(line=line, name=name)


def _transfer(line: Line, linter: Linter) -> Transfer:
    values = line.arguments.values
    keyword = line.keyword.upper()
    if len(values) < 2:
        raise DockerfileSyntaxError(
            f"{keyword} requires at least two arguments, but only one was provided. Destination could not be determined"
        )
    if keyword == "ADD":
        specific_flags = {"keep_git_dir": _SWITCH, "checksum": _TEXT, "unpack": _SWITCH}
    else:
        specific_flags = {"from": _TEXT, "parents": _SWITCH}
    flags = _flags(line, chown=_TEXT, chmod=_TEXT, link=_SWITCH, exclude=_LIST, **specific_flags)
    if _as_heredoc(values[-1]) is not None:
        raise DockerfileSyntaxError(f"{keyword} cannot accept a heredoc as a destination")
    heredocs = {heredoc.name: heredoc for heredoc in line.heredocs}
    markers = [_as_heredoc(value) for value in values[:-1]]
    return Transfer(
        line=line,
        is_add=keyword == "ADD",
        sources=tuple(value for value, marker in zip(values, markers, strict=False) if marker is None),
        contents=tuple(heredocs.get(marker.name, marker) for marker in markers if marker is not None),
        destination=values[-1],
        stage=flags.text("from"),
        owner=flags.text("chown"),
        mode=flags.text("chmod"),
        is_linked=flags.switch("link") or False,
        has_parents=flags.switch("parents") or False,
        excluded=flags.all("exclude"),
        checksum=flags.text("checksum"),
        keep_git=flags.switch("keep-git-dir"),
        unpack=flags.switch("unpack"),
    )


def _as_heredoc(word: str) -> Heredoc | None:
    try:
        return parse_heredoc(word)
    except DockerfileSyntaxError:
        return None


def _run(line: Line, linter: Linter) -> Run:
    flags = _flags(line, mount=_LIST, network=_TEXT, security=_TEXT, device=_LIST)
    mounts = flags.all("mount")
    network = flags.text("network", "default")
    security = flags.text("security", "sandbox")
    devices = tuple(parse_device(device) for device in flags.all("device"))
    stages = tuple(mounted_stage(mount) for mount in mounts)
    if network not in ("default", "none", "host"):
        raise DockerfileSyntaxError(f"invalid network mode {quoted(network)}")
    if security not in ("insecure", "sandbox"):
        raise DockerfileSyntaxError(f"security {quoted(security)} is not valid")
    return Run(
        line=line,
        command=line.arguments.values,
        is_shell=not line.arguments.is_json,
        files=line.heredocs,
        mounts=mounts,
        stages=stages,
        network=network,
        security=security,
        devices=devices,
    )


def _command(line: Line, linter: Linter) -> Command:
    _flags(line)
    return Command(
        line=line,
        is_entrypoint=line.keyword.upper() == "ENTRYPOINT",
        command=line.arguments.values,
        is_shell=not line.arguments.is_json,
    )


def _healthcheck(line: Line, linter: Linter) -> Healthcheck:
    kind, *command = _required_arguments(line)
    kind = kind.upper()
    if kind == "NONE":
        if command:
            raise DockerfileSyntaxError("HEALTHCHECK NONE takes no arguments")
        return Healthcheck(line=line, health=HealthConfig(test=("NONE",)))
    flags = _flags(line, interval=_TEXT, timeout=_TEXT, start_period=_TEXT, start_interval=_TEXT, retries=_TEXT)
    if kind != "CMD":
        raise DockerfileSyntaxError(f"Unknown type {quoted(kind)} in HEALTHCHECK (try CMD)")
    if not command:
        raise DockerfileSyntaxError("Missing command after HEALTHCHECK CMD")
    health = HealthConfig(
        test=("CMD" if line.arguments.is_json else "CMD-SHELL", *command),
        interval=_duration(flags, "interval"),
        timeout=_duration(flags, "timeout"),
        start_period=_duration(flags, "start-period"),
        start_interval=_duration(flags, "start-interval"),
        retries=_retries(flags.text("retries")),
    )
    return Healthcheck(line=line, health=health)


def _duration(flags: _Flags, name: str) -> int:
    """Return nanoseconds; 0 for the default."""
    text = flags.text(name)
    try:
        duration = parse_duration(text) if text else 0
    except ValueError as error:
        raise DockerfileSyntaxError(str(error)) from error
    if duration and duration < MILLISECOND_NS:
        raise DockerfileSyntaxError(f"Interval {quoted(name)} cannot be less than 1ms")
    return duration


def _retries(text: str) -> int:
    if not text:
        return 0
    if not regexp.fullmatch(r"[+-]?[0-9]+", text):
        raise DockerfileSyntaxError(f"strconv.ParseInt: parsing {quoted(text)}: invalid syntax")
    if len(text) > 18 or not -(1 << 31) <= int(text) < 1 << 31:
        raise DockerfileSyntaxError(f"strconv.ParseInt: parsing {quoted(text)}: value out of range")
    if int(text) < 0:
        raise DockerfileSyntaxError(f"--retries cannot be negative ({int(text)})")
    return int(text)


def _expose(line: Line, linter: Linter) -> Expose:
    ports = _required_arguments(line)
    _flags(line)
    return Expose(line=line, ports=tuple(sorted(ports)))


def _user(line: Line, linter: Linter) -> User:
    name = _single_argument(line)
    _flags(line)
    return User(line=line, name=name)


def _volume(line: Line, linter: Linter) -> Volume | Unset:
    paths = tuple(path.strip(SPACES) for path in _required_arguments(line))
    is_unset = _flags(line, unset=_SWITCH).switch("unset")
    if not all(paths):
        raise DockerfileSyntaxError("VOLUME specified can not be an empty string")
    return Unset(line=line, names=paths) if is_unset else Volume(line=line, paths=paths)


def _workdir(line: Line, linter: Linter) -> Workdir:
    path = _single_argument(line)
    _flags(line)
    return Workdir(line=line, path=path)


def _stop_signal(line: Line, linter: Linter) -> StopSignal:
    signal = _single_argument(line)
    _flags(line)
    return StopSignal(line=line, signal=signal)


def _shell(line: Line, linter: Linter) -> Shell:
    _flags(line)
    command = _required_arguments(line)
    if not line.arguments.is_json:
        raise DockerfileSyntaxError("SHELL requires the arguments to be in JSON form")
    return Shell(line=line, command=command)


def _on_build(line: Line, linter: Linter) -> OnBuild:
    inner = _required_arguments(line)[0].strip(SPACES).upper()
    _flags(line)
    if inner == "ONBUILD":
        raise DockerfileSyntaxError("Chaining ONBUILD via `ONBUILD ONBUILD` isn't allowed")
    if inner in ("MAINTAINER", "FROM"):
        raise DockerfileSyntaxError(f"{inner} isn't allowed as an ONBUILD trigger")
    heredocs = "".join(f"\n{heredoc.content}{heredoc.name}" for heredoc in line.heredocs)
    return OnBuild(line=line, trigger=_ONBUILD.sub("", line.original) + heredocs)


PARSERS: Mapping[str, Callable[[Line, Linter], Instruction]] = {
    "add": _transfer,
    "arg": _arg,
    "cmd": _command,
    "copy": _transfer,
    "entrypoint": _command,
    "env": _env,
    "expose": _expose,
    "from": _from,
    "healthcheck": _healthcheck,
    "label": _label,
    "maintainer": _maintainer,
    "onbuild": _on_build,
    "run": _run,
    "shell": _shell,
    "stopsignal": _stop_signal,
    "user": _user,
    "volume": _volume,
    "workdir": _workdir,
}
