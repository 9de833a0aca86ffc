"""What all instructions need while they are applied to their stage: expansion, names, warnings and the history."""

from collections.abc import Mapping

import msgspec

from engine.formats.dockerfile.stages import Command, Conversion, StageState
from engine.formats.dockerfile.syntax import lint
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.formats.dockerfile.syntax.lint import Linter
from engine.formats.dockerfile.syntax.shell_words import Rules, expand
from engine.formats.llb.ignore import Matcher
from engine.lib.gocompat.text import nearest

SCAN_ARGUMENTS = frozenset({"BUILDKIT_SBOM_SCAN_CONTEXT", "BUILDKIT_SBOM_SCAN_STAGE"})
"""Arguments for the builder, which are never in the environment."""


class InstructionContext(msgspec.Struct, frozen=True, kw_only=True):
    """One instruction that is being applied to its stage."""

    conversion: Conversion
    state: StageState
    command: Command
    linter: Linter
    ignored: Matcher

    @property
    def ranges(self) -> Ranges:
        return self.command.instruction.ranges

    @property
    def keyword(self) -> str:
        return self.command.instruction.line.keyword

    def expand(self, text: str, rules: Rules | None = None) -> str:
        """Replace variables and remove quotes, by the file's rules unless others are given.

        Unknown variables are reported.
        """
        try:
            expansion = expand(text, self.state.environment, rules or self.conversion.rules)
        except DockerfileSyntaxError as error:
            self.report_unknown(error.unmatched)
            raise
        self.report_unknown(expansion.unmatched)
        return expansion.text

    def report_unknown(self, names: tuple[str, ...]) -> None:
        for name in names:
            if name not in self.state.arguments and name not in SCAN_ARGUMENTS:
                similar = nearest(name, self.state.environment)
                hint = f" (did you mean ${similar}?)" if similar else ""
                self.linter.report(lint.UNDEFINED_VAR, self.ranges, name, hint)

    def with_shell(self, command: str) -> tuple[str, ...]:
        """Return the shell form of a command."""
        image = self.state.image
        default = ("cmd", "/S", "/C") if image.platform.os == "windows" else ("/bin/sh", "-c")
        return (*(image.shell or default), command)

    def record(self, text: str, has_layer: bool = False) -> None:
        """Add a line to the image's history."""
        self.state.image.record(text, self.conversion.epoch_s, has_layer)

    def name(self, text: str, environment: Mapping[str, str] | None = None) -> str:
        """Return the step's name, with its keyword in capitals."""
        keyword, space, rest = text.partition(" ")
        title = keyword.upper() + space + rest
        environment = self.state.environment if environment is None else environment
        return self.conversion.numbered(self.state, title, environment, self.command.is_trigger)

    def for_display(self, text: str) -> str:
        """Return the text with its variables replaced, or unchanged if that fails."""
        try:
            return self.conversion.expand(text, self.state.environment).text
        except DockerfileSyntaxError:
            return text

    def report_repeated(self, keyword: str) -> None:
        """Only the last CMD, ENTRYPOINT and HEALTHCHECK counts: report the one before."""
        if keyword in self.state.single:
            self.linter.report(lint.MULTIPLE_INSTRUCTIONS_DISALLOWED, self.state.single[keyword], self.keyword)
        self.state.single[keyword] = self.ranges
