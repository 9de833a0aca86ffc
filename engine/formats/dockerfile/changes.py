"""`--change` of `docker commit` and `docker import`: Dockerfile instructions that change only the configuration.

They are parsed and expanded by the frontend's own modules. Source: moby builder/dockerfile (BuildFromConfig).
"""

from collections.abc import Sequence

from msgspec.structs import replace

from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.container.signals import parse_signal
from engine.formats.dockerfile.ports import exposed_ports
from engine.formats.dockerfile.syntax import instructions, lines
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.lint import LintConfig, Linter
from engine.formats.dockerfile.syntax.shell_words import Expansion, Rules, expand
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.slash_paths import join

KEYWORDS = frozenset("CMD ENTRYPOINT ENV EXPOSE HEALTHCHECK LABEL ONBUILD STOPSIGNAL USER VOLUME WORKDIR".split())
_SHELL = ("/bin/sh", "-c")


def apply_changes(config: ContainerConfig, changes: Sequence[str]) -> ContainerConfig:
    """Return the configuration after all instructions, in order.

    Raises:
        Rejected: An instruction is malformed, or would change more than the configuration.
    """
    text = "\n".join(changes)
    if not changes:
        return config
    try:
        parsed = lines.parse(text.encode(errors="surrogateescape"))
        editor = _Editor(config, Rules(escape=parsed.escape))
        for line in parsed.lines:
            editor.apply(line)
    except DockerfileSyntaxError as error:
        raise Rejected(Reason.INVALID, error.message) from error
    return editor.config


class _Editor:
    """A configuration while instructions change it."""

    def __init__(self, config: ContainerConfig, rules: Rules) -> None:
        self.config = config
        self._rules = rules
        self._environment = dict(entry.split("=", 1) for entry in config.env or () if "=" in entry)
        self._linter = Linter(LintConfig(skips_all=True))
        self._has_new_command = False

    def apply(self, line: lines.Line) -> None:
        if line.keyword.upper() not in KEYWORDS:
            raise DockerfileSyntaxError(f"{line.keyword} is not a valid change command")
        self.config = self._changed(instructions.parse_instruction(line, self._linter))

    def _changed(self, instruction: instructions.Instruction) -> ContainerConfig:
        config = self.config
        match instruction:
            case instructions.Command():
                return self._with_command(instruction)
            case instructions.Env():
                self._environment |= self._pairs(instruction.pairs)
                # A name without a value unsets the variable.
                entries = {entry.partition("=")[0]: entry for entry in config.env or ()}
                entries |= {name: f"{name}={value}" for name, value in self._environment.items()}
                return replace(config, env=tuple(entries.values()))
            case instructions.Label():
                return replace(config, labels={**(config.labels or {}), **self._pairs(instruction.pairs)})
            case instructions.Expose():
                specs = [word for text in instruction.ports for word in self._expand(text).words]
                ports = exposed_ports(specs, self._linter, instruction.ranges)
                return replace(config, exposed_ports={**(config.exposed_ports or {}), **{port: {} for port in ports}})
            case instructions.Volume():
                paths = [self._expand(path).text for path in instruction.paths]
                if not all(paths):
                    raise DockerfileSyntaxError("VOLUME specified can not be an empty string")
                return replace(config, volumes={**(config.volumes or {}), **{path: {} for path in paths}})
            case instructions.Healthcheck():
                return replace(config, healthcheck=instruction.health)
            case instructions.OnBuild():
                return replace(config, on_build=(*(config.on_build or ()), instruction.trigger))
            case instructions.StopSignal():
                signal = self._expand(instruction.signal).text
                parse_signal(signal)
                return replace(config, stop_signal=signal)
            case instructions.User():
                return replace(config, user=self._expand(instruction.name).text)
            case instructions.Workdir():
                path = self._expand(instruction.path).text
                return replace(config, working_dir=join("/", "" if path.startswith("/") else config.working_dir, path))
        raise AssertionError("each of KEYWORDS has a case")

    def _with_command(self, instruction: instructions.Command) -> ContainerConfig:
        """As in a Dockerfile, a new entrypoint drops the command that was meant for the old one."""
        config = self.config
        command = instruction.command
        if instruction.is_shell:
            command = (*(config.shell or _SHELL), " ".join(command))
        if instruction.is_entrypoint:
            return replace(config, entrypoint=command, cmd=config.cmd if self._has_new_command else None)
        self._has_new_command = True
        return replace(config, cmd=command, args_escaped=False)

    def _pairs(self, pairs: Sequence[instructions.Pair]) -> dict[str, str]:
        return {self._expand(pair.name).text: self._expand(pair.value).text for pair in pairs}

    def _expand(self, text: str) -> Expansion:
        return expand(text, self._environment, self._rules)
